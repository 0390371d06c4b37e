"""Pydantic AI's own suite for durable engines, with every cell supported."""

import pytest
from pydantic_ai.capabilities import AbstractCapability
from pydantic_ai.durable_exec.conformance import DurableEngineSuite, EngineRun

from holdfast import Context, Service
from holdfast.agents.pydantic_ai import durable
from holdfast.agents.pydantic_ai._capability import Durability
from holdfast.testing import Engine
from holdfast_proto import protocol_pb2
from tests.agents.journals import journal, restart


class Placeholder(AbstractCapability):
    """The suite adds this to its agents. It does nothing, so that `durable` adds the real capability, as for users."""

    engine_spec = Durability.engine_spec


class Driver:
    """The suite's `DurableEngine`. A recovery restarts the invocation with a copy of its journal, or of a part."""

    name = "Holdfast"

    def __init__(self, *, streams):
        self.service = Service("suite")

        @self.service.handler
        async def converse(ctx: Context, prompt: str) -> str:
            return (await durable(self.agent, stream=streams).run(prompt)).output

        self.converse = converse

    def durability(self):
        return Placeholder()

    async def run(self, agent, prompt):
        self.agent = agent
        return await self.outcome(await self.engine.send(self.converse, prompt))

    async def recover(self, run, *, after=None):
        results = [entry.index for entry, is_failure in self.results(run.id) if not is_failure]
        return await self.outcome(await restart(self.engine, run.id, results[-1 if after is None else after - 1]))

    async def outcome(self, handle):
        run = EngineRun(handle.id, await handle.result())
        commands = [entry for entry in journal(self.engine, run.id) if entry.type_name == "Command: Run"]
        names = {entry.completion_id: entry.name for entry in commands}
        for entry, is_failure in self.results(run.id):
            (run.failed if is_failure else run.units).append(names[entry.completion_id])
        assert run.units.count("model") >= 2, "the agent's model requests must be steps"
        return run

    def results(self, invocation_id):
        return [
            (entry, protocol_pb2.Notification.FromString(entry.raw).HasField("failure"))
            for entry in journal(self.engine, invocation_id)
            if entry.type_name == "Notification: Run"
        ]


# The suite's mark selects anyio's plugin, which would compete with pytest-asyncio. A subclass can't remove a mark.
OMITTED = ("pytestmark", "__dict__", "__weakref__")
Suite = type("Suite", (), {name: value for name, value in vars(DurableEngineSuite).items() if name not in OMITTED})


class TestConformance(Suite):
    @pytest.fixture
    async def engine(self, request, monkeypatch):
        monkeypatch.setenv("PYDANTIC_AI_REQUIRE_CONFORMANCE_EXTRAS", "1")
        # That test keeps a global event for each attempt, and its model can't stream.
        is_concurrent = request.node.originalname == "test_concurrent_units_keep_their_results"
        driver = Driver(streams=not is_concurrent)
        async with Engine([driver.service], replay="never" if is_concurrent else "always") as driver.engine:
            yield driver
