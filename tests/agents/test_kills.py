"""Kills an agent's processes during its tools, its approval and its answer, and counts what runs again."""

import asyncio
from collections import Counter

import pytest

from holdfast import Client, Rewind
from holdfast.agents import AgentItem, ApprovalPending, Text, ToolEnded
from holdfast.agents.scripted import Hold, Reply, ScriptedModel
from tests.agents.travel.app import FRAMEWORKS
from tests.system.harness import site as sites
from tests.waiting import until

TOOL_CALLS = [
    [("weather", {"city": "Oslo"}), ("weather", {"city": "Rome"}), ("fare", {"city": "Rome"})],
    [("book", {"city": "Rome"})],
]


class Trip:
    """The model's script. Each answer has its own text, and stops after three words until the test releases it."""

    def __init__(self):
        self.hold = Hold(after_words=3)
        self.answers = 0

    def __call__(self, request):
        if request.step < len(TOOL_CALLS):
            return Reply(calls=TOOL_CALLS[request.step])
        self.answers += 1
        return Reply(f"Answer {self.answers}: your trip is {request.results[-1]}.", hold=self.hold)


class Reader:
    """Follows a stream as a user interface would."""

    def __init__(self, stream):
        self.stream = stream
        self.items = []
        self.rewinds = 0

    def of(self, kind):
        return [item for item in self.items if isinstance(item, kind)]

    async def read(self, until=lambda: False):
        async for item in self.stream:
            if isinstance(item, Rewind):
                del self.items[item.keep :]
                self.rewinds += 1
            else:
                self.items.append(item)
            if until():
                return


@pytest.mark.slow(40)
@pytest.mark.parametrize("victims", ["node", "app and node"])
@pytest.mark.parametrize("framework", FRAMEWORKS)
@pytest.mark.sampled(6)
async def test_nothing_that_has_finished_runs_again(framework, victims, tmp_path):
    script, ledger = Trip(), tmp_path / "ledger"
    ledger.touch()
    executions = 2 if "app" in victims else 1  # of a step that is running at a kill
    with ScriptedModel(script) as model, sites.create(tmp_path, "--set", "services.retry_max_interval=1s") as site:
        site.start_node()
        app = site.start_endpoint(
            "tests.agents.travel.app", TRAVEL_FRAMEWORK=framework, TRAVEL_DIRECTORY=str(tmp_path), MODEL_URL=model.url
        )

        def kill_and_restart():
            if "app" in victims:
                app.kill()
            site.node.kill()
            if "app" in victims:
                app.start()
            site.start_node()

        def executed():
            return Counter(ledger.read_text().splitlines())

        async with Client(f"127.0.0.1:{site.port + 1}", timeout=240) as client:
            handle = await client.send_by_name("travel", "ask", "Plan a trip.")
            reader = Reader(handle.stream(AgentItem))

            await reader.read(until=lambda: len(reader.of(ToolEnded)) == 2)
            await until(lambda: executed()["fare Rome"])
            await asyncio.to_thread(kill_and_restart)
            await until(lambda: executed()["fare Rome"] >= executions, 120)
            (tmp_path / "fares").touch()

            await reader.read(until=lambda: reader.of(ApprovalPending))
            await asyncio.to_thread(kill_and_restart)
            assert not executed()["book Rome"]
            await client.resolve_awakeable(reader.of(ApprovalPending)[0].id, True)

            await reader.read(until=lambda: len(reader.of(Text)) == 3)
            await asyncio.to_thread(kill_and_restart)
            script.hold.released.set()

            await reader.read()
            answer = await handle.result()

    assert answer == f"Answer {executions}: your trip is booked."
    assert "".join(item.text for item in reader.of(Text)) == answer
    assert reader.rewinds >= 1
    assert len(reader.of(ApprovalPending)) == 1
    assert Counter(request.step for request in model.requests) == {0: 1, 1: 1, 2: executions}
    assert executed() == {"weather Oslo": 1, "weather Rome": 1, "fare Rome": executions, "book Rome": 1}
