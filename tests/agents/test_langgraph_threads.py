"""When a graph saves its thread, and what the next run finds there."""

import asyncio
from collections import Counter
from contextlib import aclosing, nullcontext, suppress
from typing import Annotated, TypedDict

import pytest
from langchain_core.messages import AIMessage
from langchain_core.tools import tool
from langgraph.channels.delta import DeltaChannel
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import START, MessagesState, StateGraph, add_messages
from langgraph.prebuilt import ToolNode
from langgraph.types import interrupt

from holdfast import RetryableError, TerminalError
from holdfast.adapters import current_context
from holdfast.agents._turns.unanswered import MAY_HAVE_RUN
from holdfast.agents.langgraph import durable
from holdfast.agents.langgraph._leftovers import NOT_APPROVED
from tests.agents.graphs import Log, chain, logging, run
from tests.agents.runs import CANCEL, complete, started

THREAD = {"configurable": {"thread_id": "t"}}


class Deltas(TypedDict):
    messages: Annotated[list, DeltaChannel(lambda old, writes: add_messages(old, [m for w in writes for m in w]))]


def clerk(state, saver):
    """Return a graph that calls two tools at once in its first run. One finishes, and the other asks, and fails."""

    @tool
    async def refund() -> str:
        """Refund the order."""
        return "refunded"

    @tool
    async def mail() -> str:
        """Tell the customer."""
        interrupt("Send it?")
        raise TerminalError("no address")

    def plan(state):
        calls = [{"name": name, "args": {}, "id": name} for name in ("refund", "mail")]
        return {"messages": [AIMessage("plan", tool_calls=calls if len(state["messages"]) == 1 else [])]}

    return chain(plan, ("tools", ToolNode([refund, mail])), state=state, checkpointer=saver)


def say(text):
    return {"messages": [{"role": "user", "content": text}]}


@pytest.mark.parametrize(
    ("state", "answer", "closing"),
    [(MessagesState, True, MAY_HAVE_RUN), (MessagesState, CANCEL, NOT_APPROVED), (Deltas, True, MAY_HAVE_RUN)],
)
@pytest.mark.parametrize("is_subgraph", [False, pytest.param(True, marks=pytest.mark.long)])
async def test_the_next_run_knows_which_of_two_parallel_tools_has_finished(state, answer, closing, is_subgraph):
    graph = clerk(state, is_subgraph or InMemorySaver())
    graph = chain(("clerk", graph), state=state, checkpointer=InMemorySaver()) if is_subgraph else graph
    with pytest.raises(TerminalError):
        await run(graph, say("go"), [answer], THREAD)
    done = await run(graph, say("again"), config=THREAD)
    assert done.result == graph.get_state(THREAD).values
    texts = [each.text for each in done.result["messages"] if not (is_subgraph and each.text == "again")]
    assert texts == ["go", "plan", "refunded", closing, *([] if is_subgraph else ["again"]), "plan"]


async def test_a_handler_can_catch_the_failure_and_answer_an_open_call_itself():
    agent = durable(clerk(MessagesState, InMemorySaver()))

    async def body():
        with suppress(TerminalError):
            await agent.ainvoke(say("go"), THREAD)
        state = await agent.ainvoke({"messages": [{"role": "tool", "content": "own", "tool_call_id": "mail"}]}, THREAD)
        return [each.text for each in state["messages"]]

    assert (await complete(body, [True])).result == ["go", "plan", "refunded", "own", "plan"]


async def test_nothing_is_saved_on_a_suspension_or_a_retried_error():
    saver, ran = InMemorySaver(), Counter()

    def fail_once(place):
        ran.update([place], saved=len(list(saver.list(THREAD))))
        if ran[place] == 1:
            raise RetryableError("later")

    nodes = [logging("a", ran), ("b", lambda _: fail_once("node")), ("c", lambda _: {"log": [interrupt("go?")]})]
    agent = durable(chain(*nodes, ("d", lambda _: fail_once("last")), checkpointer=saver))

    async def body():
        async with aclosing(agent.astream({"log": []}, THREAD)) as items:
            async for _ in items:
                await current_context().sleep("1d")
                if not ran["reader"]:
                    fail_once("reader")

    done = await complete(body, [True])
    assert (ran["saved"], [name for name in done.steps if "save" in name]) == (0, ["save thread"])


@pytest.mark.parametrize("way", ["break", "failure", "cancellation", "retry", "caught"])
async def test_a_stream_that_the_handler_leaves_is_saved_when_the_handler_ends(way):
    ran = Counter()
    graph = chain(logging("a", ran), logging("b", ran), checkpointer=InMemorySaver())
    agent, is_waiting = durable(graph), asyncio.Event()

    async def notify():
        is_waiting.set()

    async def read(items):
        async for _ in items:
            ran["reads"] += 1
            if way == "retry" and ran["reads"] == 1:
                raise RetryableError("later")
            if way in ("failure", "caught"):
                raise TerminalError("no") if way == "failure" else ValueError
            if way == "cancellation":
                await current_context().run(notify)
                await current_context().awakeable(bool)
            break

    async def body():
        items = agent.astream({"log": []}, THREAD)
        with suppress(ValueError):
            async with aclosing(items) if way == "caught" else nullcontext():
                await read(items)

    async with started(body) as (engine, handle, _):
        if way == "cancellation":
            await is_waiting.wait()
            await engine.cancel(handle.id)
        with pytest.raises(TerminalError) if way in ("failure", "cancellation") else nullcontext():
            await handle.result()
    assert [state.values for state in graph.get_state_history(THREAD)] == [{"log": ["a"]}]
    assert (ran["a"], ran["b"]) == (1, 0)


async def test_a_run_that_the_handlers_timeout_ends_is_saved():
    graph = chain(logging("a", Counter()), ("ask", lambda _: interrupt("go?")), checkpointer=InMemorySaver())
    agent = durable(graph)

    async def body():
        with suppress(TimeoutError):
            await asyncio.wait_for(agent.ainvoke({"log": []}, THREAD), 3_600)

    async with started(body) as (_, handle, _):
        await handle.result()
    assert graph.get_state(THREAD)[:2] == ({"log": ["a"]}, ("ask",))


async def test_a_cancellation_waits_for_the_thread_to_be_saved():
    is_saving, may_save = asyncio.Event(), asyncio.Event()

    class Slow(InMemorySaver):
        async def aput(self, *arguments):
            is_saving.set()
            await may_save.wait()
            return self.put(*arguments)

    graph = chain(logging("a", Counter()), checkpointer=Slow())
    agent = durable(graph)

    async def release():
        may_save.set()

    async def release_when_cancelled():
        try:
            await current_context().awakeable(bool)
        except TerminalError:
            await current_context().run(release)

    async def body():
        await asyncio.gather(agent.ainvoke({"log": []}, THREAD), release_when_cancelled())

    async with started(body, replay="never") as (engine, handle, _):
        await is_saving.wait()
        await engine.cancel(handle.id)
        with pytest.raises(TerminalError, match="cancelled"):
            await handle.result()
    assert graph.get_state(THREAD).values == {"log": ["a"]}


def asking(state):
    if not interrupt("go?"):
        raise TerminalError("refused")
    return {"log": ["asked"]}


@pytest.mark.parametrize("answer", [False, CANCEL])
async def test_a_continued_run_skips_what_parallel_nodes_and_subgraphs_have_finished(answer):
    ran = Counter()

    async def wait(state):
        if not ran["may end"]:
            await current_context().awakeable(bool)

    inner = chain(("deep", chain(("deeper", chain(logging("inner", ran), wait)))))
    builder = StateGraph(Log).add_node(logging("a", ran)).add_node(asking).add_node("sub", inner)
    for name in ("a", "asking", "sub"):
        builder.add_edge(START, name)
    agent = durable(builder.compile(checkpointer=InMemorySaver()), nodes={"wait": {"durable": False}})
    with pytest.raises(TerminalError):
        await complete(lambda: agent.ainvoke({"log": []}, THREAD), [answer])
    ran["may end"] = 1
    done = await complete(lambda: agent.ainvoke(None, THREAD), [True])
    assert (done.result, ran["a"], ran["inner"]) == ({"log": ["a", "asked", "inner"]}, 1, 1)


@pytest.mark.parametrize(("replay", "executions"), [("never", 1), ("always", 2)])
async def test_a_graph_inside_a_failed_node_continues_or_is_reported(replay, executions, caplog):
    ran = Counter()

    def fail_once(state):
        ran["fail"] += 1
        if ran["fail"] == 1:
            raise TerminalError("no")

    inner = chain(logging("a", ran), fail_once)
    agent = durable(chain(("outer", lambda state: inner.invoke(state)), checkpointer=InMemorySaver()))
    with pytest.raises(TerminalError):
        await complete(lambda: agent.ainvoke({"log": []}, THREAD), replay=replay)
    assert (await complete(lambda: agent.ainvoke(None, THREAD))).result == {"log": ["a"]}
    assert (ran["a"], "outer runs again" in caplog.text) == (executions, executions == 2)


@pytest.mark.parametrize("memory", [None, True])
async def test_a_graph_with_a_subgraph_can_start_from_an_earlier_checkpoint(memory):
    def build():
        return chain(("sub", chain(logging("a", Counter()), checkpointer=memory)), checkpointer=InMemorySaver())

    def earlier(graph):
        graph.invoke({"log": [1]}, THREAD)
        config = graph.get_state(THREAD).config
        graph.invoke({"log": [2]}, THREAD)
        return config

    plain, graph = build(), build()
    assert (await run(graph, {"log": [3]}, config=earlier(graph))).result == plain.invoke({"log": [3]}, earlier(plain))


@pytest.mark.parametrize("cause", ["step", "recursion limit"])
async def test_a_reset_needs_no_force_because_of_the_saved_thread(cause):
    ran, broken = Counter(), {cause}

    def check(state):
        if "step" in broken:
            raise TerminalError("no")

    graph = chain(logging("a", ran), check, logging("b", ran), checkpointer=InMemorySaver())
    agent = durable(graph)

    def body():
        return agent.ainvoke({"log": []}, THREAD | {"recursion_limit": 1 if "recursion limit" in broken else 9})

    async with started(body) as (_, handle, _):
        with pytest.raises(TerminalError):
            await handle.result()
        broken.clear()
        await handle.reset()
        await handle.result()
    assert (graph.get_state(THREAD).values, ran) == ({"log": ["a", "b"]}, {"a": 1, "b": 1})
