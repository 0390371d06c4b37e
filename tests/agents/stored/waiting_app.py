"""A graph that refunds and then asks, with its threads in the SQLite file ``threads.db``."""

import sqlite3

from langchain_core.messages import AIMessage
from langgraph.checkpoint.sqlite import SqliteSaver
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode, tools_condition
from langgraph.types import interrupt

from holdfast import Context, Service
from holdfast.agents.langgraph import durable

service = Service("desk")


def refund() -> str:
    """Refund the order."""
    return "refunded"


def close() -> str:
    """Close the account."""
    return "closed" if interrupt("close?") else "refused"


def model(state):
    name = {"leave": "refund", "refunded": "close"}.get(state["messages"][-1].text)
    return {"messages": [AIMessage("", tool_calls=[{"name": name, "args": {}, "id": name}] if name else [])]}


@service.handler
async def say(ctx: Context, thread: str, text: str) -> list[str]:
    state = await agent.ainvoke({"messages": [text]}, {"configurable": {"thread_id": thread}})
    return [str(each.text) for each in state["messages"] if each.text]


graph = StateGraph(MessagesState).add_node(model).add_node("tools", ToolNode([refund, close]))
graph.add_edge(START, "model").add_conditional_edges("model", tools_condition).add_edge("tools", "model")
agent = durable(graph.compile(SqliteSaver(sqlite3.connect("threads.db", check_same_thread=False))))
SERVICES = [service]
