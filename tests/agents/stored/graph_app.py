"""Graphs that ask halfway, and write their effects into the file ``graphs``."""

from collections import defaultdict
from pathlib import Path
from typing import Any

from langgraph.graph import MessagesState
from langgraph.types import interrupt
from pydantic import BaseModel

from holdfast import Context, Service
from holdfast.agents.langgraph import durable
from tests.agents.differential.graphs import SPLIT, WHOLE, calling, line, tools_of

WRAPPERS = {name: (SPLIT | WHOLE)[name] for name in ("config", "bind", "subclass", "function")}


class Ledger:
    def __init__(self, run):
        self.run = run

    def append(self, effect):
        with Path("graphs").open("a") as ledger:
            ledger.write(f"{self.run}: {effect}\n")


class Reviews(BaseModel):
    by_topic: Any = None
    scores: Any = None
    log: list[str] = []


def reviews(ledger):
    def group(state):
        ledger.append("group")
        state.log.append("changed in place")
        return {"by_topic": defaultdict(list, z=["fast"], a=[])}

    def review(state):
        return {"log": [*state.log, *state.by_topic, "booked" if interrupt("book?") else "released"]}

    def score(state):
        ledger.append(" ".join(state.log))
        return {"scores": defaultdict(lambda: 1)}  # A new run would refuse this factory.

    return line(Reviews, group, review, score).compile()


def clerk(wrap, ledger):
    first, second = wrap(tools_of(ledger)), wrap(tools_of(ledger, asks=True))
    nodes = [calling("mail"), ("first", first), ("again", calling("refund")), ("second", second)]
    return line(MessagesState, *nodes).compile()


GRAPHS = {name: clerk(wrap, Ledger(name)) for name, wrap in WRAPPERS.items()} | {"values": reviews(Ledger("values"))}
AGENTS = {name: durable(graph) for name, graph in GRAPHS.items()}
service = Service("graphs")


@service.handler
async def run(ctx: Context, name: str) -> None:
    await AGENTS[name].ainvoke({"log": []} if name == "values" else {"messages": []})


SERVICES = [service]
