"""Records the journals of chats, and replays them. As a script, it does both on an earlier release's code."""

import asyncio
import sys
from dataclasses import replace
from pathlib import Path

from holdfast import Context, Service, TerminalError
from holdfast.replaying import replay
from holdfast.testing import Engine
from holdfast_proto import admin_pb2
from tests.agents.differential import openai_agents_chats, pydantic_ai_chats
from tests.agents.differential.chats import SECONDS_MAX, calling, staged
from tests.agents.differential.guides import REFUND, SHIP
from tests.agents.differential.runs import recording_of

CHATS = [
    openai_agents_chats.sessions,
    openai_agents_chats.custom_session,
    openai_agents_chats.parallel_tools,
    openai_agents_chats.usage_of_an_agent_in_a_tool,
    openai_agents_chats.guardrails,
    openai_agents_chats.streaming,
    pydantic_ai_chats.parallel_tools,
    replace(pydantic_ai_chats.hooks, script=calling([REFUND], [SHIP])),
]
"""Those whose journals depend on the SDK's rules."""


def service_of(program):
    service = Service("agent")

    @service.handler
    async def ask(ctx: Context, prompt: str) -> None:
        try:
            answer = await program.say(prompt)
        except TerminalError:
            await ctx.sleep(1)
            raise
        for _ in answer["deltas"] if isinstance(answer, dict) and "deltas" in answer else ():
            await ctx.sleep(1)

    return service


async def record(chat, folder):
    async def start(prompt):
        handles.append(handle := await engine.send_by_name("agent", "ask", prompt))
        return asyncio.ensure_future(handle.result()), lambda: engine.cancel(handle.id)

    handles = []
    async with (
        staged(chat, folder, is_durable=True) as (stage, program),
        Engine([service_of(program)], replay="never", timeout=SECONDS_MAX) as engine,
    ):
        await stage.play(program, start)
        for number, handle in enumerate(handles):
            (folder / f"{number}.journal").write_bytes(recording_of(engine, handle.id).SerializeToString())


async def check(chat, folder):
    async with staged(chat, folder / "replay", is_durable=True) as (_, program):
        for number, end in enumerate(chat.ends):
            recording = admin_pb2.InvocationDetail.FromString((folder / f"{number}.journal").read_bytes())
            replayed = await asyncio.to_thread(replay, [service_of(program)], recording)
            assert replayed.end == "ended", (str(chat), end, replayed.message)


async def main(folder):
    for chat in CHATS:
        await check(chat, folder / f"new {chat}")
        await record(chat, folder / f"old {chat}")


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1])))
