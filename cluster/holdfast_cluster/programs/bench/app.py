"""The built-in worker's program. Its handlers touch nothing outside the cluster."""

from __future__ import annotations

import asyncio
import logging
import os
import random
import signal
import sys
import threading
from typing import Any

from holdfast import Context, ObjectContext, Service, VirtualObject, Workflow, WorkflowContext, serve

Json = dict[str, Any]
STAGES = ("validate", "charge", "ship", "notify")
SHUTDOWN_SECONDS = 2

bench = Service("bench")
counter = VirtualObject("counter")
inventory = VirtualObject("inventory")
checkout = Workflow("checkout")


@bench.handler
async def greet(ctx: Context, name: str) -> str:
    return f"Hello {name}"


@bench.handler
async def job(ctx: Context, task: Json) -> int:
    return await ctx.run(work, task)


async def work(task: Json) -> int:
    return len(task)


@counter.handler
async def add(ctx: ObjectContext, amount: int) -> int:
    value = await ctx.get("value", int, 0) + amount
    ctx.set("value", value)
    return value


@checkout.main
async def run(ctx: WorkflowContext, order: Json) -> Json:
    for name in STAGES:
        ctx.set("status", name)
        order = await ctx.step(name=name)(stage, name, order)
        if name == "validate":
            await ctx.call(reserve[order["sku"]], 1)
    ctx.set("status", "done")
    return order


async def stage(name: str, order: Json) -> Json:
    """Wait for as long as a request to a nearby service takes."""
    await asyncio.sleep(random.uniform(0.005, 0.02))
    return {**order, name: True}


@inventory.handler
async def reserve(ctx: ObjectContext, count: int) -> bool:
    ctx.set("reserved", await ctx.get("reserved", int, 0) + count)
    return True


def _stop_with_parent() -> None:
    """Stop when stdin closes, which also happens if ``holdfast bench`` is killed."""
    os.read(0, 1)
    if sys.platform == "win32":
        signal.raise_signal(signal.SIGTERM)  # There `os.kill` runs no handler.
    else:
        os.kill(os.getpid(), signal.SIGTERM)


if __name__ == "__main__":
    threading.Thread(target=_stop_with_parent, daemon=True).start()
    serve([bench, counter, inventory, checkout], shutdown_deadline=SHUTDOWN_SECONDS, log_level=logging.WARNING)
