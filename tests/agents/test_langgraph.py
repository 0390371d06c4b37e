"""The LangGraph adapter with hand-built graphs and the functional API. Every await is followed by a replay."""

import asyncio
import operator
import random
from collections import Counter
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Annotated, TypedDict
from uuid import uuid4

import pytest
from langchain_core.language_models import GenericFakeChatModel
from langchain_core.messages import AIMessage, HumanMessage, RemoveMessage
from langchain_core.runnables import RunnableConfig
from langgraph.cache.memory import InMemoryCache
from langgraph.channels.delta import DeltaChannel
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.config import get_store, get_stream_writer
from langgraph.errors import GraphRecursionError, NodeError
from langgraph.func import entrypoint, task
from langgraph.graph import END, START, MessagesState, StateGraph, add_messages
from langgraph.graph.message import push_message
from langgraph.runtime import Runtime
from langgraph.store.memory import InMemoryStore
from langgraph.types import CachePolicy, Command, RetryPolicy, Send, TimeoutPolicy, interrupt
from pydantic import BaseModel

import holdfast
from holdfast import DefinitionError, TerminalError
from holdfast.agents import Conversation, Decision
from holdfast.agents.langgraph import durable
from holdfast.testing import Engine, HandlerFailed
from tests.agents.graphs import Log, chain, logging, run
from tests.agents.runs import CANCEL, complete, started


@pytest.fixture
def ran():
    """The number of executions by name."""
    return Counter()


async def test_plain_nodes_and_a_random_router_are_steps_that_run_once(ran):
    def toss(state):
        ran["toss"] += 1
        return random.choice(["heads", "tails"]) if len(state["log"]) < 6 else END

    builder = StateGraph(Log).add_node(logging("heads", ran)).add_node(logging("tails", ran))
    for source in (START, "heads", "tails"):
        builder.add_conditional_edges(source, toss)
    done = await run(builder.compile())
    assert done.steps == [*(name for side in done.result["log"] for name in ("toss", side)), "toss"]
    assert ran == Counter(done.steps)


async def test_outside_of_a_handler_and_in_a_step_the_graph_runs_unchanged(ran):
    agent = durable(chain(logging("a", ran)))
    assert await agent.ainvoke({"log": []}) == {"log": ["a"]}
    assert [item async for item in agent.astream({"log": []})] == [{"a": {"log": ["a"]}}]

    async def whole() -> dict:
        return await agent.ainvoke({"log": []})

    assert (await complete(lambda: holdfast.adapters.current_context().run(whole))).steps == ["whole"]


async def test_sends_run_in_parallel_and_commands_route(ran):
    barrier = asyncio.Barrier(3)

    async def visit(city):
        await barrier.wait()
        return Command(update={"log": [city]}, goto="report")

    def plan(state):
        return Command(goto=[Send("visit", city) for city in "abc"])

    builder = StateGraph(Log).add_node(plan).add_node(visit).add_node(logging("report", ran)).add_edge(START, "plan")
    done = await run(builder.compile())
    assert done.result == {"log": ["a", "b", "c", "report"]}
    assert done.steps == ["plan", "visit", "visit", "visit", "report"]


async def test_max_concurrency_is_honoured():
    running = []

    async def visit(city):
        running.append(city)
        await asyncio.sleep(0.01)
        alone = running == [city]
        running.remove(city)
        return {"log": [alone]}

    builder = StateGraph(Log).add_node(visit).add_conditional_edges(START, lambda _: [Send("visit", c) for c in "abc"])
    assert (await run(builder.compile(), config={"max_concurrency": 1})).result == {"log": [True] * 3}


async def test_the_nodes_of_a_subgraph_are_steps_and_can_command_its_parent(ran):
    def leave(state):
        return Command(graph=Command.PARENT, update={"log": [interrupt("where?")]}, goto="last")

    builder = StateGraph(Log).add_node("inner", chain(logging("a", ran), leave)).add_node(logging("last", ran))
    builder.add_edge(START, "inner").add_conditional_edges("inner", lambda _: END)
    done = await run(builder.compile(), answers=[Decision(True, value="Rome")])
    assert done.result == {"log": ["Rome", "last"]}
    assert done.steps == ["a", "leave", "leave", "condition", "last"]


async def test_several_interrupts_in_one_node_and_in_parallel_nodes(ran):
    def form(state):
        return {"log": [[interrupt("name?"), interrupt({"ask": "age?"}), interrupt("sure?")]]}

    async def review(state):
        return {"log": [interrupt("publish?")]}

    builder = StateGraph(Log).add_node(form).add_node(review).add_node(logging("free", ran))
    for name in ("form", "review", "free"):
        builder.add_edge(START, name)
    answers = {"name?": Decision(True, value="Ada"), "sure?": True, "publish?": Decision(False, value="no")}
    done = await run(
        builder.compile(), answers=lambda asked: answers.get(str(asked.arguments), Decision(True, value=0))
    )
    assert done.result == {"log": [["Ada", 0, True], "free", False]}
    assert [question for node, question in done.questions if node == "form"] == ["name?", {"ask": "age?"}, "sure?"]
    assert (len(done.questions), ran) == (4, {"free": 1})


async def test_an_approval_does_not_cover_another_question_that_the_node_computes_when_it_runs_again():
    def paying(*quotes):
        left = iter(quotes)

        def pay(state):
            cents = next(left)
            return {"log": [interrupt({"cents": cents, "at": datetime.now(UTC)}) and cents]}

        return chain(pay)

    done = await run(paying(500, 900, 900), answers=[True, True])
    assert ([question["cents"] for _, question in done.questions], done.result) == ([500, 900], {"log": [900]})
    first, second = uuid4(), uuid4()
    assert (await run(paying(first, second, second), answers=[True, False])).result == {"log": [False]}
    assert (await run(paying(500, 900), answers=[False])).result == {"log": [False]}
    with pytest.raises(TerminalError, match="another question after each of 3 answers"):
        await run(paying(1, 2, 3, 4), answers=[True] * 3)


async def test_an_answer_that_does_not_fit_the_schema_is_asked_for_again():
    def age(state):
        return {"log": [interrupt("name?"), interrupt("age?", response_schema=int)]}

    answers = [Decision(True, value=value) for value in ("Ada", "old", 36)]
    done = await run(chain(age), answers=answers)
    assert (done.result, [question for _, question in done.questions]) == (
        {"log": ["Ada", 36]},
        ["name?", *["age?"] * 2],
    )

    def word(state):
        return {"log": [interrupt("word?", response_schema=str)]}

    with pytest.raises(TerminalError, match="refused") as raised:
        await run(chain(word), answers=[False])
    assert raised.value.code == 403


@pytest.mark.parametrize("is_async", [False, True])
async def test_a_graph_that_a_node_calls_resumes_after_interrupts_and_failures(is_async, ran):
    def ask(state):
        return {"log": [interrupt("first?"), interrupt("second?")]}

    def flaky(state):
        ran["flaky"] += 1
        if ran["flaky"] == 1:
            raise ConnectionError
        return {"log": ["flaky"]}

    inner = chain(logging("a", ran), ask, logging("b", ran), flaky)

    def plain(state):
        return {"log": [*inner.invoke({"log": []})["log"], interrupt("outer?")]}

    async def asynchronous(state):
        return {"log": [*(await inner.ainvoke({"log": []}))["log"], interrupt("outer?")]}

    answers = [Decision(True, value=number) for number in (1, 2, 3)]
    done = await run(chain(asynchronous if is_async else plain), answers=answers)
    assert done.result == {"log": ["a", 1, 2, "b", "flaky", 3]}
    assert ran == {"a": 1, "b": 1, "flaky": 2}


async def test_only_the_invalid_one_of_two_nested_answers_is_asked_for_again():
    def age(state):
        return {"log": [interrupt("age?", response_schema=int)]}

    async def name(state):
        await asyncio.sleep(0.01)
        return {"log": [interrupt("name?")]}

    inner = StateGraph(Log).add_node(age).add_node(name).add_edge(START, "age").add_edge(START, "name").compile()

    async def outer(state):
        return await inner.ainvoke(state)

    answers = {"age?": ["old", 36], "name?": ["Ada"]}
    done = await run(chain(outer), answers=lambda asked: Decision(True, value=answers[asked.arguments].pop(0)))
    assert done.result == {"log": [36, "Ada"]}


async def test_a_nested_graph_with_a_delta_channel_resumes_with_its_history(ran):
    class Deltas(TypedDict):
        log: Annotated[list, DeltaChannel(lambda log, writes: [*log, *(item for each in writes for item in each)])]

    def ask(state):
        return {"log": [interrupt("go?")]}

    inner = chain(logging("a", ran), logging("b", ran), ask, state=Deltas)
    done = await run(chain(("outer", lambda _: inner.invoke({"log": ["in"]}))), answers=[True])
    assert (done.result, ran) == ({"log": ["in", "a", "b", True]}, {"a": 1, "b": 1})


@pytest.mark.parametrize("is_async", [False, True])
async def test_tasks_in_a_node_are_not_repeated_after_an_interrupt(is_async, ran):
    @task
    def fetch(number):
        ran[number] += 1
        return number * 10

    def plain(state):
        return {"log": [*(future.result() for future in [fetch(1), fetch(2)]), interrupt("go?")]}

    async def asynchronous(state):
        return {"log": [*await asyncio.gather(fetch(1), fetch(2)), interrupt("go?")]}

    done = await run(chain(asynchronous if is_async else plain), answers=[True])
    assert (done.result, ran) == ({"log": [10, 20, True]}, {1: 1, 2: 1})


class Wrapped(TypedDict):
    messages: Annotated[list, lambda left, right: add_messages(left, right)]


@pytest.mark.parametrize(
    ("state", "written"), [(MessagesState, ("ai", "draft")), (Wrapped, AIMessage("draft", id=None))]
)
async def test_messages_can_be_removed_and_edited_by_their_ids(state, written):
    shared = HumanMessage("shared", id=None)

    def draft(state):
        return {"messages": [copy_of(written), AIMessage("typo")]}

    def copy_of(message):
        return message if isinstance(message, tuple) else message.model_copy()

    def tidy(state):
        *old, last = state["messages"]
        return {"messages": [*(RemoveMessage(each.id) for each in old), AIMessage("final", id=last.id)]}

    given = [shared, ("user", "hi"), {"role": "user", "content": "ho"}] if state is MessagesState else [shared]
    agent = durable(chain(draft, tidy, state=state))
    done = await complete(lambda: agent.ainvoke({"messages": [*given, HumanMessage("new in each attempt")]}))
    assert [each.content for each in done.result["messages"]] == ["final"]
    assert shared.id is None


async def test_the_messages_of_one_run_keep_their_ids_in_the_next():
    agent = durable(chain(("greet", lambda _: {"messages": [AIMessage("hello")]}), state=MessagesState))

    async def body():
        first = await agent.ainvoke({"messages": [HumanMessage("hi")]})
        return [[each.id for each in state["messages"]] for state in (first, await agent.ainvoke(first))]

    first, second = (await complete(body)).result
    assert second[:2] == first


@dataclass
class Account:
    spent: int = 0
    notes: list = field(default_factory=list)


class Notes(MessagesState):
    notes: list


async def test_changes_in_place_and_writes_through_the_config_survive_replays(ran):
    store = InMemoryStore()

    def work(state, runtime: Runtime[Account]):
        ran["work"] += 1
        runtime.context.spent += 5
        runtime.context.notes.append("paid")
        state["notes"].append("seen")
        state["messages"][0].content += "!"
        state["notes"] = ["an assignment has no effect"]
        push_message(AIMessage("pushed", id="p"))
        runtime.store.put(("users",), "ada", {"visits": 1})
        if ran["work"] == 1:
            raise ConnectionError

    def read(state, runtime: Runtime[Account]):
        return {"notes": [*state["notes"], runtime.context.spent, runtime.store.get(("users",), "ada").value]}

    agent = durable(chain(work, read, state=Notes, context=Account, store=store))

    async def body():
        account = Account()
        state = await agent.ainvoke({"messages": [("user", "hi")], "notes": []}, context=account)
        return account, state["notes"], [each.content for each in state["messages"]]

    assert (await complete(body)).result == (Account(5, ["paid"]), ["seen", 5, {"visits": 1}], ["hi!", "pushed"])


class Trip(BaseModel):
    account: Account
    cities: tuple[str, ...] = ()


async def test_a_pydantic_state_keeps_its_types():
    def plan(state):
        return Trip(account=Account(state.account.spent + 1), cities=("Rome",))

    done = await run(chain(plan, state=Trip), Trip(account=Account()))
    assert done.result == {"account": Account(1), "cities": ("Rome",)}


async def test_a_result_that_can_not_be_recorded_fails_at_once(ran):
    def connect(state):
        ran["connect"] += 1
        return {"log": [object()]}

    with pytest.raises(TerminalError, match=r"connect.*a value of type builtins\.object can't be recorded"):
        await run(chain(connect))
    assert ran["connect"] == 1


async def test_the_task_id_is_the_same_in_each_execution():
    seen = []

    def pay(state, runtime: Runtime):
        seen.append(runtime.execution_info.task_id)

    agent = durable(chain(pay, ("again", pay)))
    await complete(lambda: agent.ainvoke({"log": []}), crash_rate=1.0)
    assert sorted(Counter(seen).values()) == [2, 2]
    builder = StateGraph(Log).add_node(pay).add_node("inner", chain(pay))
    builder.add_conditional_edges(START, lambda state: [Send(name, state) for name in ("pay", "inner") * 2])
    parallel = durable(builder.compile())

    async def twice():
        return [await parallel.ainvoke({"log": []}) for _ in range(2)]

    await complete(twice)
    assert len(set(seen)) == 2 + 8


@pytest.mark.parametrize("subgraphs", [False, True])
@pytest.mark.parametrize("mode", ["updates", "values", ["custom", "updates"], "messages"])
async def test_astream_yields_what_the_plain_graph_yields(mode, subgraphs):
    def speak(state):
        get_stream_writer()({"progress": len(state["messages"])})
        return {"messages": [AIMessage("hello", id=f"m{len(state['messages'])}")]}

    graph = chain(speak, ("inner", chain(speak, state=MessagesState)), state=MessagesState)

    async def collect(runnable):
        items = runnable.astream(
            {"messages": [HumanMessage("hi", id="h")]}, stream_mode=mode, subgraphs=subgraphs, version="v2"
        )
        return [
            (len(item["ns"]), item["data"][0] if mode == "messages" else item["data"]) async for item in items
        ]  # fmt: skip

    agent = durable(graph)
    expected = await collect(graph)
    assert expected
    assert (await complete(lambda: collect(agent))).result == expected


async def test_the_handler_can_use_its_context_between_items_and_stop_early(ran):
    agent = durable(chain(logging("a", ran), logging("b", ran), logging("c", ran)))

    async def body():
        async with aclosing(agent.astream({"log": []})) as updates:
            while "b" not in await anext(updates):
                await holdfast.adapters.current_context().sleep("1d")

    assert (await complete(body)).steps == ["a", "b"]


async def test_a_graph_with_a_checkpointer_continues_its_thread(ran):
    def ask(state):
        return {"log": [interrupt("go?")]}

    counter = chain(("count", lambda state: {"seen": state.get("seen", 0) + 1}), state=Seen, checkpointer=True)
    graph = chain(logging("a", ran), ask, ("sub", counter), checkpointer=InMemorySaver())
    thread = {"configurable": {"thread_id": "t"}}
    first = await run(graph, answers=[True], config=thread)
    second = await run(graph, answers=[False], config=thread)
    assert second.result == graph.get_state(thread).values == {"log": ["a", True, "a", False]}
    assert (first.steps[0], first.steps[-1], graph.get_state(thread).next) == ("load thread", "save thread", ())
    inner = graph.checkpointer.get({"configurable": {"thread_id": "t", "checkpoint_ns": "sub"}})
    assert inner["channel_values"]["seen"] == 2


class Seen(TypedDict):
    seen: int


class Cart(MessagesState):
    items: Annotated[list, operator.add]
    batches: Annotated[list, DeltaChannel(lambda log, writes: [*log, *(item for each in writes for item in each)])]
    tags: set


async def test_a_run_that_fails_saves_its_thread(ran):
    def refuse(state):
        raise TerminalError("refused")

    graph, thread = chain(logging("a", ran), refuse, checkpointer=InMemorySaver()), {"configurable": {"thread_id": "t"}}
    with pytest.raises(TerminalError, match="refused"):
        await run(graph, config=thread)
    assert (ran["a"], graph.get_state(thread).values) == (1, {"log": ["a"]})


async def test_a_conversation_keeps_the_state_of_its_answered_turns_until_it_is_cleared():
    def add(state: Cart):
        text = state["messages"][-1].text
        return {"items": [text], "batches": [1], "tags": {*state.get("tags", ()), text}}

    def answer(state: Cart):
        if "poison" in state["items"]:
            raise TerminalError("no")
        return {"messages": [AIMessage(f"{state['items']} {len(state['batches'])} {len(state['tags'])}")]}

    builder = StateGraph(Cart, input_schema=MessagesState, output_schema=MessagesState).add_sequence([add, answer])
    chat = Conversation("chat", durable(builder.add_edge(START, "add").compile()).turns(lambda ctx: {}), window=0)
    async with Engine([chat]) as engine:
        await engine.call(chat.say["ada"], "tea")
        with pytest.raises(TerminalError):
            await engine.call(chat.say["ada"], "poison")
        assert await engine.call(chat.say["ada"], "rice") == "['tea', 'rice'] 2 2"
        assert await engine.call(chat.say["bob"], "jam") == "['jam'] 1 1"
        await engine.call(chat.clear["ada"])
        assert await engine.call(chat.say["ada"], "egg") == "['egg'] 1 1"


async def test_a_conversation_refuses_a_subgraph_with_a_state_of_its_own(ran):
    inner = chain(logging("a", ran), checkpointer=True)
    chat = Conversation("chat", durable(chain(("inner", inner), state=MessagesState)))
    async with Engine([chat]) as engine:
        with pytest.raises(HandlerFailed, match="checkpointer=True"):
            await engine.call(chat.say["ada"], "tea")
    assert not ran


async def test_a_node_that_is_handler_code_runs_a_durable_graph_with_its_own_steps(ran):
    inner = durable(chain(logging("a", ran), logging("b", ran)), model_timeout=60)

    async def delegate(state):
        return await inner.ainvoke({"log": [interrupt("go?")]})

    with pytest.raises(TerminalError, match="model_timeout would be ignored"):
        await run(chain(delegate), answers=[True])
    done = await run(chain(delegate), answers=[True], nodes={"delegate": {"durable": False}})
    assert (done.result, done.steps, ran) == ({"log": [True, "a", "b"]}, ["a", "b"], {"a": 1, "b": 1})


async def test_errors_that_each_replay_would_repeat_are_terminal(ran):
    builder = StateGraph(Log).add_node(logging("a", ran)).add_edge(START, "a").add_edge("a", "a")
    agent = durable(builder.compile())

    async def caught():
        try:
            await agent.ainvoke({"log": []}, {"recursion_limit": 3})
        except GraphRecursionError as error:
            return error.code

    assert (await complete(caught)).result == 422
    for node, message in [
        (lambda _: "text", "Expected dict"),
        (lambda _: {"messages": [RemoveMessage("unknown")]}, "unknown"),
    ]:
        with pytest.raises(TerminalError, match=message):
            await run(chain(("node", node), state=MessagesState), {"messages": []})


@pytest.mark.parametrize(("error", "executions"), [(ConnectionError("down"), 4), (ValueError("down"), 1)])
async def test_a_nodes_own_retry_policy_and_error_handler_apply(error, executions, ran):
    def call(state):
        ran["call"] += 1
        raise error

    def recover(state, error: NodeError):
        return {"log": [error.node, isinstance(error.error, ValueError), "down" in str(error.error)]}

    policy = {"retry_policy": RetryPolicy(max_attempts=4), "error_handler": recover}
    done = await run(chain(call, policy=policy), raises=[ValueError])
    assert (done.result, ran["call"]) == ({"log": ["call", executions == 1, True]}, executions)


async def test_a_nodes_timeout_and_options_apply_to_its_step(ran):
    async def hang(state):
        ran["hang"] += 1
        await asyncio.Event().wait()

    with pytest.raises(TerminalError, match="hang"):
        await run(
            chain(hang, policy={"timeout": 0.05}), nodes={"hang": {"retry": holdfast.RetryPolicy(max_attempts=2)}}
        )
    assert ran["hang"] == 2


async def test_an_error_handler_does_not_undo_a_cancellation(ran):
    def ask(state):
        interrupt("go?")

    def recover(state, error: NodeError):
        ran["recover"] += 1

    with pytest.raises(TerminalError) as raised:
        await run(chain(ask, logging("next", ran), policy={"error_handler": recover}), answers=[CANCEL])
    assert (raised.value.code, ran) == (409, {})


async def test_a_cancellation_ends_parallel_nodes():
    barrier, ended = asyncio.Barrier(3), asyncio.Queue()

    async def hang(city):
        try:
            await barrier.wait()
            await asyncio.Event().wait()
        finally:
            ended.put_nowait(city)

    builder = StateGraph(Log).add_node(hang).add_conditional_edges(START, lambda _: [Send("hang", c) for c in "ab"])
    agent = durable(builder.compile())
    async with started(lambda: agent.ainvoke({"log": []})) as (engine, handle, _):
        await barrier.wait()
        await engine.cancel(handle.id)
        with pytest.raises(TerminalError) as raised:
            await handle.result()
        assert (raised.value.code, {await ended.get(), await ended.get()}) == (409, {"a", "b"})


@pytest.mark.parametrize("is_async", [False, True])
async def test_each_task_of_an_entrypoint_is_a_step(is_async, ran):
    barrier = asyncio.Barrier(2)

    @task
    async def research(topic):
        await barrier.wait()
        ran[topic] += 1
        return [topic]

    @task
    def review(draft):
        return interrupt(draft)

    def plain(topics, *, previous=None):
        first, second = (future.result() for future in [research(each) for each in topics])
        first.extend(second)
        topics.clear()
        get_stream_writer()("researched")
        get_store().put(("drafts",), "latest", {"draft": first})
        verdict = [review(first).result(), interrupt("publish?"), get_store().get(("drafts",), "latest").value]
        return entrypoint.final(value=[*verdict, previous], save="saved")

    async def asynchronous(topics, *, previous=None):
        first, second = await asyncio.gather(*map(research, topics))
        first.extend(second)
        topics.clear()
        get_stream_writer()("researched")
        await get_store().aput(("drafts",), "latest", {"draft": first})
        verdict = [await review(first), interrupt("publish?"), (await get_store().aget(("drafts",), "latest")).value]
        return entrypoint.final(value=[*verdict, previous], save="saved")

    body = asynchronous if is_async else plain
    agent = durable(entrypoint(checkpointer=InMemorySaver(), store=InMemoryStore())(body))

    async def stream():
        items = agent.astream(["a", "b"], {"configurable": {"thread_id": "t"}}, stream_mode=["custom", "updates"])
        return [item async for _, item in items]

    for previous in (None, "saved"):
        done = await complete(stream, [True, False])
        assert done.result[2:] == [
            "researched", {"review": True}, {body.__name__: [True, False, {"draft": ["a", "b"]}, previous]},
        ]  # fmt: skip
        assert done.steps[1:-1] == ["research", "research", "store", "review", "review", "store"]
        assert done.questions == [("review", ["a", "b"]), (body.__name__, "publish?")]
    assert ran == {"a": 2, "b": 2}


async def test_a_replay_notices_that_the_calls_of_a_task_have_changed_places():
    amounts = [5, 500]

    @task
    def pay(cents):
        return cents

    @entrypoint()
    async def flow(_):
        return [[await pay(cents) for cents in amounts], interrupt("done?")]

    with pytest.raises(HandlerFailed, match="does not match the journal"):
        await run(flow, True, answers=lambda _: amounts.reverse() or True)


@pytest.mark.parametrize("clause", ["finally", "except"])
async def test_a_plain_entrypoint_does_not_clean_up_when_it_only_waits(clause):
    done = []

    @task
    def do(what):
        done.append(what)

    @entrypoint()
    def order(_):
        is_shipped = False
        try:
            do("ship").result()
            is_shipped = True
        except BaseException:
            if clause == "except":
                with suppress(BaseException):
                    do("refund")
                return "refunded"
            raise
        finally:
            if not is_shipped and clause == "finally":
                do("refund")
        return "shipped"

    assert ((await run(order, True)).result, done) == ("shipped", ["ship"])


async def test_a_refused_node_whose_threshold_has_changed_is_stopped(ran):
    def paying(cents_max):
        def pay(state):
            if cents_max > 500 or interrupt(500):
                ran["pay"] += 1

        return durable(chain(pay))

    agents = [paying(100)]
    with pytest.raises(TerminalError, match="no longer asks"):
        await complete(lambda: agents[-1].ainvoke({"log": []}), lambda _: agents.append(paying(999)) or False)
    assert not ran


async def test_an_entrypoint_catches_a_declared_exception_of_a_task():
    @task
    def divide(number):
        return 1 / number

    @entrypoint()
    def flow(number):
        try:
            return divide(number).result()
        except ZeroDivisionError:
            return "undefined"

    assert (await run(flow, 0, raises=[ZeroDivisionError])).result == "undefined"


async def test_an_entrypoint_may_not_call_a_model_or_a_graph_directly(ran):
    model, graph = GenericFakeChatModel(messages=iter(["paid"])), chain(logging("a", ran))

    def asks(question):
        return model.invoke(question)

    async def calls(question):
        return await graph.ainvoke({"log": []})

    for body in (asks, calls):
        with pytest.raises(HandlerFailed, match="decorated with @task"):
            await run(entrypoint()(body), "why?")
    assert (next(model.messages), ran) == ("paid", {})


async def test_a_model_that_a_plain_node_calls_streams_unless_it_is_tagged():
    def answer(state, config: RunnableConfig):
        GenericFakeChatModel(messages=iter(["hidden"])).invoke("?", {"tags": ["nostream"]})
        return {"log": [GenericFakeChatModel(messages=iter(["one two"])).invoke("?").text]}

    done = await run(chain(answer))
    assert [item.text for item in done.items] == ["one", " ", "two"]
    assert (await run(chain(answer), stream=False)).items == []


async def test_a_nested_graph_does_not_repeat_its_nodes_after_a_crash(ran):
    reached = asyncio.Event()

    async def slow(state):
        if not reached.is_set():
            reached.set()
            await asyncio.Event().wait()

    inner = chain(logging("a", ran), slow)

    async def outer(state):
        return await inner.ainvoke(state)

    agent = durable(chain(outer))
    async with started(lambda: agent.ainvoke({"log": []})) as (engine, handle, results):
        await reached.wait()
        await engine.crash()
        await handle.result()
    assert (results[-1], ran) == ({"log": ["a"]}, {"a": 1})


async def test_a_replay_and_a_suspension_log_nothing(ran, caplog):
    def ask(state):
        return {"log": [interrupt("go?")]}

    builder = StateGraph(Log).add_node("inner", chain(logging("a", ran), ask)).add_node(ask)
    await run(builder.add_edge(START, "inner").add_edge(START, "ask").compile(), answers=[True, True])
    assert [record.getMessage() for record in caplog.records if record.levelname in ("WARNING", "ERROR")] == []


def noop(state):
    return None


@pytest.mark.parametrize(
    ("graph", "options", "message"),
    [
        (lambda: StateGraph(Log), {}, "call its compile"),
        (lambda: chain(noop, interrupt_before=["noop"]), {}, "interrupt_before"),
        (lambda: chain(("sub", chain(noop, interrupt_after=["noop"]))), {}, "interrupt_before"),
        (lambda: chain(noop, policy={"cache_policy": CachePolicy()}, cache=InMemoryCache()), {}, "has a cache"),
        (lambda: chain(("a", asyncio.sleep), policy={"timeout": TimeoutPolicy(idle_timeout=1)}), {}, "idle_timeout"),
        (lambda: chain(noop, policy={"retry_policy": [RetryPolicy(), RetryPolicy(1)]}), {}, "combine"),
        (lambda: chain(noop), {"nodes": {"nop": {}}}, "'nop'"),
        (lambda: chain(noop), {"nodes": {"noop": {"retries": 3}}}, "no option 'retries'"),
        (lambda: chain(noop), {"tools": {"book": {}}}, "'book'"),
        (lambda: chain(noop), {"raises": ValueError}, "list of exception classes"),
    ],
)
def test_unsupported_graphs_and_invalid_options_are_refused(graph, options, message):
    with pytest.raises(DefinitionError, match=message):
        durable(graph(), **options)


@pytest.mark.parametrize(
    ("value", "arguments", "message"),
    [
        (Command(resume=True), {}, "resolve the pending approval"),
        ({}, {"stream_mode": "debug"}, "no stream mode 'debug'"),
        ({}, {"durability": "sync"}, "no durability"),
        ({}, {"interrupt_after": ["noop"]}, "interrupt_after"),
        ({}, {}, "needs a thread"),
    ],
)
async def test_unsupported_arguments_are_refused(value, arguments, message):
    agent = durable(chain(noop, checkpointer=InMemorySaver()))
    with pytest.raises(HandlerFailed, match=message):
        await complete(lambda: agent.ainvoke(value, **arguments))


async def test_a_plain_entrypoint_that_a_node_calls_records_its_tasks_as_progress(ran, caplog):
    @task
    def charge():
        ran["charge"] += 1
        return "charged"

    @entrypoint()
    def pay(_):
        return charge().result()

    def node(state):
        paid = pay.invoke(True)
        ran["node"] += 1
        return {"log": [paid, interrupt("Send it?")]}

    agent = durable(chain(node))
    done = await complete(lambda: agent.ainvoke({"log": []}), [True])
    assert (done.result, ran) == ({"log": ["charged", True]}, {"charge": 1, "node": 2})
    assert not [record.getMessage() for record in caplog.records if record.levelname == "ERROR"]
