"""Runs the same graphs with and without the adapter, which is replayed after each step."""

import asyncio
from collections import Counter
from datetime import date
from itertools import count
from threading import Lock
from uuid import uuid4

import openai
import pytest
from langchain.agents import create_agent
from langchain.agents.structured_output import ToolStrategy
from langchain_core.messages import BaseMessage
from langchain_core.tools import tool
from langchain_openai import ChatOpenAI
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import MessagesState
from langgraph.prebuilt import ToolNode, create_react_agent
from langgraph.types import Command, interrupt
from pydantic import BaseModel, Field, field_validator

from holdfast import RetryPolicy, TerminalError
from holdfast.agents.langgraph import durable
from holdfast.agents.scripted import Reply, ScriptedModel
from holdfast.testing import HandlerFailed
from tests.agents.differential import graphs
from tests.agents.differential.graphs import SPLIT, WHOLE, clerk, line, tools_of
from tests.agents.differential.programs import comparable
from tests.agents.journals import journal
from tests.agents.runs import complete, started


def without_ids(value):
    if isinstance(value, dict) and "messages" in value:
        messages: list[BaseMessage] = value["messages"]
        value = value | {"messages": [(each.type, each.content, getattr(each, "artifact", None)) for each in messages]}
    return repr(value)


async def run_plainly(graph, value):
    """Approve each interrupt. The checkpointer keeps the objects themselves, so that it converts none."""

    class Identity:
        dumps_typed, loads_typed = staticmethod(lambda value: ("", value)), staticmethod(lambda pair: pair[1])

    graph, config = graph.copy({"checkpointer": InMemorySaver(serde=Identity())}), {"configurable": {"thread_id": "1"}}
    while "__interrupt__" in (result := await graph.ainvoke(value, config)):
        value = Command(resume=True)
    return without_ids(result)


async def run_durably(graph, value, answer=lambda _: True, **options):
    agent = durable(graph, **options)

    async def body():
        return without_ids(await agent.ainvoke(value()))

    return await complete(body, answer)


@pytest.mark.parametrize("program", graphs.PROGRAMS)
async def test_the_values_and_effects_are_those_of_the_plain_graph(program):
    expected = await run_plainly(*program(plain_effects := []))
    await asyncio.sleep(0.2)  # LangGraph does not wait for the neighbours of a tool that has failed.
    done = await run_durably(program(effects := [])[0], lambda: program([])[1])
    assert (done.result, effects) == (expected, plain_effects)


@pytest.mark.parametrize("kind", SPLIT | WHOLE)
async def test_the_retries_of_a_tool_do_not_repeat_its_neighbour(kind):
    wrap, effects = (SPLIT | WHOLE)[kind], []
    expected = await run_plainly(clerk(wrap(tools_of([]))), {"messages": []})
    done = await run_durably(clerk(wrap(tools_of(effects, outages=2))), lambda: {"messages": []})
    assert (done.result, sorted(effects)) == (expected, ["mail", "refund"])
    assert ({"refund", "mail"} <= set(done.steps)) == (kind in SPLIT)


@pytest.mark.parametrize("kind", ["retry", "pipe", "function", "async function", "called graph"])
@pytest.mark.parametrize("approved", ["refund", "mail"])
async def test_each_tool_gets_its_own_answer_and_runs_once(kind, approved):
    graph = clerk((SPLIT | WHOLE)[kind](tools_of(effects := [], outages=1, asks=True)))
    done = await run_durably(graph, lambda: {"messages": []}, lambda asked: asked.arguments == f"{approved}?")
    assert (effects, sorted(question for _, question in done.questions)) == ([approved], ["mail?", "refund?"])


async def test_a_node_that_is_handler_code_has_a_step_for_each_tool_call():
    graph = clerk(WHOLE["async function"](tools_of(effects := [], outages=1)))
    done = await run_durably(graph, lambda: {"messages": []}, nodes={"tools": {"durable": False}})
    assert (sorted(effects), done.steps) == (["mail", "refund"], ["plan", "refund", "mail"])
    graph = clerk(WHOLE["function"](tools_of(effects)))
    with pytest.raises(HandlerFailed, match="must await the ainvoke"):
        await run_durably(graph, lambda: {"messages": []}, nodes={"tools": {"durable": False}})


@pytest.mark.parametrize(
    "options",
    [{"tools": {"mail": {"at_most_once": True}}}, {"nodes": {"tools": {"retry": RetryPolicy(max_attempts=1)}}}],
)
async def test_the_options_of_a_wrapped_node_and_of_its_tools_apply(options):
    with pytest.raises(TerminalError):
        await run_durably(clerk(SPLIT["config"](tools_of([], outages=1))), lambda: {"messages": []}, **options)


async def test_an_at_most_once_tool_is_refused_inside_another_step():
    tools = tools_of(effects := [])
    builder = line(MessagesState, graphs.calling("refund"), WHOLE["async function"](tools)).add_node(ToolNode(tools))
    with pytest.raises(TerminalError, match="at-most-once tool refund"):
        await run_durably(builder.compile(), lambda: {"messages": []}, tools={"refund": {"at_most_once": True}})
    assert not effects


@pytest.mark.parametrize("kind", ["config", "async function"])
async def test_a_tool_whose_result_can_not_be_recorded_does_not_run_again(kind, caplog):
    effects = []

    @tool(response_format="content_and_artifact")
    def refund():
        """Refund."""
        effects.append("refund")
        return "done", Lock()

    graph = clerk((SPLIT | WHOLE)[kind]([refund, tools_of([], outages=1)[1]]))
    with pytest.raises(TerminalError, match=r"lock can't be recorded.*artifact"):
        await run_durably(graph, lambda: {"messages": []})
    assert effects == ["refund"]
    assert any(each.levelname == "ERROR" and "artifact" in each.getMessage() for each in caplog.records)


async def test_a_generated_field_is_the_same_in_retries_and_replays_and_for_the_caller():
    class Order(BaseModel):
        id: str = Field(default_factory=lambda: uuid4().hex)
        due: date

        @field_validator("due")
        @classmethod
        def check(cls, due):
            if due < today[-1]:
                raise ValueError("it is overdue")
            return due

    def charge(order):
        keys.append(order.id)
        if len(keys) == 1:
            raise ConnectionError
        interrupt("charge?")

    today, keys = [date(2026, 1, 1)], []
    agent = durable(line(Order, charge).compile())
    done = await complete(lambda: agent.ainvoke({"due": "2026-01-02"}, version="v2"), [True])
    assert (type(done.result.value), len(keys), len(set(keys))) == (Order, 3, 1)
    await complete(lambda: agent.ainvoke({"due": "2026-01-02"}), lambda _: today.append(date(2026, 1, 3)) or True)
    with pytest.raises(TerminalError, match="overdue"):
        await complete(lambda: agent.ainvoke({"due": "2026-01-02"}))


async def test_a_default_of_the_state_stays_out_of_the_journal():
    class Settings(BaseModel):
        api_key: str = "secret-key"
        size: int = 0

    agent = durable(line(Settings, ("measure", lambda state: {"size": len(state.api_key)})).compile())
    async with started(lambda: agent.ainvoke({"size": 0})) as (engine, handle, results):
        await engine.settle()
        assert results[0] == {"size": 10}
        assert not any(b"secret-key" in entry.raw for entry in journal(engine, handle.id))


NUMBERS = [count()]


class Answer(BaseModel):
    id: int = Field(default_factory=lambda: next(NUMBERS[-1]))
    cents: int

    @field_validator("cents")
    @classmethod
    def add_fee(cls, cents):
        return cents + 1


@pytest.mark.filterwarnings("ignore:create_react_agent")
@pytest.mark.parametrize("kind", ["tool", "provider", "react"])
async def test_a_structured_response_and_the_requests_are_those_of_the_plain_agent(kind):
    def quote() -> dict:
        """Quote."""
        return graphs.Bids(z=9, a=1)

    def script(request):
        if not request.step:
            return Reply(calls=[("quote", {})])
        return Reply(calls=[("Answer", {"cents": 5})]) if kind == "tool" else Reply('{"cents": 5}')

    async def observe(run):
        NUMBERS.append(count())
        with ScriptedModel(script) as server:
            async with openai.DefaultAsyncHttpxClient() as client:
                chat = ChatOpenAI(model="gpt-5", base_url=server.url, api_key="none", http_async_client=client)
                build = create_react_agent if kind == "react" else create_agent
                result = await run(
                    build(chat, [quote], response_format=ToolStrategy(Answer) if kind == "tool" else Answer)
                )
            return result, Counter(map(comparable, server.requests))

    async def durably(graph):
        return (await run_durably(graph, lambda: {"messages": [("user", "go")]}, stream=False)).result

    expected = await observe(lambda graph: run_plainly(graph, {"messages": [("user", "go")]}))
    assert "cents=6" in expected[0]
    assert await observe(durably) == expected
