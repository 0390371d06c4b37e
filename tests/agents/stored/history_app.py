"""A graph that forgets all but its last message, with a thread and in a conversation."""

from contextlib import suppress

from langchain_core.messages import AIMessage, HumanMessage, RemoveMessage
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import interrupt

from holdfast import Context, Service, TerminalError
from holdfast.agents import Conversation
from holdfast.agents.langgraph import durable


def forget(state):
    return {"messages": [RemoveMessage(each.id) for each in state["messages"][:-1]]}


def count(state):
    return {"count": len(state["messages"])}


def answer(state):
    if state["messages"][-1].text == "fail":
        raise TerminalError("no")
    if state["messages"][-1].text == "ask":
        interrupt("go?")
    return {"messages": [AIMessage(str(state["count"]))]}


class State(MessagesState):
    count: int


builder = StateGraph(State).add_sequence([count, forget, answer]).add_edge(START, "count")
agent = durable(builder.compile(checkpointer=InMemorySaver()))
service = Service("history")


@service.handler
async def run(ctx: Context) -> str:
    thread = {"configurable": {"thread_id": ctx.id}}
    with suppress(TerminalError):
        await agent.ainvoke({"messages": [HumanMessage("fail")]}, thread)
    return str((await agent.ainvoke({"messages": [HumanMessage("ask")]}, thread))["messages"][-1].text)


SERVICES = [service, Conversation("chat", agent)]
