"""A blob in a graph's state keeps its type, which the checkpointer does not store."""

from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import START, StateGraph
from typing_extensions import TypedDict

from holdfast import Blob, Context, Service
from holdfast.agents.langgraph import durable
from holdfast.testing import Engine


class State(TypedDict):
    numbers: Blob[list[int]]
    total: int


def add(state: State):
    return {"total": sum(state["numbers"].read())} if "numbers" in state else {"numbers": Blob.put([1, 2], "numbers")}


async def test_a_later_turn_reads_a_blob_by_the_states_annotation():
    chat, graph = (
        Service("chat"),
        durable(StateGraph(State).add_node(add).add_edge(START, "add").compile(InMemorySaver())),
    )

    @chat.handler
    async def turn(ctx: Context) -> int | None:
        return (await graph.ainvoke({}, {"configurable": {"thread_id": "1"}})).get("total")

    async with Engine([chat]) as engine:
        assert [await engine.call(turn), await engine.call(turn)] == [None, 3]
