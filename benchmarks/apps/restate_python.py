"""The short handlers of `standard.py` in Restate's Python SDK. `systems/restate.py` runs them."""

from __future__ import annotations

import asyncio
import sys

import restate  # type: ignore[import-not-found]
from hypercorn.asyncio import serve  # type: ignore[import-not-found]
from hypercorn.config import Config  # type: ignore[import-not-found]

bench = restate.Service("bench")
counter = restate.VirtualObject("counter")


@bench.handler()  # type: ignore[untyped-decorator]
async def greet(ctx: restate.Context, name: str) -> str:
    return f"Hello {name}"


@bench.handler()  # type: ignore[untyped-decorator]
async def steps3(ctx: restate.Context, name: str) -> str:
    for number in range(3):
        name = await ctx.run_typed(f"step-{number}", step, name=name)
    return name


@bench.handler()  # type: ignore[untyped-decorator]
async def call(ctx: restate.Context, name: str) -> str:
    return str(await ctx.service_call(greet, arg=name))


@counter.handler()  # type: ignore[untyped-decorator]
async def add(ctx: restate.ObjectContext, n: int) -> int:
    value = (await ctx.get("value", type_hint=int) or 0) + n
    ctx.set("value", value)
    return int(value)


async def step(name: str) -> str:
    return name


if __name__ == "__main__":
    config = Config()
    config.bind = [f"127.0.0.1:{sys.argv[1]}"]
    config.keep_alive_max_requests = 1_000_000_000  # the default closes a connection after 1,000 requests
    asyncio.run(serve(restate.app([bench, counter]), config))
