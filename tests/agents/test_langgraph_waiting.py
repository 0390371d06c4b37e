"""What a thread holds while one of its runs waits for an approval, and after that run has ended."""

import asyncio
import operator
from contextlib import asynccontextmanager
from typing import Annotated, TypedDict

import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware, ToolCallLimitMiddleware
from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessage, RemoveMessage, ToolMessage, convert_to_messages
from langchain_core.outputs import ChatGeneration, ChatResult
from langchain_core.tools import tool
from langgraph.channels import LastValue, UntrackedValue
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.checkpoint.sqlite import SqliteSaver
from langgraph.checkpoint.sqlite.aio import AsyncSqliteSaver
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode, tools_condition
from langgraph.types import Command, interrupt

from holdfast import Context, Service, TerminalError
from holdfast.agents.langgraph import _thread, durable
from holdfast.agents.langgraph._leftovers import NOT_APPROVED, STARTED
from holdfast.agents.langgraph._leftovers import SENT_FOR_APPROVAL as HELD
from holdfast.testing import Engine
from tests.agents.graphs import chain
from tests.agents.test_langgraph_saves import Counted, Transcript
from tests.agents.test_langgraph_threads import THREAD, Deltas


class Appended(TypedDict):
    """The user's messages stay tuples, which have no ids."""

    messages: Annotated[list, operator.add]


@tool
async def refund() -> str:
    """Refund the order."""
    return "refunded"


@tool
async def close() -> str:
    """Close the account."""
    return "closed" if interrupt("close?") else "refused"


def reply(messages):
    """Call the tools that the user has named: "a b+c" is a, and then b with c. Each answer reuses the calls' ids."""
    messages = convert_to_messages(messages)
    start = max(number for number, each in enumerate(messages) if each.type == "human")
    due = messages[start].text.removeprefix("hi").split()[sum(each.type == "ai" for each in messages[start:]) :]
    calls = [{"name": name, "args": {}, "id": str(n)} for n, name in enumerate(due[0].split("+") if due else ())]
    return AIMessage("" if calls else "bye", tool_calls=calls)


async def model(state):
    return {"messages": [reply(state["messages"])], "turns": 1}


def looping(saver, state=Counted, tools=(refund, close)):
    graph = StateGraph(state).add_node(model).add_node("tools", ToolNode(tools)).add_edge(START, "model")
    return graph.add_conditional_edges("model", tools_condition).add_edge("tools", "model").compile(saver)


class Chat:
    def __init__(self, graph, options):
        self.graph, self.requests, self.service = graph, asyncio.Queue(), Service("chat")
        agent = durable(graph, on_approval=self.notify, **options)

        @self.service.handler
        async def turn(ctx: Context, text: str, config: dict) -> None:
            given = {"messages": [("user", text.removeprefix("!"))]} if text else None
            await agent.ainvoke(Command(update=given, goto="model") if text[:1] == "!" else given, config)

        self.turn = turn

    async def notify(self, item):
        self.requests.put_nowait(item.id)

    async def say(self, text):
        await self.engine.call(self.turn, text, THREAD)

    async def ask(self, text, config=THREAD):
        """Start a turn, and return its handle and its first request."""
        return await self.engine.send(self.turn, text, config), await self.requests.get()

    async def end(self, handle, request, how="approve"):
        if how in ("cancel", "kill"):
            await getattr(self.engine, how)(handle.id)
            with pytest.raises(TerminalError):
                await handle.result()
            return
        await (self.engine.advance("2h") if how == "wait" else self.engine.resolve_awakeable(request, how == "approve"))
        await handle.result()

    async def state(self):
        return (await asyncio.to_thread(self.graph.get_state, THREAD)).values

    async def texts(self):
        """Also check that exactly one result follows each call, as providers demand."""
        messages, unanswered = convert_to_messages((await self.state()).get("messages", [])), []
        for each in messages:
            if each.type == "tool":
                unanswered.remove(each.tool_call_id)
            else:
                assert not unanswered
                unanswered = [call["id"] for call in getattr(each, "tool_calls", ())]
        assert not unanswered
        return [each.text for each in messages if each.text]


@asynccontextmanager
async def chatting(graph, replay="never", **options):
    chat = Chat(graph, options)
    async with Engine([chat.service], replay=replay) as chat.engine:
        yield chat


@pytest.fixture
def saver():
    with SqliteSaver.from_conn_string(":memory:") as opened:
        yield opened


BOTH, HI = "refund close", ["hi", "bye"]
ENDINGS = {"approve": "closed", "deny": "refused", "wait": "refused", "cancel": NOT_APPROVED, "kill": HELD}


@pytest.mark.parametrize("ending", ENDINGS)
async def test_a_later_turn_sees_the_calls_and_the_outcome_replaces_the_placeholder(saver, ending):
    replay = "always" if ending == "approve" else "never"
    async with chatting(looping(saver), replay, approval_timeout="1h" if ending == "wait" else None) as chat:
        waiting = await chat.ask(BOTH)
        await chat.say("hi")
        assert await chat.texts() == [BOTH, "refunded", HELD, *HI]
        await chat.end(*waiting, ending)
    answer = [] if ending in ("cancel", "kill") else ["bye"]
    assert await chat.texts() == [BOTH, "refunded", ENDINGS[ending], *HI, *answer]
    assert (await chat.state())["turns"] == 3 + len(answer)


@pytest.mark.parametrize(("text", "shown", "checkpoints"), [("close", [], 1), (BOTH, [BOTH, "refunded", HELD], 2)])
async def test_an_approval_adds_a_checkpoint_only_after_a_tool_call(saver, text, shown, checkpoints):
    async with chatting(looping(saver)) as chat:
        waiting = await chat.ask(text)
        assert await chat.texts() == shown
        assert not chat.graph.get_state(THREAD).interrupts
        await chat.end(*waiting)
    assert len(list(chat.graph.get_state_history(THREAD))) == checkpoints


async def test_the_checkpoint_of_an_approval_keeps_what_a_later_node_removes(saver):
    async def review(state):
        interrupt("go?")

    async def remove(state):
        return {"messages": [RemoveMessage(id=each.id) for each in state["messages"][1:]]}

    graph = chain(model, ("tools", ToolNode([refund])), review, remove, state=Counted, checkpointer=saver)
    async with chatting(graph) as chat:
        await chat.end(*await chat.ask("refund"))
    history = [[each.text for each in state.values["messages"]] for state in graph.get_state_history(THREAD)]
    assert history == [["refund"], ["refund", "", "refunded"]]


@pytest.mark.parametrize("state", [Deltas, Transcript, Appended])
@pytest.mark.parametrize("earlier", [[], HI])
async def test_each_of_several_approvals_saves_what_is_new(saver, state, earlier):
    text = "refund close close"
    async with chatting(looping(InMemorySaver() if state is Transcript else saver, state)) as chat:
        if earlier:
            await chat.say("hi")
        handle, first = await chat.ask(text)
        await chat.say("hi")
        await chat.engine.resolve_awakeable(first, False)
        second = await chat.requests.get()
        assert await chat.texts() == [*earlier, text, "refunded", "refused", *HI, HELD]
        await chat.end(handle, second)
    assert await chat.texts() == [*earlier, text, "refunded", "refused", *HI, "closed", "bye"]


@pytest.mark.parametrize("state", [Counted, Appended])
@pytest.mark.parametrize("ending", ["approve", "cancel"])
async def test_a_turn_that_has_loaded_a_placeholder_does_not_bring_it_back(saver, state, ending):
    async with chatting(looping(saver, state)) as chat:
        first, second = await chat.ask(BOTH), await chat.ask(BOTH)
        await chat.end(*first, ending)
        await chat.end(*second, "deny")
    answers = ["bye"] * (2 if ending == "approve" else 1)
    assert await chat.texts() == [BOTH, "refunded", ENDINGS[ending], BOTH, "refunded", "refused", *answers]


@pytest.mark.parametrize(("state", "earlier"), [(Counted, []), (Counted, HI), (Deltas, []), (Transcript, HI)])
async def test_a_cancelled_run_can_still_be_continued(state, earlier, caplog):
    async with chatting(looping(InMemorySaver(), state)) as chat:
        if earlier:
            await chat.say("hi")
        await chat.end(*await chat.ask(BOTH), "cancel")
        assert chat.graph.get_state(THREAD).next == ("tools",)
        await chat.end(*await chat.ask(""))
    assert await chat.texts() == [*earlier, BOTH, "refunded", "closed", "bye"]
    assert "thread t" not in caplog.text


async def test_parallel_calls_are_shown_as_far_as_they_have_come(saver):
    may_end = asyncio.Event()

    @tool
    async def mail() -> str:
        """Send a mail."""
        await may_end.wait()
        return "sent"

    text = "refund+mail+close"
    async with chatting(looping(saver, tools=[refund, mail, close])) as chat:
        waiting = await chat.ask(text)
        may_end.set()
        await chat.say("hi")
        assert await chat.texts() == [text, "refunded", STARTED, HELD, *HI]
        await chat.end(*waiting)
    assert await chat.texts() == [text, "refunded", "sent", "closed", *HI, "bye"]


async def test_parallel_approvals_add_their_run_once(saver):
    async with chatting(looping(saver)) as chat:
        handle, first = await chat.ask("close+close")
        second = await chat.requests.get()
        await chat.say("hi")
        assert await chat.texts() == ["close+close", HELD, HELD, *HI]
        await chat.engine.resolve_awakeable(second, True)
        await chat.end(handle, first)
    assert await chat.texts() == ["close+close", "closed", "closed", *HI, "bye"]


@pytest.mark.parametrize("ending", ["approve", "deny"])
async def test_an_agent_with_middleware_counts_each_call_once(ending):
    class Model(BaseChatModel):
        _llm_type = "scripted"

        def bind_tools(self, *_, **__):
            return self

        def _generate(self, messages, *_, **__):
            return ChatResult(generations=[ChatGeneration(message=reply(messages))])

    middleware = [HumanInTheLoopMiddleware({"close": True}), ToolCallLimitMiddleware(thread_limit=9)]
    tools = [refund, tool("close", description="Close it.")(lambda: "closed")]
    async with (
        AsyncSqliteSaver.from_conn_string(":memory:") as saver,
        chatting(create_agent(Model(), tools, middleware=middleware, checkpointer=saver)) as chat,
    ):
        waiting = await chat.ask(BOTH)
        await chat.say("refund")
        assert await chat.texts() == [BOTH, "refunded", HELD, "refund", "refunded", "bye"]
        await chat.end(*waiting, ending)
        texts = await chat.texts()
        assert ("closed" if ending == "approve" else "rejected") in texts.pop(2)
        assert texts == [BOTH, "refunded", "refund", "refunded", "bye", "bye"]
        assert (await chat.state())["thread_tool_call_count"] == {"__all__": 3}


async def own_tools(_):
    return {"messages": [ToolMessage("refunded", tool_call_id="0")]}


async def confirm(_):
    interrupt("go?")


@pytest.mark.parametrize("removes", [False, True])
async def test_a_call_that_a_review_drops_leaves_no_placeholder(saver, removes):
    async def review(state):
        interrupt("go?")
        last = state["messages"][-1].id
        return {"messages": [RemoveMessage(id=last) if removes else AIMessage("", id=last)]}

    graph = chain(model, own_tools, ("again", model), review, state=Counted, checkpointer=saver)
    async with chatting(graph) as chat:
        waiting = await chat.ask(BOTH)
        graph.update_state(THREAD, {"messages": ["hi"]})
        assert await chat.texts() == [BOTH, "refunded", HELD, "hi"]
        await chat.end(*waiting, "deny")
    assert await chat.texts() == [BOTH, "refunded", "hi"]


async def test_a_summary_of_the_calls_is_saved_when_a_subgraph_asks(saver):
    class State(MessagesState):
        token: Annotated[str, UntrackedValue]

    async def summarise(state):
        return {"messages": [*(RemoveMessage(id=each.id) for each in state["messages"]), "summary"], "token": "secret"}

    inner = chain(("draft", lambda _: {"messages": ["draft"]}), confirm, state=State)
    async with chatting(chain(model, own_tools, summarise, ("inner", inner), state=State, checkpointer=saver)) as chat:
        await chat.ask("refund")
        assert (await chat.texts(), list(saver.get(THREAD)["channel_values"])) == (["summary"], ["messages"])


async def test_the_approval_of_a_sub_agent_saves_the_thread_of_its_caller(saver):
    inner = durable(chain(confirm))

    @tool
    async def delegate() -> str:
        """Ask another agent."""
        return str(await inner.ainvoke({"log": []}))

    async with chatting(looping(saver, tools=[delegate]), tools={"delegate": {"durable": False}}) as chat:
        await chat.engine.send(chat.turn, "delegate", THREAD)
        await chat.engine.settle()
        assert await chat.texts() == ["delegate", STARTED]


class Boxed(LastValue):
    def checkpoint(self):
        return {"value": self.value} if self.is_available() else super().checkpoint()

    def from_checkpoint(self, checkpoint):
        assert not isinstance(checkpoint, int)
        return super().from_checkpoint(checkpoint["value"] if isinstance(checkpoint, dict) else checkpoint)


class Custom(MessagesState):
    turns: Annotated[int, Boxed]


@pytest.mark.parametrize("kind", ["only asks", "fork", "continued", "custom channel"])
async def test_some_runs_are_saved_only_at_their_end(saver, kind, caplog):
    async with chatting(looping(saver, Custom if kind == "custom channel" else Counted)) as chat:
        await chat.say("refund")
        head = saver.get_tuple(THREAD).config
        text = {"only asks": "close", "continued": f"!{BOTH}"}.get(kind, BOTH)
        waiting = await chat.ask(text, head if kind == "fork" else THREAD)
        assert saver.get_tuple(THREAD).config == head
        await chat.end(*waiting)
    assert (await chat.texts())[-2:] == ["closed", "bye"]
    assert "could not be saved" not in caplog.text


@pytest.mark.parametrize("others", [[], ["hi"]])
async def test_a_crash_between_the_save_and_its_steps_result_adds_the_run_once(others):
    is_stored = asyncio.Event()

    class Stuck(InMemorySaver):
        async def aput(self, config, *arguments):
            assert config["configurable"]["tenant"] == "shop"
            self.put(config, *arguments)
            if not is_stored.is_set():
                is_stored.set()
                await asyncio.Event().wait()

    async with chatting(looping(Stuck())) as chat:
        handle = await chat.engine.send(chat.turn, BOTH, {"configurable": {"thread_id": "t", "tenant": "shop"}})
        await is_stored.wait()
        for each in others:
            chat.graph.update_state(THREAD, {"messages": [each]}, "model")
        await chat.engine.crash()
        await chat.engine.advance("1m")
        assert await chat.texts() == [BOTH, "refunded", HELD, *others]
        await chat.end(handle, await chat.requests.get())
    assert (await chat.texts(), (await chat.state())["turns"]) == ([BOTH, "refunded", "closed", *others, "bye"], 3)


@pytest.mark.parametrize("hangs", [False, True])
async def test_a_checkpointer_that_is_down_does_not_hold_up_the_approval(hangs, monkeypatch, caplog):
    async def down(*_):
        if hangs:
            await asyncio.Event().wait()
        raise ConnectionError

    saver = InMemorySaver()
    async with chatting(looping(saver)) as chat:
        with monkeypatch.context() as patch:
            patch.setattr(InMemorySaver, "aput", down)
            patch.setattr(_thread, "WAITING_SAVE_SECONDS_MAX", 0.01)
            waiting = await chat.ask(BOTH)
        assert "could not be saved" in caplog.text
        await chat.say("hi")
        await chat.end(*waiting)
    assert await chat.texts() == [*HI, BOTH, "refunded", "closed", "bye"]
