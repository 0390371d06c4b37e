"""Records the journals of chats in a directory, or replays them, with the code of any release from 0.6.0 on::

python -m tests.agents.differential.chat_journals [--check] DIRECTORY
"""

import asyncio
import sys
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory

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


@asynccontextmanager
async def staged_apart(chat):
    with TemporaryDirectory() as folder:
        async with staged(chat, Path(folder, "stage"), is_durable=True) as provided:
            yield provided


async def record(chat, directory):
    async def start(prompt):
        handles.append(handle := await engine.send_by_name("agent", "ask", prompt))
        return asyncio.ensure_future(handle.result()), lambda: engine.cancel(handle.id)

    handles = []
    async with (
        staged_apart(chat) as (stage, program),
        Engine([service_of(program)], replay="never", timeout=SECONDS_MAX) as engine,
    ):
        await stage.play(program, start)
        for number, handle in enumerate(handles):
            (directory / f"{chat} {number}.journal").write_bytes(recording_of(engine, handle.id).SerializeToString())


async def record_all(directory):
    for chat in CHATS:
        await record(chat, directory)


async def check(chat, journals):
    """``journals`` are by the names of their files, without the suffix."""
    async with staged_apart(chat) as (_, program):
        for number, end in enumerate(chat.ends):
            replayed = await asyncio.to_thread(replay, [service_of(program)], journals[f"{chat} {number}"])
            assert replayed.end == "ended", (str(chat), end, replayed.message)


async def check_all(directory):
    files = await asyncio.to_thread(sorted, directory.glob("*.journal"))
    journals = {file.stem: admin_pb2.InvocationDetail.FromString(file.read_bytes()) for file in files}
    for chat in CHATS:
        await check(chat, journals)


if __name__ == "__main__":
    asyncio.run((check_all if "--check" in sys.argv else record_all)(Path(sys.argv[-1])))
