"""A tool that succeeds after a parallel one has failed still changes ``deps``, before the handler cleans up."""

import asyncio
import threading
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from typing import TypedDict

import pytest

from holdfast import Context, RetryableError, RetryPolicy, Service, TerminalError, saga, step_cancelled
from holdfast.agents.scripted import Reply, ScriptedModel
from holdfast.testing import Engine
from holdfast_proto.journal.journal_commands import RUNNING_STEPS_WAIT, WAIT_STEP_PREFIX
from tests.agents.journals import step_names
from tests.agents.test_failed_siblings import build_pydantic_ai
from tests.waiting import until

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _wait_for_stopping_steps(monkeypatch):
    monkeypatch.setattr("holdfast.testing._driver.CLEANUP_SECONDS_MAX", 60)


@dataclass
class Deps:
    charges: list[str] = field(default_factory=list)


class State(TypedDict):
    pass


class Shop:
    """The booking fails while the charge runs, which lasts until the test lets it end."""

    def __init__(self, client, *, polls=False):
        self.client, self.polls, self.ledger = client, polls, []
        self.is_charging, self.may_end = threading.Event(), threading.Event()

    def charge(self, deps):
        self.is_charging.set()
        self.may_end.wait(120)
        if deps is not None:
            deps.charges.append("ch_1")
        self.ledger.append("stopped" if self.polls and step_cancelled() else "charge")
        return "paid"

    def book(self):
        self.is_charging.wait(60)
        raise TerminalError("sold out")

    def refund(self, charges: list[str]) -> None:
        self.ledger.append(f"refund {charges}")


async def pydantic_ai(shop, deps, **options):
    from pydantic_ai import RunContext

    def charge(run: RunContext[Deps]) -> str:
        return shop.charge(run.deps)

    await build_pydantic_ai(shop.client, [charge, shop.book], **options).run("Go", deps=deps)


def build_openai(shop, **options):
    from agents import Agent, OpenAIChatCompletionsModel, RunContextWrapper, function_tool

    from holdfast.agents.openai_agents import durable

    def charge(run: RunContextWrapper[Deps]) -> str:
        return shop.charge(run.context)

    tools = [function_tool(charge), function_tool(shop.book)]
    return durable(Agent("clerk", model=OpenAIChatCompletionsModel("scripted", shop.client), tools=tools), **options)


async def openai_agents(shop, deps, **options):
    from agents import RunConfig

    await build_openai(shop, **options).run("Go", context=deps, run_config=RunConfig(tracing_disabled=True))


async def openai_stream(shop, deps):
    from agents import RunConfig

    stream = build_openai(shop).run_streamed("Go", context=deps, run_config=RunConfig(tracing_disabled=True))
    async for _ in stream.stream_events():
        pass


async def langchain(shop, deps, **options):
    from langchain.agents import create_agent
    from langchain.tools import ToolRuntime
    from langchain_openai import ChatOpenAI

    from holdfast.agents.langgraph import durable

    def charge(runtime: ToolRuntime[Deps]) -> str:
        """Charge the card."""
        return shop.charge(runtime.context)

    def book() -> str:
        """Book the seat."""
        return shop.book()

    client = shop.client
    model = ChatOpenAI(
        model="scripted", api_key="none", base_url=str(client.base_url), async_client=client.chat.completions
    )
    agent = durable(create_agent(model, [charge, book], context_schema=Deps), **options)
    await agent.ainvoke({"messages": ["Go"]}, context=deps)


def build_graph(**nodes):
    from langgraph.graph import START, StateGraph

    builder = StateGraph(State, context_schema=Deps)
    for name, node in nodes.items():
        builder.add_node(name, node).add_edge(START, name)
    return builder.compile()


def charging_graph(shop):
    return build_graph(charge=lambda state, runtime: shop.charge(runtime.context) and {})


async def subgraph_stream(shop, deps):
    from holdfast.agents.langgraph import durable

    graph = build_graph(pay=charging_graph(shop), book=lambda state: shop.book())
    async for _ in durable(graph).astream({}, context=deps):
        pass


async def delegate(shop, deps):
    """The charge belongs to an inner run, which is only cancelled."""
    from holdfast.agents.langgraph import durable

    async def charge() -> str:
        await durable(charging_graph(shop)).ainvoke({}, context=deps)
        return "paid"

    await build_pydantic_ai(shop.client, [charge, shop.book], tools={"charge": {"durable": False}}).run("Go")


FRAMEWORKS = [pydantic_ai, openai_agents, langchain]


@pytest.fixture
async def shop():
    from openai import AsyncOpenAI

    with ScriptedModel(lambda it: Reply("done") if it.step else Reply(calls=[("charge", {}), ("book", {})])) as server:
        async with AsyncOpenAI(base_url=server.url, api_key="none") as client:
            yield (shop := Shop(client))
            shop.may_end.set()


@asynccontextmanager
async def waiting(body, **options):
    """Start a handler, and go on once its run has failed and waits for the charge."""
    service = Service("orders")

    @service.handler
    async def order(ctx: Context) -> list[str]:
        return await body(ctx)

    async with Engine([service], **options) as engine, asyncio.timeout(60):
        sent = await engine.send(order)
        await until(lambda: RUNNING_STEPS_WAIT in step_names(engine, sent.id))
        yield engine, sent


def refunding(run, shop, **options):
    async def body(ctx):
        deps = Deps()
        try:
            await run(shop, deps, **options)
        except TerminalError:
            await ctx.run(shop.refund, [*deps.charges])
        return deps.charges

    return body


def undoing(run, shop):
    async def body(ctx):
        deps = Deps()
        with suppress(TerminalError):
            async with saga(ctx) as steps:
                steps.undo(shop.refund, deps.charges)
                await run(shop, deps)
        return deps.charges

    return body


@pytest.mark.parametrize("cleanup", [refunding, undoing])
@pytest.mark.parametrize("run", [*FRAMEWORKS, openai_stream, subgraph_stream, delegate])
async def test_cleanup_sees_the_change_also_after_a_crash(shop, run, cleanup):
    seen = []

    async def body(ctx):
        seen.append([*await cleanup(run, shop)(ctx)])
        await ctx.signal("end", str)
        return seen[-1]

    async with waiting(body) as (engine, sent):
        shop.may_end.set()
        await until(lambda: seen)
        await engine.crash()
        await engine.signal(sent.id, "end", "")
        await sent.result()
    assert shop.ledger == ["charge", "refund ['ch_1']"]
    assert len(seen) > 1
    assert all(each == ["ch_1"] for each in seen)


@pytest.mark.parametrize("option", [{"at_most_once": True}, {"retry": RetryPolicy(max_attempts=1)}])
@pytest.mark.parametrize("run", FRAMEWORKS)
async def test_finally_sees_the_change_after_a_last_attempt(shop, run, option):
    def book() -> str:
        shop.is_charging.wait(60)
        raise RetryableError("sold out")

    async def body(ctx):
        deps = Deps()
        try:
            await run(shop, deps, tools={"book": option})
        finally:
            await ctx.run(shop.refund, [*deps.charges])

    shop.book = book
    async with waiting(body) as (_, sent):
        shop.may_end.set()
        with pytest.raises(Exception, match="sold out"):
            await sent.result()
    assert shop.ledger == ["charge", "refund ['ch_1']"]


@pytest.mark.parametrize("run", FRAMEWORKS)
async def test_what_a_tool_returns_after_it_saw_the_stop_changes_nothing(shop, run):
    shop.polls = True
    async with waiting(refunding(run, shop)) as (_, sent):
        shop.may_end.set()
        assert await sent.result() == []
    assert shop.ledger == ["stopped", "refund []"]


@pytest.mark.parametrize("run", FRAMEWORKS)
async def test_a_first_cancellation_is_raised_after_the_wait(shop, run):
    async with waiting(refunding(run, shop)) as (_, sent):
        await sent.cancel()
        shop.may_end.set()
        assert await sent.result() == ["ch_1"]
    assert shop.ledger == ["charge", "refund ['ch_1']"]


@pytest.mark.parametrize("run", FRAMEWORKS)
async def test_a_second_cancellation_ends_the_wait(shop, run):
    async with waiting(refunding(run, shop)) as (_, sent):
        await sent.cancel()
        await sent.cancel()
        assert await sent.result() == []
        assert shop.ledger == ["refund []"]
        shop.may_end.set()


async def test_a_crash_during_the_wait_does_not_repeat_the_tool(shop):
    async with waiting(refunding(pydantic_ai, shop)) as (engine, sent):
        await engine.crash()
        shop.may_end.set()
        charges = await sent.result()
        await until(lambda: "charge" in shop.ledger)
    assert sorted(shop.ledger) == ["charge", f"refund {charges}"]


async def result_of(body):
    """Run a handler whose agent does not wait, or not for long. Return its result, and whether it has waited."""
    service = Service("orders")

    @service.handler
    async def order(ctx: Context) -> list[str]:
        return await body(ctx)

    async with Engine([service]) as engine, asyncio.timeout(60):
        sent = await engine.send(order)
        return await sent.result(), RUNNING_STEPS_WAIT in step_names(engine, sent.id)


@pytest.mark.parametrize("run", FRAMEWORKS)
async def test_the_wait_for_a_hung_thread_is_limited(shop, run, monkeypatch):
    monkeypatch.setattr("holdfast.testing._driver.CLEANUP_SECONDS_MAX", 0.01)
    shop.refund = lambda charges: shop.may_end.set()
    assert await result_of(refunding(run, shop)) == ([], True)


async def test_an_undo_gets_a_change_that_comes_after_that_limit(shop, monkeypatch):
    monkeypatch.setattr("holdfast.testing._driver.CLEANUP_SECONDS_MAX", 0.01)
    async with waiting(undoing(pydantic_ai, shop)) as (engine, sent):
        await until(lambda: f"{WAIT_STEP_PREFIX}other steps)" in step_names(engine, sent.id))
        shop.may_end.set()
        await sent.result()
    assert shop.ledger == ["charge", "refund ['ch_1']"]


async def test_an_async_tool_is_interrupted(shop):
    async def charge() -> str:
        shop.is_charging.set()
        await asyncio.Event().wait()
        return "paid"

    async def run(shop, deps):
        await build_pydantic_ai(shop.client, [charge, shop.book]).run("Go", deps=deps)

    assert await result_of(refunding(run, shop)) == ([], True)


@pytest.mark.parametrize("run", FRAMEWORKS)
async def test_a_run_without_data_does_not_wait(shop, run):
    async def body(ctx):
        with suppress(TerminalError):
            await run(shop, None)
        shop.may_end.set()
        return []

    assert await result_of(body) == ([], False)


async def test_a_change_that_the_run_has_gone_on_without_overwrites_no_later_one(shop):
    from holdfast.agents.langgraph import durable

    async def body(ctx):
        deps = Deps()

        async def give_up(state):
            charging = asyncio.create_task(durable(charging_graph(shop)).ainvoke({}, context=deps))
            await ctx.run(lambda: shop.is_charging.wait(60))
            charging.cancel()
            await ctx.run(lambda: shop.may_end.set())
            return {}

        builder = build_graph(give_up=give_up).builder
        builder.compiled = False
        builder.add_node("book", lambda state: shop.book()).add_edge("give_up", "book")
        with suppress(TerminalError):
            await durable(builder.compile(), nodes={"give_up": {"durable": False}}).ainvoke({})
        return deps.charges

    assert await result_of(body) == ([], False)


async def test_a_reset_keeps_the_late_success(shop):
    failing, shop.book = [shop.book], lambda: failing.pop()() if failing else "booked"
    shop.book.__name__ = "book"

    async def body(ctx):
        await pydantic_ai(shop, deps := Deps())
        return deps.charges

    async with waiting(body) as (engine, sent):
        shop.may_end.set()
        with pytest.raises(TerminalError, match="sold out"):
            await sent.result()
        await engine.reset(sent.id)
        assert await sent.result() == ["ch_1"]
    assert shop.ledger == ["charge"]


async def test_the_timeout_of_the_handler_ends_the_wait(shop):
    async def body(ctx):
        with suppress(TimeoutError):
            async with asyncio.timeout(None) as limit:
                ctx.signal("give up", str).add_done_callback(lambda _: limit.reschedule(0))
                await pydantic_ai(shop, Deps())
        return []

    async with waiting(body) as (engine, sent):
        await engine.signal(sent.id, "give up", "")
        assert (await sent.result(), shop.ledger) == ([], [])
        shop.may_end.set()
