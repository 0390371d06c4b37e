"""A framework cancels the siblings of a call that has failed. The failed run still waits for them."""

import asyncio
import operator
import threading
import time
from contextlib import closing, suppress
from typing import Annotated, TypedDict

import pytest

from holdfast import Context, RetryPolicy, Service, TerminalError
from holdfast.agents.scripted import Reply, ScriptedModel
from holdfast.testing import Engine
from tests.waiting import until

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _wait_for_stopping_steps(monkeypatch):
    monkeypatch.setattr("holdfast.testing._driver.CLEANUP_SECONDS_MAX", 60)


class State(TypedDict):
    log: Annotated[list[str], operator.add]


class Shop:
    """Its charge lasts for some time after the stock has refused the order."""

    def __init__(self, seconds: float) -> None:
        self.ledger, self.is_sold_out, self.may_end = [], True, threading.Event()
        self.is_charging, has_refused = threading.Event(), threading.Event()

        def charge() -> str:
            """Charge the card."""
            self.is_charging.set()
            has_refused.wait(60)
            self.may_end.wait(seconds)
            self.ledger.append("charge")
            return "paid"

        def reserve() -> str:
            """Reserve the goods."""
            self.is_charging.wait(60)
            has_refused.set()
            if self.is_sold_out:
                raise TerminalError("sold out", code=402)
            return "reserved"

        self.tools = [charge, reserve]


def build_graph(tools, **options):
    from langgraph.graph import START, StateGraph

    from holdfast.agents.langgraph import durable

    builder = StateGraph(State)
    for tool in tools:
        builder.add_node(tool.__name__, lambda state, tool=tool: {"log": [tool()]}).add_edge(START, tool.__name__)
    return durable(builder.compile(), **options)


async def graph(ctx, client, tools, timeout):
    await build_graph(tools, model_timeout=timeout).ainvoke({"log": []})


async def graph_stream(ctx, client, tools, timeout):
    async for _ in build_graph(tools, model_timeout=timeout).astream({"log": []}, stream_mode="values"):
        pass


async def langchain(ctx, client, tools, timeout):
    from langchain.agents import create_agent
    from langchain_openai import ChatOpenAI
    from langgraph.checkpoint.memory import InMemorySaver

    from holdfast.agents.langgraph import durable

    model = ChatOpenAI(
        model="scripted", api_key="none", base_url=str(client.base_url), async_client=client.chat.completions
    )
    agent = durable(create_agent(model, tools, checkpointer=InMemorySaver()), tool_timeout=timeout)
    await agent.ainvoke({"messages": ["Go"]}, {"configurable": {"thread_id": "1"}})


def build_pydantic_ai(client, tools, /, **options):
    from pydantic_ai import Agent
    from pydantic_ai.models.openai import OpenAIChatModel
    from pydantic_ai.providers.openai import OpenAIProvider

    from holdfast.agents.pydantic_ai import durable

    model = OpenAIChatModel("scripted", provider=OpenAIProvider(openai_client=client))
    return durable(Agent(model, name="clerk", tools=tools), **options)


async def pydantic_ai(ctx, client, tools, timeout):
    await build_pydantic_ai(client, tools, tool_timeout=timeout).run("Go")


async def openai_agents(ctx, client, tools, timeout, **options):
    from agents import Agent, OpenAIChatCompletionsModel, RunConfig, function_tool

    from holdfast.agents.openai_agents import durable

    agent = Agent("clerk", model=OpenAIChatCompletionsModel("scripted", client), tools=[*map(function_tool, tools)])
    await durable(agent, tool_timeout=timeout).run("Go", run_config=RunConfig(tracing_disabled=True), **options)


async def openai_session(ctx, client, tools, timeout):
    """The session stores a finished call before the run raises its error."""
    from agents import SQLiteSession

    def greet() -> str:
        return "hello"

    with closing(SQLiteSession("1")) as session:
        await openai_agents(ctx, client, [greet, *tools], timeout, session=session)


async def delegate(ctx, client, tools, timeout):
    """The charge belongs to an inner run, which is only cancelled."""

    async def charge() -> str:
        await build_graph(tools[:1], model_timeout=timeout).ainvoke({"log": []})
        return "paid"

    await build_pydantic_ai(client, [charge, tools[1]], tools={"charge": {"durable": False}}).run("Go")


async def task_group(ctx, client, tools, timeout):
    async with asyncio.TaskGroup() as group:
        for tool in tools:
            group.create_task(ctx.step(timeout=timeout)(tool))


@pytest.fixture
async def client(request):
    from openai import AsyncOpenAI

    names = ["greet"] * ("session" in request.node.name) + ["charge", "reserve"]
    with ScriptedModel(lambda it: Reply("done") if it.step else Reply(calls=[(name, {}) for name in names])) as server:
        async with AsyncOpenAI(base_url=server.url, api_key="none") as client:
            yield client


RUNS = [graph, graph_stream, langchain, pydantic_ai, openai_agents, openai_session, delegate, task_group]


@pytest.mark.parametrize(("cleans_up", "timeout"), [(False, None), (True, None), (False, 0.7), (True, 0.7)])
@pytest.mark.parametrize("run", RUNS)
@pytest.mark.sampled(3)
async def test_a_failed_run_ends_after_the_siblings_and_keeps_their_successes(client, run, cleans_up, timeout):
    service, shop = Service("orders"), Shop(seconds=0.5 + (timeout or 0))

    @service.handler
    async def order(ctx: Context) -> None:
        try:
            await run(ctx, client, shop.tools, timeout)
        finally:
            if cleans_up:
                await ctx.run(time.sleep, 0)

    async with Engine([service], replay="never") as engine, asyncio.timeout(60):
        sent = await engine.send(order)
        with pytest.raises(TerminalError, match="sold out"):
            await sent.result()
        assert shop.ledger == ["charge"]
        shop.is_sold_out = False
        await engine.reset(sent.id, force=True)  # The steps after the failure count as cleanup.
        await engine.attach(sent.id)
    assert shop.ledger == ["charge"]


async def pydantic_ai_block(ctx, client, tools, timeout):
    """The handler's timeout expires inside the run's block."""
    async with build_pydantic_ai(client, tools).iter("Go") as run, asyncio.timeout(None) as limit:
        ctx.signal("give up", str).add_done_callback(lambda _: limit.reschedule(0))
        async for _ in run:
            pass


@pytest.mark.parametrize("run", [graph, pydantic_ai_block])
async def test_a_handler_that_gives_a_run_up_answers_at_once(client, run):
    service, shop = Service("orders"), Shop(seconds=60)
    shop.is_sold_out = False

    @service.handler
    async def order(ctx: Context) -> None:
        running = asyncio.create_task(run(ctx, client, shop.tools, None))
        if run is graph:
            await ctx.signal("give up", str)
            running.cancel()
        with suppress(TimeoutError, asyncio.CancelledError):
            await running
        raise TerminalError("too slow")

    async with Engine([service], replay="never") as engine, asyncio.timeout(30):
        sent = await engine.send(order)
        await until(shop.is_charging.is_set)
        await engine.signal(sent.id, "give up", "")
        with pytest.raises(TerminalError, match="too slow"):
            await sent.result()
        assert not shop.ledger
        shop.may_end.set()


async def test_a_handler_is_retried_after_the_siblings(client):
    service, shop = Service("orders", retry=RetryPolicy(0.01)), Shop(seconds=0.5)
    outages = [ConnectionError()]

    @service.handler
    async def order(ctx: Context) -> list[str]:
        with suppress(TerminalError):
            await graph(ctx, client, shop.tools, None)
        if outages:
            raise outages.pop()
        return shop.ledger

    async with Engine([service], replay="never") as engine:
        assert await engine.call(order) == ["charge"]
