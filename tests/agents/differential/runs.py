"""Runs a program with and without an adapter. As a script, it writes the agents' journals into a directory."""

import asyncio
import importlib
import sys
from collections import Counter
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path

from openai import AsyncOpenAI

from holdfast import Context, Service
from holdfast.agents import AgentItem, ApprovalPending
from holdfast.agents.scripted import ScriptedModel
from holdfast.testing import Engine
from holdfast_proto import admin_pb2
from tests.agents.differential.programs import EVERYTHING, Books, World, comparable, decide, script_of
from tests.agents.journals import journal

FRAMEWORKS = ("pydantic_ai", "openai_agents", "langgraph")
RECORDED_OPTIONS = {"langgraph": {"delegates_in_step": True}}
"""The options of the agents whose journals are checked in."""


@dataclass
class Observed:
    result: list
    effects: Counter
    requests: Counter
    history: list = field(default_factory=list)

    def without_repetitions(self):
        return Observed(self.result, Counter(set(self.effects)), Counter(set(self.requests)), self.history)


def agent_of(framework, world, client, is_durable, **options):
    module = importlib.import_module(f"tests.agents.differential.{framework}_agent")
    return module.build(world, client, is_durable, **options)


def service_of(run):
    service = Service("agent")

    @service.handler(inactivity_timeout=1)
    async def ask(ctx: Context) -> list[str]:
        answer = await run(books := Books())
        await ctx.sleep("1h")  # It is suspended, and the next attempt replays the whole run.
        return [answer, books.summary()]

    return service


@asynccontextmanager
async def serving(program):
    """Provide a world, a client of a model that follows the program, and a function that returns what was observed."""
    world = World()
    with ScriptedModel(script_of(program)) as model:
        async with AsyncOpenAI(base_url=model.url, api_key="none", max_retries=0) as client:
            yield (
                world,
                client,
                lambda result: Observed(result, Counter(world.effects), Counter(map(comparable, model.requests))),
            )


async def run_plainly(framework, program):
    async with serving(program) as (world, client, observed):
        answer = await agent_of(framework, world, client, is_durable=False)(books := Books())
        return observed([answer, books.summary()])


async def run_durably(framework, program, crash_rate=0.0, replay="never", **options):
    """Return what was observed, and the journal. ``options`` are for the framework's agent."""
    async with serving(program) as (world, client, observed):
        service = service_of(agent_of(framework, world, client, is_durable=True, **options))
        async with Engine([service], crash_rate=crash_rate, replay=replay, timeout=600) as engine:
            handle, answered = await engine.send_by_name("agent", "ask"), set()
            async for item in handle.stream(AgentItem):
                if isinstance(item, ApprovalPending) and item.id not in answered:
                    answered.add(item.id)
                    await engine.resolve_awakeable(item.id, decide(item.arguments))
            return observed(await handle.result()), recording_of(engine, handle.id)


def recording_of(engine, invocation_id):
    invocation = admin_pb2.Invocation(id=invocation_id, service="agent", handler="ask")
    return admin_pb2.InvocationDetail(invocation=invocation, journal=journal(engine, invocation_id))


async def main(directory):
    for framework in FRAMEWORKS:
        _, recording = await run_durably(framework, EVERYTHING, **RECORDED_OPTIONS.get(framework, {}))
        (directory / f"{framework}.journal").write_bytes(recording.SerializeToString())


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1])))
