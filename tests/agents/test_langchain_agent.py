"""The LangGraph adapter with LangChain's agents, on the scripted model. Every await is followed by a replay."""

import asyncio
import threading
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field

import openai
import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import (
    HumanInTheLoopMiddleware,
    ModelCallLimitMiddleware,
    ModelFallbackMiddleware,
    dynamic_prompt,
    wrap_tool_call,
)
from langchain.agents.structured_output import ToolStrategy
from langchain.tools import ToolRuntime, tool
from langchain_core.messages import ToolMessage
from langchain_openai import ChatOpenAI
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode, tools_condition
from langgraph.types import Command, interrupt
from mcp.server.mcpserver import MCPServer
from pydantic import BaseModel

from holdfast import Limit, TerminalError
from holdfast.adapters import current_context
from holdfast.agents import Decision, Text, ToolEnded, ToolStarted
from holdfast.agents.langgraph import durable
from holdfast.agents.scripted import Hold, Reply
from tests.agents.journals import journal
from tests.agents.runs import calling, complete, started, turn_model


@pytest.fixture
async def server():
    with turn_model() as model, openai.DefaultHttpxClient() as blocking:
        async with openai.DefaultAsyncHttpxClient() as client:  # A cached client would outlive this test's event loop.
            options = {"max_retries": 0, "stream_usage": True, "http_client": blocking, "http_async_client": client}
            model.chat = ChatOpenAI(model="scripted", base_url=model.url, api_key="none", **options)
            yield model


def ask(graph, answers=(), on_item=None, **options):
    agent = durable(graph, **options)

    async def body():
        state = await agent.ainvoke({"messages": [("user", "go")]})
        return state.get("structured_response") or state["messages"][-1].text

    return complete(body, answers, on_item)


def booking(booked):
    @tool
    def book(city: str) -> str:
        """Buy a ticket."""
        booked.append(city)
        return f"booked {city}"

    return book


def hand_built(model, tools):
    def call_model(state):
        return {"messages": [model.bind_tools(tools).invoke(state["messages"])]}

    builder = StateGraph(MessagesState).add_node("model", call_model).add_node("tools", ToolNode(tools))
    return builder.add_edge(START, "model").add_conditional_edges("model", tools_condition).add_edge("tools", "model")


@pytest.mark.parametrize(
    "build", [create_agent, lambda *parts: hand_built(*parts).compile()], ids=["agent", "ToolNode"]
)
async def test_each_call_is_a_step_and_tools_run_in_parallel(build, server):
    barrier, ran = asyncio.Barrier(2), Counter()

    @tool
    async def weather(city: str) -> dict:
        """Return the weather."""
        ran[city] += 1
        if ran[city] == 1:
            await barrier.wait()
            if city == "Oslo":
                raise ConnectionError
        return {"z": city, "a": 1}

    @tool
    def book(city: str) -> str:
        """Buy a ticket."""
        return "booked" if interrupt(city) else "refused"

    server.replies["go"] = [calling(("weather", "Oslo"), ("weather", "Rome"), ("book", "Rome"))]
    done = await ask(build(server.chat, [weather, book]), [True])
    assert done.result == done.text == 'Done: {"z": "Oslo", "a": 1} {"z": "Rome", "a": 1} booked'
    assert done.steps == ["model", "weather", "weather", "book", "book", "model"]
    assert (ran, len(server.requests), done.questions) == ({"Oslo": 2, "Rome": 1}, 2, [("book", "Rome")])
    assert [item.arguments["city"] for item in done.of(ToolStarted)] == ["Oslo", "Rome", "Rome"]
    assert len(done.of(ToolEnded)) == 3


async def test_a_model_node_is_counted_against_the_token_limit_and_shown_in_the_timeline(server):
    agent = durable(create_agent(server.chat), token_limit=Limit(name="tokens", rate="90000/m"))
    async with started(lambda: agent.ainvoke({"messages": [("user", "go")]})) as (engine, handle, _):
        await handle.result()
        details = next(entry.details for entry in journal(engine, handle.id) if entry.details)
    assert (details["model"], details["output_tokens"]) == ("scripted", "1")


async def test_an_at_most_once_tool_is_not_repeated_after_a_crash(server):
    booked = []
    server.replies["go"] = [calling(("book", "Rome"))]
    agent = durable(create_agent(server.chat, [booking(booked)]), tools={"book": {"at_most_once": True}})
    with pytest.raises(TerminalError, match="unknown"):
        await complete(lambda: agent.ainvoke({"messages": [("user", "go")]}), crash_rate=1.0)
    assert booked == ["Rome"]


async def test_a_cut_answer_is_requested_again_and_rewound(server):
    hold = Hold(after_words=2)
    server.replies["go"] = [iter([Reply("a wrong start", hold=hold, is_cut=True), Reply("the right answer")])]

    async def release(engine, handle, item):
        if isinstance(item, Text):
            hold.released.set()

    done = await ask(create_agent(server.chat), on_item=release)
    assert (done.result, done.text, done.rewinds) == ("the right answer", "the right answer", 1)


async def test_overload_is_retried_and_a_refused_request_is_terminal(server):
    server.replies["go"] = [iter([Reply("busy", status=429), Reply("down", status=503), Reply("no key", status=401)])]
    with pytest.raises(TerminalError, match="no key") as raised:
        await ask(create_agent(server.chat))
    assert (raised.value.code, len(server.requests)) == (401, 3)


async def test_the_fallback_middleware_gets_the_models_error(server):
    server.replies["go"] = [iter([Reply("down", status=503), Reply("from the fallback")])]
    done = await ask(create_agent(server.chat, middleware=[ModelFallbackMiddleware(server.chat)]))
    assert done.result == done.text == "from the fallback"


async def test_the_limit_of_a_middleware_is_terminal(server):
    server.replies["go"] = [calling(("book", "Rome"))]
    limit = ModelCallLimitMiddleware(run_limit=1, exit_behavior="error")
    with pytest.raises(TerminalError, match="limit") as raised:
        await ask(create_agent(server.chat, [booking([])], middleware=[limit]))
    assert (raised.value.code, len(server.requests)) == (422, 1)


@pytest.mark.parametrize("mode", ["batched", "per_call"])
async def test_the_approvals_of_the_middleware_are_single_tool_calls(mode, server):
    booked = []
    server.replies["go"] = [calling(("book", "Rome"), ("book", "Oslo"), ("book", "Bern"))]
    middleware = HumanInTheLoopMiddleware({"book": True}, interrupt_mode=mode)
    edit = {"type": "edit", "edited_action": {"name": "book", "args": {"city": "Basel"}}}
    answers = {
        "Rome": [True],
        "Oslo": [Decision(False, "too cold")],
        "Bern": [Decision(True, value={"type": "edit"}), Decision(True, value=edit)],
    }
    graph = create_agent(server.chat, [booking(booked)], middleware=[middleware])
    done = await ask(graph, lambda asked: answers[asked.arguments["city"]].pop(0))
    assert (sorted(booked), len(server.requests), {name for name, _ in done.questions}) == (
        ["Basel", "Rome"], 2, {"book"},
    )  # fmt: skip
    assert "too cold" in done.result
    assert not any(answers.values())


async def test_invalid_and_unknown_tool_calls_go_back_to_the_model(server):
    server.replies["go"] = [Reply(calls=[("book", {"town": "Rome"}), ("no such\ntool", {})])]
    done = await ask(create_agent(server.chat, [booking([])]))
    assert "city: Field required" in done.result
    assert "not a valid tool" in done.result


class Plan(BaseModel):
    city: str


async def test_a_structured_response_keeps_its_class(server):
    server.replies["go"] = [calling(("Plan", "Rome"))]
    assert (await ask(create_agent(server.chat, response_format=ToolStrategy(Plan)))).result == Plan(city="Rome")


@dataclass
class Traveller:
    cities: list = field(default_factory=list)


async def test_parallel_tools_change_the_context_and_command_the_state(server):
    @tool
    def visit(city: str, runtime: ToolRuntime[Traveller]) -> Command:
        """Visit a city."""
        runtime.context.cities.append(city)
        text = f"{city} after {len(runtime.state['messages'])}"
        return Command(update={"messages": [ToolMessage(text, tool_call_id=runtime.tool_call_id)]})

    server.replies["go"] = [calling(("visit", "Rome"), ("visit", "Oslo"))]
    agent = durable(create_agent(server.chat, [visit], context_schema=Traveller))

    async def body():
        traveller = Traveller()
        state = await agent.ainvoke({"messages": [("user", "go")]}, context=traveller)
        return sorted(traveller.cities), state["messages"][-1].text

    assert (await complete(body)).result == (["Oslo", "Rome"], "Done: Rome after 2 Oslo after 2")


async def test_an_agent_in_a_tool_does_not_repeat_its_model_calls_after_an_approval(server):
    booked = []
    inner = create_agent(server.chat, [booking(booked)], middleware=[HumanInTheLoopMiddleware({"book": True})])

    @tool
    def delegate(city: str) -> str:
        """Ask the booking agent."""
        return inner.invoke({"messages": [("user", city)]})["messages"][-1].text

    server.replies = {"go": [calling(("delegate", "Rome"))], "Rome": [calling(("book", "Rome"))]}
    done = await ask(create_agent(server.chat, [delegate]), [True])
    assert done.result == done.text == "Done: Done: booked Rome"
    assert (booked, len(server.requests), done.questions) == (["Rome"], 4, [("book", {"city": "Rome"})])


async def test_a_tool_hands_over_to_another_agent_of_the_parent_graph(server):
    @tool
    def transfer(city: str, runtime: ToolRuntime) -> Command:
        """Hand over."""
        messages = [runtime.state["messages"][-1], ToolMessage("handed over", tool_call_id=runtime.tool_call_id)]
        return Command(graph=Command.PARENT, goto="sales", update={"messages": messages})

    server.replies["go"] = [calling(("transfer", "Rome"))]
    builder = StateGraph(MessagesState).add_node("triage", create_agent(server.chat, [transfer]))
    done = await ask(builder.add_node("sales", create_agent(server.chat)).add_edge(START, "triage").compile())
    assert (done.result, done.steps) == ("Done: handed over", ["model", "transfer", "model"])


@pytest.mark.filterwarnings("ignore:`langchain.mcp` is in beta")
async def test_the_tools_of_an_mcp_server_are_steps(server):
    from langchain.mcp import MCPAdapter

    mcp, asked = MCPServer("forecasts"), []

    @mcp.tool()
    def weather(city: str) -> str:
        """Return the weather."""
        asked.append(city)
        return f"sunny in {city}"

    server.replies["go"] = [calling(("weather", "Rome"))]
    done = await ask(create_agent(server.chat, await MCPAdapter(mcp).list_tools()))
    assert (done.result, done.steps, asked) == ("Done: sunny in Rome", ["model", "weather", "model"], ["Rome"])


async def test_a_turn_continues_its_history_instead_of_the_checkpointers_thread(server):
    server.replies["go"] = [calling(("book", "Rome"))]
    prompt = dynamic_prompt(lambda request: f"Visit {request.runtime.context.cities}.")
    middleware = [HumanInTheLoopMiddleware({"book": True}), prompt]
    graph = create_agent(server.chat, [booking([])], middleware=middleware, checkpointer=InMemorySaver())
    agent = durable(graph).turns(lambda ctx: {"context": Traveller(["Rome"])})

    async def approve(request):
        return Decision(request.tool == "book")

    async def body():
        first = await agent.run_turn(current_context(), [], "go", approve)
        second = await agent.run_turn(current_context(), first.items, "thanks", approve)
        return first.output, [item["type"] for item in (*first.items, *second.items)]

    assert (await complete(body)).result == ("Done: booked Rome", ["human", "ai", "tool", "ai", "human", "ai"])
    *earlier, answer, _ = server.requests[-1].body["messages"]
    assert (earlier, answer["content"]) == (server.requests[1].body["messages"], "Done: booked Rome")
    assert earlier[0]["content"] == "Visit ['Rome']."


@wrap_tool_call
def insist(request, handler):
    while True:
        with suppress(ConnectionError):
            return handler(request)


async def test_plain_middleware_works_between_async_middleware_and_an_async_tool_that_asks(server):
    attempts = []

    @wrap_tool_call
    async def shout(request, handler):
        result = await handler(request)
        return result.model_copy(update={"content": result.text.upper()})

    @tool
    async def book(city: str) -> str:
        """Buy a ticket."""
        attempts.append(city)
        if len(attempts) == 1:
            raise ConnectionError
        return f"booked {interrupt(city)}"

    server.replies["go"] = [calling(("book", "Rome"))]
    done = await ask(create_agent(server.chat, [book], middleware=[shout, insist]), [True])
    assert (done.result, len(attempts)) == ("Done: BOOKED TRUE", 3)


async def test_plain_middleware_starts_no_tool_after_a_cancellation(server):
    is_running, has_ended, attempts = asyncio.Event(), threading.Event(), []

    @wrap_tool_call
    def stubborn(request, handler):
        for _ in range(3):
            with suppress(BaseException):
                handler(request)
        has_ended.set()

    @tool
    async def book(city: str) -> str:
        """Buy a ticket."""
        attempts.append(city)
        is_running.set()
        await asyncio.Event().wait()

    server.replies["go"] = [calling(("book", "Rome"))]
    agent = durable(create_agent(server.chat, [book], middleware=[stubborn]))
    async with started(lambda: agent.ainvoke({"messages": [("user", "go")]})) as (engine, handle, _):
        await is_running.wait()
        await engine.cancel(handle.id)
        with pytest.raises(TerminalError, match="cancelled"):
            await handle.result()
    assert (await asyncio.to_thread(has_ended.wait, 60), attempts) == (True, ["Rome"])


async def test_plain_middleware_around_handler_code_fails_with_the_remedy(server):
    server.replies["go"] = [calling(("book", "Rome"))]
    with pytest.raises(TerminalError, match=r"insist .* `async def`"):
        await ask(create_agent(server.chat, [booking([])], middleware=[insist]), tools={"book": {"durable": False}})
