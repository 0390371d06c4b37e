"""What comes after a ``def`` tool or node that has timed out waits for its thread."""

import asyncio
import threading
from contextlib import suppress

import pytest
from openai import AsyncOpenAI

from holdfast import Limit, ObjectContext, RetryPolicy, TerminalError, VirtualObject, saga
from holdfast._handler.steps.process import awaited_threads
from holdfast._handler.steps.process.function_calls import FUNCTION_CALLS
from holdfast._handler.steps.process.guarded_execution import GuardedExecution
from holdfast.agents.scripted import Reply, ScriptedModel
from holdfast.testing import Engine
from tests.agents import graphs
from tests.agents.test_tool_retries import Deps, langchain, openai_agents, pydantic_ai
from tests.waiting import until

pytestmark = pytest.mark.slow
LEDGER: list[str] = []


async def node(client, book, deps, tools):
    from holdfast.agents.langgraph import durable

    options = {f"model_{name}": value for name, value in tools["publish"].items()}
    await durable(graphs.chain(("publish", lambda _: {"log": [book(deps)]})), **options).ainvoke({"log": []})


@pytest.fixture(autouse=True)
def _only_the_first_booking_times_out(monkeypatch):
    next_timeout = GuardedExecution._next_timeout

    def put_off(self, started_at):
        due, reason = next_timeout(self, started_at)
        return (due if LEDGER == ["began"] else asyncio.get_running_loop().time() + 0.1), reason

    monkeypatch.setattr(GuardedExecution, "_next_timeout", put_off)
    monkeypatch.setattr("holdfast.testing._driver.CLEANUP_SECONDS_MAX", 60)
    LEDGER.clear()


def decline() -> None:
    raise TerminalError("declined")


@pytest.mark.parametrize(
    ("run", "follower"),
    [
        *((node, follower) for follower in ("retry", "undo", "permit", "named permit", "next turn")),
        *((pydantic_ai, "named permit"), (openai_agents, "undo"), (langchain, "permit")),
    ],
)
async def test_nothing_overtakes_the_thread(run, follower):
    chat = VirtualObject("chat")
    options = {"timeout": 0.1, "retry": RetryPolicy(0.01, max_attempts=None if follower == "retry" else 1)}
    if "permit" in follower:
        options["limit"] = Limit(1, name="bookings") if "named" in follower else Limit(1)

    def book(deps: Deps) -> str:
        LEDGER.append("began")
        if len(LEDGER) == 1:
            while not (FUNCTION_CALLS.get().is_asked_to_stop or awaited_threads.is_call_abandoned()):
                threading.Event().wait(0.005)
            threading.Event().wait(0.3)  # What did not wait would begin now.
            LEDGER.append("ended")
            raise ConnectionError
        return "booked"

    @chat.handler
    async def say(ctx: ObjectContext) -> None:
        with suppress(TerminalError, TimeoutError):
            if follower != "undo":
                await run(client, book, Deps(), tools={"publish": options})
                return
            async with saga(ctx) as steps:
                steps.undo(book, Deps())
                await run(client, book, Deps(), tools={"publish": options})
                await steps.commit(decline)

    with ScriptedModel(lambda request: Reply("done") if request.step else Reply(calls=[("publish", {})])) as server:
        client = AsyncOpenAI(base_url=server.url, api_key="none")
        async with client, Engine([chat], replay="never") as engine, asyncio.timeout(60):
            first = asyncio.create_task(engine.call(say["ada"]))
            await until(lambda: LEDGER)
            if follower not in ("retry", "undo"):
                await engine.call(say["ada" if follower == "next turn" else "bob"])
            await first
            await until(lambda: "ended" in LEDGER)
    assert LEDGER == ["began", "ended", "began"]
