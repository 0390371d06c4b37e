"""The benchmarks' main app: short handlers that measure the engine's overhead, and realistic programs.

`restate_javascript.cjs` has the same handlers in Restate's JavaScript SDK.
"""

from __future__ import annotations

import asyncio
import os
import random
import socket
from functools import cache
from typing import Any

from holdfast import (
    Context,
    ObjectContext,
    RetryPolicy,
    Service,
    VirtualObject,
    Workflow,
    WorkflowContext,
    serve,
)

Json = dict[str, Any]
STAGES = ("validate", "charge", "ship", "notify")
SOON = RetryPolicy(initial_interval=0.05)
AT_ONCE = RetryPolicy(initial_interval=0.01)
TEXT = os.urandom(2_100).hex()

bench = Service("bench")
counter = VirtualObject("counter")
vault = VirtualObject("vault")
inventory = VirtualObject("inventory")
checkout = Workflow("checkout")
approval = Workflow("approval")
agentflow = Workflow("agentflow")
relay = Workflow("relay")
failed_stages: set[tuple[str, str]] = set()
failed_rows: set[tuple[str, int]] = set()


@bench.handler
async def greet(ctx: Context, name: str) -> str:
    return f"Hello {name}"


@bench.handler
async def steps3(ctx: Context, name: str) -> str:
    for _ in range(3):
        name = await ctx.run(step, name)
    return name


@bench.handler
async def call(ctx: Context, name: str) -> str:
    return await ctx.call(greet, name)


@counter.handler
async def add(ctx: ObjectContext, n: int) -> int:
    value = await ctx.get("value", int, 0) + n
    ctx.set("value", value)
    return value


@vault.handler
async def fill(ctx: ObjectContext, count: int) -> int:
    """Store state that no workload reads, for ``--stored-keys``."""
    for number in range(count):
        ctx.set(f"entry-{number:06d}", f"value {number} of {ctx.key}")
    return count


async def step(name: str) -> str:
    return name


# -------------------------------------------------------------------- realistic programs


@checkout.main(name="run")
async def check_out(ctx: WorkflowContext, order: Json) -> Json:
    for name in STAGES:
        ctx.set("status", name)
        order = await ctx.step(name=name, retry=SOON)(stage, name, order)
        if name == "validate":
            await ctx.call(reserve[order["sku"]], 1)
    ctx.set("status", "done")
    return order


async def stage(name: str, order: Json) -> Json:
    """Wait for 5 to 20 ms. One stage in fifty fails, once."""
    await asyncio.sleep(random.uniform(0.005, 0.02))
    if random.random() < 0.02 and (order["id"], name) not in failed_stages:
        failed_stages.add((order["id"], name))
        raise ConnectionError(f"{name} is not available")
    return {**order, name: True}


@inventory.handler
async def reserve(ctx: ObjectContext, count: int) -> bool:
    ctx.set("reserved", await ctx.get("reserved", int, 0) + count)
    return True


@bench.handler
async def job(ctx: Context, task: Json) -> int:
    return await ctx.run(work, task)


async def work(task: Json) -> int:
    return len(task["text"])


async def agent(ctx: Context, task: Json) -> int:
    messages = [task]
    for turn in range(20):
        messages.append(await ctx.run(think, turn))
    return sum(len(message["text"]) for message in messages)


bench.handler(agent)
agentflow.main(name="run")(agent)


async def think(turn: int) -> Json:
    await asyncio.sleep(0.01)
    return {"turn": turn, "text": TEXT[turn : turn + 4_000]}


@bench.handler
async def fanout(ctx: Context, count: int) -> int:
    return sum(await asyncio.gather(*[ctx.call(child, number) for number in range(count)]))


@bench.handler
async def child(ctx: Context, number: int) -> int:
    return await ctx.run(square, number)


async def square(number: int) -> int:
    await asyncio.sleep(0.005)
    return number * number


@approval.main(name="run")
async def approve(ctx: WorkflowContext, request: Json) -> bool:
    answer = ctx.awakeable(bool)
    await ctx.run(ask, answer.id)
    approved = await answer
    await ctx.sleep(0.2)
    return approved


async def ask(awakeable: str) -> None:
    desk().sendall(f"{awakeable}\n".encode())


@cache
def desk() -> socket.socket:
    """Connect to the benchmark's `Desk`, which resolves awakeables."""
    connection = socket.create_connection(("127.0.0.1", int(os.environ["DESK_PORT"])))
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return connection


@bench.handler
async def large(ctx: Context, document: Json) -> Json:
    return document


@relay.main(name="run")
async def pass_on(ctx: WorkflowContext, text: str) -> str:
    return await ctx.call(echo, text)


@bench.handler
async def echo(ctx: Context, text: str) -> str:
    return text


@bench.handler
async def push_rows(ctx: Context, count: int) -> int:
    """The loop of `retries.py`, which the peers' apps don't have."""
    pushed = 0
    for number in range(count):
        pushed += await ctx.step(retry=AT_ONCE)(push, {"run": ctx.id, "number": number, "count": 1})
    return pushed


async def push(row: Json) -> int:
    """Every twentieth row fails, once."""
    if row["number"] % 20 == 19 and (row["run"], row["number"]) not in failed_rows:
        failed_rows.add((row["run"], row["number"]))
        raise ConnectionError("too many requests")
    return int(row["count"])


SERVICES = (bench, counter, vault, inventory, checkout, approval, agentflow, relay)

if __name__ == "__main__":
    serve(SERVICES)
