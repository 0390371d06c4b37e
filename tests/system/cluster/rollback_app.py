"""The worker of `test_rollback`, which runs on this release's SDK and on the previous one.

Each effect appends a line to the file LEDGER. A change that stores something new adds a use of it to `order`.
"""

import asyncio
import os
import threading
from pathlib import Path

from holdfast import (
    Context,
    ObjectContext,
    Service,
    TerminalError,
    VirtualObject,
    Workflow,
    WorkflowContext,
    WorkflowSharedContext,
    saga,
    serve,
)

jobs = Service("jobs")
orders = Workflow("orders")
dock = VirtualObject("dock")


def act(effect: str, key: str) -> None:
    with Path(os.environ["LEDGER"]).open("a") as ledger:
        ledger.write(f"{effect} {key}\n")


def label(key: str):
    act("label", key)
    return {"key": key, "unrecordable": threading.Lock()}


@jobs.handler(limit=1)
async def queued(ctx: Context, key: str) -> None:
    await ctx.run(act, "queued", key)


@jobs.handler(rate="5/s")
async def rated(ctx: Context, key: str) -> None:
    await ctx.run(act, "rated", key)


@jobs.handler
async def reminder(ctx: Context, key: str) -> str:
    """Wait again after a cancellation, so that an operator can pause and reset a run that is cancelled."""
    try:
        await ctx.run(act, "waiting", key)
        await ctx.signal("go", str)
    except TerminalError:
        await ctx.signal("end", str)
        return "cancelled"
    return "reminded"


@jobs.handler
async def with_scratch(ctx: Context, key: str) -> str:
    """Only this release's SDK can run it."""
    ctx.use_scratch()
    await ctx.call(queued, key)
    return key


@orders.main
async def order(ctx: WorkflowContext) -> dict[str, bool]:
    """Sleep in the middle of a saga until a client decides, and return which of this release's features it had."""
    try:
        await ctx.run(label, ctx.key)
        features = {"placeholder": True}
    except TerminalError:
        features = {"placeholder": False}
    try:
        async with saga(ctx) as steps:
            steps.undo(act, "refund", ctx.key)
            await ctx.run(act, "charge", ctx.key)
            await ctx.call(queued, ctx.key)
            await ctx.call(rated, ctx.key)
            async with asyncio.timeout(86_400):
                ships = await ctx.promise("ships", bool)
            if not ships:
                raise TerminalError("declined", code=402)
            await ctx.sleep(0.3)
            await steps.commit(act, "ship", ctx.key)
    except TerminalError as error:
        if error.code != 402:
            raise
    return features


@orders.handler
async def decide(ctx: WorkflowSharedContext, ships: bool) -> None:
    await ctx.promise("ships", bool).resolve(ships)


@dock.handler
async def line_up(ctx: ObjectContext, key: str) -> int:
    """Hold the object until this order has ended, and return the call's position among all calls."""
    await ctx.attach(order[key])
    ctx.set("position", position := await ctx.get("position", int, 0) + 1)
    return position


if __name__ == "__main__":
    serve([jobs, orders, dock])
