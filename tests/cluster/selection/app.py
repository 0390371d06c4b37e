"""Handlers that stay in each status, and handlers that wait in each kind of queue and record when they start."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

from holdfast import (
    Context,
    Limit,
    ObjectContext,
    RetryableError,
    RetryPolicy,
    Service,
    TerminalError,
    VirtualObject,
    serve,
)

jobs, cart = Service("jobs"), VirtualObject("cart")
HOUR = 3600


def record(name: str) -> None:
    with Path(os.environ["STARTS"]).open("a") as file:
        file.write(f"{name}\n")


async def record_and_block(name: str) -> None:
    record(name)
    await asyncio.sleep(HOUR)


@jobs.handler
async def succeed(ctx: Context) -> None: ...


@jobs.handler
async def fail(ctx: Context) -> None:
    raise TerminalError("no")


@jobs.handler
async def back_off(ctx: Context) -> None:
    raise RetryableError("busy", after=HOUR)


@jobs.handler(retry=RetryPolicy(max_attempts=1))
async def pause(ctx: Context) -> None:
    raise ValueError("broken")


@jobs.handler(inactivity_timeout="1h")
async def work(ctx: Context, name: str) -> None:
    await ctx.run(record_and_block, name)


@jobs.handler(limit=2, inactivity_timeout="1h")
async def limited(ctx: Context, name: str) -> None:
    await ctx.run(record_and_block, name)


@jobs.handler(inactivity_timeout="1h")
async def limited_step(ctx: Context, name: str) -> None:
    await ctx.step(limit=Limit(2, "steps"))(record_and_block, name)


@jobs.handler(inactivity_timeout="1h")
async def caller(ctx: Context, name: str) -> None:
    try:
        await ctx.call(limited, name)
    except TerminalError:
        await ctx.run(record, name)


@cart.handler(inactivity_timeout=0)
async def wait(ctx: ObjectContext, name: str) -> None:
    await ctx.run(record, name)
    await ctx.sleep(HOUR)


if __name__ == "__main__":
    serve([jobs, cart])
