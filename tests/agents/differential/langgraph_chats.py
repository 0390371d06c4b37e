"""One chat for each subject of the guides of LangGraph and LangChain."""

import asyncio
import json
import operator
from contextlib import aclosing
from dataclasses import replace
from typing import Annotated

from langchain.agents import create_agent
from langchain.agents.middleware import (
    AgentMiddleware,
    HumanInTheLoopMiddleware,
    SummarizationMiddleware,
    ToolCallLimitMiddleware,
    before_model,
    wrap_model_call,
    wrap_tool_call,
)
from langchain.agents.structured_output import ToolStrategy
from langchain.tools import ToolRuntime, tool
from langchain_core.messages import BaseMessage, HumanMessage, RemoveMessage, SystemMessage, ToolMessage, trim_messages
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.checkpoint.sqlite import SqliteSaver
from langgraph.checkpoint.sqlite.aio import AsyncSqliteSaver
from langgraph.config import get_stream_writer
from langgraph.func import entrypoint, task
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.graph.message import REMOVE_ALL_MESSAGES
from langgraph.prebuilt import ToolNode, tools_condition
from langgraph.store.memory import InMemoryStore
from langgraph.types import Command, Send
from pydantic import BaseModel

from holdfast.agents import Conversation
from tests.agents.differential.chats import End, Program, calling, chat
from tests.agents.differential.differences import STREAMING, Difference
from tests.agents.differential.guides import CLOSED_TURNS, Race
from tests.agents.providers.formats import Message

THREAD = {"configurable": {"thread_id": "one"}}
REFUND = ("refund", {"order": "PROMPT"})
IN_TOOL = (End.TOOL_FAILS, End.SUCCESS, End.CANCELLED_IN_TOOL, End.SUCCESS)
IN_MODEL = (End.MODEL_FAILS, End.SUCCESS, End.CANCELLED_IN_MODEL, End.SUCCESS)


def remove_closing_results(turn):
    """Remove the results that a message of the user follows."""
    for messages in (turn.history["values"]["messages"], *(request["messages"] for request in turn.requests)):
        for at in reversed(range(len(messages) - 1)):
            role, following = (each.get("role") or each["type"] for each in messages[at : at + 2])
            if role == "tool" and following in ("user", "human"):
                del messages[at]


def remove_raw_metadata(turn):
    for metadata in turn.history["metadata"]:
        for key in ("token_usage", "system_fingerprint", "id", "logprobs", "refusal"):
            metadata.pop(key, None)


def remove_second_request(turn):
    """Remove a failed turn's request that repeats the one before it without ``stream_options``."""
    match turn.requests:
        case [{"stream_options": _, **first}, second] if turn.result is None and first == second:
            turn.requests.pop()


SECOND_REQUEST = Difference("A refused first request is sent twice", remove_second_request)
CLOSED_CALLS = Difference("Open tool calls get a result", remove_closing_results)
FEW_CHECKPOINTS = Difference("A run adds few checkpoints", lambda turn: turn.history.pop("checkpoints"))
UNSAVED_WAIT = Difference("A waiting run is only partly in its thread", lambda turn: turn.history.pop("while waiting"))
RAW_METADATA = Difference("Answers have the metadata of a stream", remove_raw_metadata)


def plain(value):
    """Return JSON values. The chat `persistence` compares the metadata that this leaves out."""

    def fields(each):
        left_out = {"id", "response_metadata", "additional_kwargs"} if isinstance(each, BaseMessage) else None
        return each.model_dump(exclude=left_out)

    return json.loads(json.dumps(value, default=fields))


def question(prompt):
    return {"messages": [{"role": "user", "content": prompt}]}


async def state_of(graph):
    state = await asyncio.to_thread(graph.get_state, THREAD)
    return plain({"values": state.values, "next": state.next})


def on_thread(stage, graph, given=question, **options):
    agent = stage.durable(graph, **options)

    async def say(prompt):
        return plain(await agent.ainvoke(given(prompt), THREAD))

    return Program(say, lambda: state_of(graph))


def answering(program):
    async def say(prompt):
        return (await program.say(prompt))["messages"][-1]["content"]

    return replace(program, say=say)


def in_conversation(stage, graph):
    """A conversation takes the place of the thread. Its history shows in the requests."""
    say = Conversation("chat", stage.durable(graph)) if stage.is_durable else answering(on_thread(stage, graph)).say
    return Program(say, lambda: asyncio.sleep(0))


def continuing(given):
    """Let every second turn continue the one before it."""
    return lambda prompt: given(prompt) if int(prompt[-1]) % 2 else None


def shop(stage):
    @tool
    def refund(order: str) -> str:
        """Refund an order."""
        return stage.effect(f"refund {order}")

    @tool
    async def mail() -> str:
        """Tell the customer."""
        await stage.interruption()
        return stage.effect("mail")

    return [refund, mail]


def clerk(stage, **options):
    return create_agent(stage.model(), shop(stage), **{"checkpointer": InMemorySaver()} | options)


def tool_loop(stage):
    tools = shop(stage)
    model = stage.model().bind_tools(tools)

    async def ask(state):
        get_stream_writer()(len(state["messages"]))
        return {"messages": [await model.ainvoke(state["messages"])]}

    builder = StateGraph(MessagesState).add_node(ask).add_node("tools", ToolNode(tools))
    return builder.add_edge(START, "ask").add_conditional_edges("ask", tools_condition).add_edge("tools", "ask")


@chat(calling([REFUND]), differences=(STREAMING, FEW_CHECKPOINTS, RAW_METADATA))
async def persistence(stage):
    async def history():
        states = [each async for each in graph.aget_state_history(THREAD)]
        metadata = [each.response_metadata | each.additional_kwargs for each in states[0].values["messages"]]
        for each in metadata:
            each.update({"id": "random"} if "id" in each else {})
        return await state_of(graph) | {"checkpoints": len(states), "metadata": metadata}

    async with AsyncSqliteSaver.from_conn_string(str(stage.folder / "threads.db")) as saver:
        graph = clerk(stage, checkpointer=saver)
        yield replace(on_thread(stage, graph), history=history)


@chat(calling([REFUND], [("mail", {})]), ends=IN_TOOL, differences=(STREAMING, CLOSED_CALLS))
async def tools(stage):
    yield answering(on_thread(stage, tool_loop(stage).compile(checkpointer=InMemorySaver())))


@chat(calling([REFUND], [("mail", {})]), api="responses", ends=IN_TOOL)
async def fault_tolerance(stage):
    yield on_thread(stage, clerk(stage), continuing(question))


@before_model
def forget(state, runtime):
    kept = trim_messages(state["messages"], token_counter=len, max_tokens=11, start_on="human")
    old = [each.model_copy(update={"content": f"({each.text})"}) if each.type == "tool" else each for each in kept[:-1]]
    return {"messages": [RemoveMessage(REMOVE_ALL_MESSAGES), *old, kept[-1]]}


@chat(calling([REFUND]), api="anthropic")
async def trimming(stage):
    yield on_thread(stage, clerk(stage, middleware=[forget]))


@chat(calling([REFUND]), ends=(End.SUCCESS,) * 4)
async def trimming_in_a_conversation(stage):
    yield in_conversation(stage, clerk(stage, middleware=[forget]))


@chat(calling([REFUND]), differences=(STREAMING, CLOSED_TURNS))
async def call_limit_in_a_conversation(stage):
    """The last turn is over the limit only if both the failed and the stopped turn count."""
    limit = ToolCallLimitMiddleware(tool_name="refund", thread_limit=3)
    yield in_conversation(stage, clerk(stage, middleware=[limit]))


def summarising(request):
    return calling([REFUND])(request) if request.prompt.startswith("turn") else Message("Orders were refunded.")


def summariser(stage):
    return SummarizationMiddleware(stage.model(), trigger=("messages", 9), keep=("messages", 3))


@chat(summarising)
async def summaries(stage):
    yield on_thread(stage, clerk(stage, middleware=[summariser(stage)]))


@chat(summarising, ends=(End.SUCCESS,) * 5)
async def summaries_in_a_conversation(stage):
    yield in_conversation(stage, clerk(stage, middleware=[summariser(stage)]))


@chat(calling([("remember", {"fact": "PROMPT"})]), api="gemini", differences=())
async def store(stage):
    @tool
    async def remember(fact: str, runtime: ToolRuntime) -> str:
        """Store a fact, and list all facts."""
        await runtime.store.aput(("facts",), fact, {"text": stage.effect(fact)})
        return ", ".join(sorted(item.key for item in await runtime.store.asearch(("facts",))))

    async def history():
        return [await state_of(graph), {item.key: item.value for item in graph.store.search(("facts",))}]

    graph = create_agent(stage.model(), [remember], checkpointer=InMemorySaver(), store=InMemoryStore())
    yield replace(on_thread(stage, graph), history=history)


@chat(calling([("pay", {"cents": 300})], [("pay", {"cents": 301})]), differences=(STREAMING, UNSAVED_WAIT))
async def interrupts(stage):
    @tool
    def pay(cents: int) -> str:
        """Pay an amount."""
        return stage.effect(f"pay {cents}")

    middleware = [HumanInTheLoopMiddleware({"pay": True})]
    graph = create_agent(stage.model(), [pay], middleware=middleware, checkpointer=InMemorySaver())
    waiting = []

    async def look(_=None):
        waiting.append((await state_of(graph))["next"])

    async def history():
        return await state_of(graph) | {"while waiting": waiting}

    agent = stage.durable(graph, on_approval=look)

    async def say(prompt):
        state = await agent.ainvoke(question(prompt), THREAD)
        for decision in () if stage.is_durable else ({"type": "approve"}, {"type": "reject", "message": "too much"}):
            await look()
            state = await agent.ainvoke(Command(resume={"decisions": [decision]}), THREAD)
        return plain(state)

    yield Program(say, history)


@chat(calling([REFUND]), ends=IN_MODEL)
async def subgraphs(stage):
    team = StateGraph(MessagesState).add_node("clerk", clerk(stage, checkpointer=None)).add_edge(START, "clerk")
    builder = StateGraph(MessagesState).add_node("team", team.compile()).add_node("audit", lambda _: None)
    graph = builder.add_edge(START, "team").add_edge(START, "audit").compile(checkpointer=InMemorySaver())
    yield on_thread(stage, graph, continuing(question))


@chat(calling([REFUND]))
async def subgraph_with_memory(stage):
    builder = StateGraph(MessagesState).add_node("clerk", clerk(stage, checkpointer=True))
    yield on_thread(stage, builder.add_edge(START, "clerk").compile(checkpointer=InMemorySaver()))


class Quotes(MessagesState):
    quotes: Annotated[list, operator.add]


@chat(calling(), ends=IN_MODEL, stops_at=lambda _: True, differences=(SECOND_REQUEST, STREAMING))
async def map_reduce(stage):
    model = stage.model()

    def spread(state):
        return [Send("quote", f"{name} for {state['messages'][-1].text}") for name in ("Ada", "Bob", "Cy")]

    def quote(order):
        return {"quotes": [stage.effect(order)]}

    async def choose(state):
        return {"messages": [await model.ainvoke(", ".join(state["quotes"]))]}

    builder = StateGraph(Quotes).add_sequence([quote, choose]).add_conditional_edges(START, spread)
    yield on_thread(stage, builder.compile(checkpointer=InMemorySaver()), continuing(question))


@chat(calling(), api="responses", ends=IN_MODEL, stops_at=lambda _: True)
async def functional_api(stage):
    model = stage.model()

    @task
    async def refund(order):
        return stage.effect(f"refund {order}")

    @task
    async def answer(messages):
        return await model.ainvoke(messages)

    @entrypoint(checkpointer=InMemorySaver())
    async def support(order, *, previous=None):
        messages = [*(previous or ()), HumanMessage(await refund(order))]
        reply = await answer(messages)
        return entrypoint.final(value=reply.content, save=[*messages, reply])

    yield on_thread(stage, support, continuing(str))


@chat(calling([REFUND]), ends=(End.SUCCESS, End.MODEL_FAILS, End.SUCCESS))
async def plain_middleware(stage):
    """Without the adapter, these hooks and this checkpointer need ``invoke``, which can't be cancelled."""

    @wrap_model_call
    def instruct(request, handler):
        return handler(request.override(system_message=SystemMessage(f"{len(request.messages)} messages")))

    @wrap_tool_call
    def shout(request, handler):
        result = handler(request)
        return result.model_copy(update={"content": result.text.upper()})

    class Audit(AgentMiddleware):
        def wrap_model_call(self, request, handler):
            stage.effect(request.system_message.text)
            return handler(request)

        def wrap_tool_call(self, request, handler):
            stage.effect(request.tool_call["name"])
            return handler(request)

    async def say(prompt):
        return plain(await asyncio.to_thread(graph.invoke, question(prompt), THREAD))

    with SqliteSaver.from_conn_string(str(stage.folder / "threads.db")) as saver:
        graph = clerk(stage, middleware=[instruct, shout, Audit()], checkpointer=saver)
        program = on_thread(stage, graph)
        yield program if stage.is_durable else replace(program, say=say)


@chat(calling([REFUND]), ends=(End.SUCCESS, End.MODEL_FAILS, End.SUCCESS))
async def plain_middleware_in_an_inner_agent(stage):
    def audit(request, handler):
        stage.effect(type(request).__name__)
        return handler(request)

    inner = clerk(stage, middleware=[wrap_model_call(audit), wrap_tool_call(audit, name="tools")])

    async def delegate(state):
        return await (inner.ainvoke(state) if stage.is_durable else asyncio.to_thread(inner.invoke, state))

    graph = StateGraph(MessagesState).add_node(delegate).add_edge(START, "delegate")
    yield on_thread(stage, graph.compile(checkpointer=InMemorySaver()))


class Receipt(BaseModel):
    order: str


@chat(calling([REFUND], [("Receipt", {"order": "PROMPT"})]), api="responses")
async def structured_output(stage):
    yield on_thread(stage, clerk(stage, response_format=ToolStrategy(Receipt)))


@chat(calling([REFUND]), api="anthropic")
async def streaming(stage):
    graph = tool_loop(stage).compile(checkpointer=InMemorySaver())
    agent = stage.durable(graph)

    async def say(prompt):
        seen = []
        async with aclosing(
            agent.astream(question(prompt), THREAD, stream_mode=["values", "updates", "custom"])
        ) as items:
            async for mode, item in items:
                seen.append(plain(item))
                if prompt == "turn 1" and mode == "values" and len(item["messages"]) == 4:
                    break
        return seen

    yield Program(say, lambda: state_of(graph))


@chat(calling([("transfer", {})], [REFUND]), stops_at=lambda request: request.step >= 2)
async def handoffs(stage):
    @tool
    def transfer(runtime: ToolRuntime) -> Command:
        """Hand over to billing."""
        done = ToolMessage(stage.effect("transferred"), tool_call_id=runtime.tool_call_id)
        return Command(goto="billing", update={"messages": [runtime.state["messages"][-1], done]}, graph=Command.PARENT)

    builder = StateGraph(MessagesState).add_node("triage", create_agent(stage.model(), [transfer]))
    builder.add_node("billing", clerk(stage, checkpointer=None)).add_edge(START, "triage")
    yield on_thread(stage, builder.compile(checkpointer=InMemorySaver()))


@chat(Race.SCRIPT, ends=(End.SUCCESS,))
async def caught_failure_beside_a_running_tool(stage):
    race = Race(stage)
    tools = [tool(each, description="Pay.") for each in (race.decline, race.credit)]
    yield race.catching(on_thread(stage, create_agent(stage.model(), tools, checkpointer=InMemorySaver())))
