"""Serves a graph whose inner graph buys pages, for the tests that kill or upgrade its processes halfway."""

import asyncio
import operator
import os
import random
from pathlib import Path
from typing import Annotated, TypedDict

from langgraph.graph import START, StateGraph
from langgraph.types import interrupt

from holdfast import Context, Service, last_progress, record_progress, serve
from holdfast.agents.langgraph import durable

DIRECTORY = Path(os.environ["RESEARCH_DIRECTORY"])
MIB = 1024 * 1024


class Research(TypedDict):
    name: str
    plan: list[int | str]
    """For each node: the size of a page, "ask", "fail" once, "flush", or the name of a file to wait for."""
    pages: Annotated[list[str], operator.add]


def page_of(number, action):
    if not isinstance(action, int):
        return ""
    drawn = random.Random(number).randbytes(action // 2).hex()
    return drawn if action >= MIB else (drawn[:100] * action)[:action]  # Checked-in recordings hold the smaller ones.


async def work(state):
    action = state["plan"][number := len(state["pages"])]
    reached = DIRECTORY / f"{state['name']} reached {number}"
    is_first = not reached.exists()
    reached.touch()
    if isinstance(action, int):
        with (DIRECTORY / state["name"]).open("a") as ledger:
            ledger.write(f"{number}\n")
    elif action == "ask":
        interrupt("more?")
    elif action == "flush":  # Release 0.5 does not wait for its checkpoints by itself.
        await asyncio.sleep(0)
        await record_progress(last_progress(bytes))
    elif action != "fail":
        while not (DIRECTORY / action).exists():  # noqa: ASYNC110 - another process creates it
            await asyncio.sleep(0.05)
    elif is_first:
        raise ConnectionError
    return {"pages": [page_of(number, action)]}


async def route(state):
    return "work" if len(state["pages"]) < len(state["plan"]) else []


async def delegate(state):
    found = await researcher.ainvoke(state, durability="sync" if "flush" in state["plan"] else None)
    is_intact = found["pages"] == [page_of(*each) for each in enumerate(state["plan"])]
    return {"pages": ["intact" if is_intact else "damaged"]}


researcher = StateGraph(Research).add_node(work).add_edge(START, "work").add_conditional_edges("work", route).compile()
lead = durable(StateGraph(Research).add_node(delegate).add_edge(START, "delegate").compile())
service = Service("research")


@service.handler
async def run(ctx: Context, order: dict) -> list[str]:
    return (await lead.ainvoke(order | {"pages": []}))["pages"]


SERVICES = [service]

if __name__ == "__main__":
    serve(SERVICES)
