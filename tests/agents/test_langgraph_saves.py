"""Saving a thread that another run has changed, or whose checkpointer fails."""

import asyncio
import operator
from collections import Counter
from contextlib import nullcontext
from typing import Annotated, TypedDict

import pytest
from langchain_core.messages import AIMessage, ToolMessage
from langchain_core.tools import tool
from langgraph.channels import BinaryOperatorAggregate, LastValue
from langgraph.channels.delta import DeltaChannel
from langgraph.channels.transcript import TranscriptChannel
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.checkpoint.sqlite import SqliteSaver
from langgraph.graph import MessagesState
from langgraph.prebuilt import ToolNode
from langgraph.types import interrupt

from holdfast import Context, Service, TerminalError
from holdfast.adapters import current_context
from holdfast.agents import AgentItem, ApprovalPending
from holdfast.agents._turns.unanswered import MAY_HAVE_RUN
from holdfast.agents.langgraph import durable
from holdfast.agents.langgraph._leftovers import NOT_APPROVED
from holdfast.agents.langgraph._merge import merge_states
from holdfast.testing import Engine
from tests.agents.graphs import Log, chain, logging, run
from tests.agents.runs import CANCEL, started
from tests.agents.test_langgraph_threads import THREAD, Deltas, say


class Transcript(TypedDict):
    messages: Annotated[list, TranscriptChannel]


class DeltaLog(TypedDict):
    log: Annotated[list, DeltaChannel(lambda old, writes: old + [each for write in writes for each in write])]


class Counted(MessagesState):
    turns: Annotated[int, operator.add]
    last: str


@pytest.fixture
def saver():
    with SqliteSaver.from_conn_string(":memory:") as opened:
        yield opened


class Desk:
    """Each turn calls one tool. It first asks if its text ends with "?", and fails while its text is in ``broken``."""

    def __init__(self, saver, state=Counted, artifact=None):
        self.broken, self.service = set(), Service("desk")

        @tool(response_format="content_and_artifact")
        async def act(text: str) -> tuple:
            """Do it."""
            if text in self.broken:
                raise TerminalError("broken")
            return f"did {text}", artifact

        async def plan(state):
            text = state["messages"][-1].content
            call = {"name": "act", "args": {"text": text}, "id": "reused"}
            return {"messages": [AIMessage(f"plan {text}", tool_calls=[call])], "turns": 1, "last": text}

        async def review(state):
            if state["messages"][-1].text.endswith("?"):
                interrupt("go?")

        self.graph = chain(plan, review, ("tools", ToolNode([act])), state=state, checkpointer=saver)
        agent = durable(self.graph)

        @self.service.handler
        async def turn(ctx: Context, text: str) -> None:
            await agent.ainvoke(say(text), THREAD)

        self.turn = turn

    def texts(self):
        return [each.text for each in self.graph.get_state(THREAD).values["messages"]]


def turn(text, result=None):
    return [text, f"plan {text}", result or f"did {text}"]


async def approval(handle):
    async for item in handle.stream(AgentItem):
        if isinstance(item, ApprovalPending):
            return item.id
    raise AssertionError("the run has not asked")


@pytest.mark.parametrize("state", [Counted, Deltas, Transcript])
@pytest.mark.parametrize(("ends_early", "replay"), [(False, "always"), (True, "never")])
async def test_a_run_keeps_the_turn_that_was_saved_during_its_approval(saver, state, ends_early, replay, caplog):
    desk = Desk(InMemorySaver() if state is Transcript else saver, state)
    desk.broken = {"b"} if ends_early else set()
    async with Engine([desk.service], replay=replay) as engine:
        await engine.call(desk.turn, "first")
        handle = await engine.send(desk.turn, "a?")
        request = await approval(handle)
        with pytest.raises(TerminalError) if ends_early else nullcontext():
            await engine.call(desk.turn, "b")
        other = desk.graph.get_state(THREAD)
        await (engine.cancel(handle.id) if ends_early else engine.resolve_awakeable(request, True))
        with pytest.raises(TerminalError) if ends_early else nullcontext():
            await handle.result()
        assert desk.graph.get_state(THREAD).next == ()
        await engine.call(desk.turn, "c")
    both = turn("b", MAY_HAVE_RUN) + turn("a?", NOT_APPROVED) if ends_early else turn("b") + turn("a?")
    assert desk.texts() == turn("first") + both + turn("c")
    assert desk.graph.get_state(other.config).values == other.values
    assert "neither has seen" in caplog.text
    assert ("both changed last in" in caplog.text, "same moment" in caplog.text) == (state is Counted, False)


@pytest.mark.parametrize("failed_resets", [0, 1])
async def test_a_late_reset_keeps_newer_turns_and_counts_once(saver, failed_resets):
    desk = Desk(saver)
    desk.broken = {"a"}
    async with Engine([desk.service], replay="never") as engine:
        handle = await engine.send(desk.turn, "a")
        with pytest.raises(TerminalError):
            await handle.result()
        await engine.call(desk.turn, "b")
        for _ in range(failed_resets):
            await handle.reset()
            with pytest.raises(TerminalError):
                await handle.result()
        desk.broken.clear()
        await handle.reset()
        await handle.result()
    state = desk.graph.get_state(THREAD).values
    assert (desk.texts(), state["turns"], state["last"]) == (turn("a") + turn("b"), 2, "b")


async def test_simultaneous_turns_are_all_kept(saver):
    desk = Desk(saver)
    async with Engine([desk.service], replay="never") as engine:
        await asyncio.gather(*(engine.call(desk.turn, text) for text in "abc"))
    assert sorted(desk.texts()) == sorted(turn("a") + turn("b") + turn("c"))


@pytest.mark.parametrize("state", [Log, DeltaLog])
@pytest.mark.parametrize("is_stored", [False, True])
@pytest.mark.parametrize("others", [[], ["other"]])
async def test_a_repeated_save_adds_the_run_once(state, is_stored, others):
    failures = [ConnectionError()]

    class Flaky(InMemorySaver):
        async def aput(self, *arguments):
            if is_stored or not failures:
                self.put(*arguments)
            if failures:
                raise failures.pop()

    async def overlap(_):
        for each in others:
            graph.update_state(THREAD, {"log": [each]}, "a")

    graph = chain(overlap, logging("a", Counter()), state=state, checkpointer=Flaky())
    graph.update_state(THREAD, {"log": ["first"]}, "a")
    await run(graph, config=THREAD)
    assert graph.get_state(THREAD).values == {"log": ["first", *others, "a"]}


async def test_the_memory_of_a_subgraph_is_merged_too(saver):
    inner = chain(("ask", lambda state: {"log": [state["log"] == ["a"] and interrupt("go?")]}), checkpointer=True)
    graph = chain(("sub", inner), checkpointer=saver)
    agent = durable(graph)
    async with started(lambda: agent.ainvoke({"log": ["a"]}, THREAD)) as (engine, handle, _):
        request = await approval(handle)
        graph.invoke({"log": ["b"]}, THREAD)
        await engine.resolve_awakeable(request, True)
        await handle.result()
    memory = saver.get({"configurable": {"thread_id": "t", "checkpoint_ns": "sub"}})
    assert memory["channel_values"]["log"] == ["b", False, "a", True]


async def test_a_fork_leaves_later_turns_behind(saver):
    async def overlap(_):
        graph.update_state(THREAD, {"log": ["meanwhile"]}, "a")

    graph = chain(overlap, logging("a", Counter()), checkpointer=saver)
    first = graph.update_state(THREAD, {"log": ["first"]}, "a")
    graph.update_state(THREAD, {"log": ["later"]}, "a")
    await run(graph, config=first)
    assert graph.get_state(THREAD).values == {"log": ["first", "a"]}


async def test_a_save_follows_a_checkpoint_from_a_clock_that_is_ahead(saver):
    graph = chain(logging("a", Counter()), checkpointer=saver)
    saved = saver.get_tuple(graph.update_state(THREAD, {"log": ["first"]}, "a"))
    saver.put(saved.config, saved.checkpoint | {"id": "3" + saved.checkpoint["id"][1:]}, saved.metadata, {})
    await run(graph, config=THREAD)
    assert graph.get_state(THREAD).values == {"log": ["first", "a"]}


async def test_a_save_of_another_process_at_the_same_moment_is_reported(caplog):
    class Raced(InMemorySaver):
        async def aput(self, *arguments):
            graph.update_state(THREAD, {"log": ["other"]}, "a")
            return self.put(*arguments)

    graph = chain(logging("a", Counter()), checkpointer=Raced())
    await run(graph, config=THREAD)
    assert "at the same moment" in caplog.text


def messages(ids):
    return [AIMessage(each, id=each) for each in ids]


def answered(text):
    return [*messages("a"), ToolMessage(text, tool_call_id="call", id=text)]


@pytest.mark.parametrize(
    ("name", "sides", "merged", "has_conflict"),
    [
        ("plain", map(messages, ["ab", "Sbc", "abd"]), messages("Sbdc"), False),
        ("plain", map(messages, ["ab", "abc", "Sd"]), messages("Sdc"), False),
        ("plain", [messages("a"), answered(MAY_HAVE_RUN), answered("paid")], answered("paid"), False),
        ("plain", [messages("a"), [], answered("paid")], answered("paid"), False),
        ("plain", [messages("a"), answered("one"), answered("two")], answered("one"), True),
        ("plain", [{}, {"a": 1}, {"b": 2}], {"a": 1}, True),
        ("plain", [0, 1, 1], 1, True),
        ("reduced", [{"x": 0}, {"a": 1}, {"x": 0, "b": 2}], {"a": 1, "b": 2}, False),
        ("reduced", map(list, ["abc", "bcd", "bce"]), list("bcde"), False),
        ("reduced", map(list, ["abc", "xyz", "cab"]), list("xyzab"), False),
        ("reduced", map(list, ["ad", "abd", "acd"]), list("abdc"), False),
        ("reduced", map(list, ["ad", "abd", "abd"]), list("abd"), False),
        ("reduced", map(list, ["ab", "aB", "Ab"]), list("aB"), True),
        ("reduced", [{0}, {1}, {0, 2}], {1, 2}, False),
        ("thread_tool_call_count", [{}, {"refund": 1}, {"refund": 1}], {"refund": 2}, False),
    ],
)
def test_merging_a_channel(name, sides, merged, has_conflict):
    spec = BinaryOperatorAggregate(dict, operator.or_) if name == "reduced" else LastValue(object)
    base, ours, theirs = ({name: each} for each in sides)
    assert merge_states({name: spec}, base=base, ours=ours, theirs=theirs) == ({name: merged}, [name] * has_conflict)


@pytest.mark.parametrize("state", [Counted, Deltas])
async def test_a_value_that_cannot_be_serialised_fails_the_run_and_the_rest_is_saved(saver, state):
    from pandas import DataFrame

    desk = Desk(saver, state, artifact={"table": DataFrame({"a": [1, 2, 3]}), "rows": 3})
    async with Engine([desk.service], replay="never") as engine:
        with pytest.raises(TerminalError, match="not msgpack serializable") as failure:
            await engine.call(desk.turn, "a")
    assert (failure.value.code, desk.texts()) == (422, turn("a"))
    assert desk.graph.get_state(THREAD).values["messages"][-1].artifact == {"table": None, "rows": 3}


@pytest.mark.parametrize("during", ["save", "approval", "left stream"])
@pytest.mark.parametrize("recovers", [False, True])
async def test_a_cancellation_ends_a_run_whose_checkpointer_is_down(during, recovers, caplog):
    may_cancel, ran = asyncio.Event(), Counter()

    class Down(InMemorySaver):
        async def aput(self, *arguments):
            ran["put"] += 1
            may_cancel.set()
            if not recovers or ran["put"] < 4:
                raise ConnectionError("down")
            return self.put(*arguments)

    async def ask(_):
        if during == "approval":
            interrupt("go?")

    graph = chain(logging("a", ran), ask, checkpointer=Down())
    agent = durable(graph)

    async def notify():
        may_cancel.set()

    async def body():
        async for _ in agent.astream({"log": []}, THREAD):
            if during == "left stream":
                await current_context().run(notify)
                await current_context().awakeable(bool)

    async with started(body, replay="never") as (engine, handle, _):
        await (approval(handle) if during == "approval" else may_cancel.wait())
        await engine.cancel(handle.id)
        with pytest.raises(TerminalError, match="cancelled"):
            await handle.result()
    assert graph.get_state(THREAD).values == ({"log": ["a"]} if recovers else {})
    assert ("the thread lacks" in caplog.text) != recovers


async def test_calls_that_the_middlewares_approval_held_back_are_not_said_to_have_run():
    from langchain.agents import create_agent
    from langchain.agents.middleware import HumanInTheLoopMiddleware
    from langchain_core.language_models import FakeMessagesListChatModel

    class Model(FakeMessagesListChatModel):
        def bind_tools(self, *_, **__):
            return self

    names = ["refund", "confirm"]
    plan = AIMessage("plan", tool_calls=[{"name": name, "args": {}, "id": name} for name in names])
    graph = create_agent(
        Model(responses=[plan, AIMessage("done")]),
        [tool(name, description=name)(lambda: "ran") for name in names],
        middleware=[HumanInTheLoopMiddleware({"confirm": True})],
        checkpointer=InMemorySaver(),
    )
    with pytest.raises(TerminalError):
        await run(graph, say("go"), [CANCEL], THREAD)
    state = (await run(graph, say("again"), config=THREAD)).result
    assert [each.text for each in state["messages"] if each.type == "tool"] == [NOT_APPROVED] * 2
