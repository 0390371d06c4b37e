"""The app of the upgrade test. It uses only what the previous release's SDK has.

The names of its services start with the environment variable APP, so that two copies can be registered side by side.
Each effect that must happen once increments a key of `tally`.
"""

from __future__ import annotations

import asyncio
import os
from uuid import uuid4

from holdfast import (
    Context,
    ObjectContext,
    Service,
    VirtualObject,
    Workflow,
    WorkflowContext,
    WorkflowSharedContext,
    serve,
)

APP = os.environ.get("APP", "")
short = Service(f"{APP}short")
tally = VirtualObject(f"{APP}tally")
order = Workflow(f"{APP}order")
gate = VirtualObject(f"{APP}gate")


@tally.handler
async def add(ctx: ObjectContext, n: int) -> int:
    value = await ctx.get("value", int, 0) + n
    ctx.set("value", value)
    return value


@short.handler
async def greet(ctx: Context, name: str) -> str:
    return f"Hello {name}"


@short.handler
async def steps(ctx: Context, name: str) -> str:
    for _ in range(3):
        name = await ctx.run(echo, name)
    return f"Hello {name}"


@short.handler
async def relay(ctx: Context, name: str) -> str:
    return await ctx.call(greet, name)


@short.handler(limit=1)
async def limited(ctx: Context, name: str) -> int:
    await ctx.run(asyncio.sleep, 0.03)
    return await ctx.call(add[name], 1)


@short.handler
async def tick(ctx: Context) -> None:
    ctx.send(add[f"due {ctx.headers['holdfast-due']}"], 1)


short.schedule(tick, every="1 s", missed="all", overlap="queue")


@order.main
async def run(ctx: WorkflowContext) -> list[str | int]:
    """Return the random result of a step, which a client saw earlier, the client's answer, and the order's count."""
    receipt = await ctx.run(new_receipt)
    count = await ctx.call(add[ctx.key], 1)
    approval = ctx.awakeable(str)
    await ctx.promise("question", list[str]).resolve([receipt, approval.id])
    answer = await approval
    await ctx.sleep(0.05)
    return [await ctx.run(echo, receipt), answer, count]


@order.handler
async def question(ctx: WorkflowSharedContext) -> list[str]:
    return await ctx.promise("question", list[str])


@gate.handler
async def enter(ctx: ObjectContext, key: str) -> int:
    """Hold the object until the order with this key has ended, and return this call's position among all calls."""
    await ctx.attach(run[key])
    position = await ctx.get("position", int, 0) + 1
    ctx.set("position", position)
    return position


async def new_receipt() -> str:
    await asyncio.sleep(0.02)
    return uuid4().hex


async def echo(text: str) -> str:
    return text


if __name__ == "__main__":
    serve([short, tally, order, gate])
