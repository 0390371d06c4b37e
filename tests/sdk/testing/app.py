"""Handlers for the engine tests, in addition to `tests.app`. Their steps record their effects in `effects`."""

from __future__ import annotations

import asyncio
import random
from datetime import datetime, timedelta

from holdfast import (
    Context,
    Service,
    TerminalError,
    Workflow,
    WorkflowContext,
    WorkflowSharedContext,
)
from tests.app import add, counter

work = Service("work")
approval = Workflow("approval")
SERVICES = [work, counter, approval]

effects: list[str] = []
"""The side effects of steps, in order."""


def effect(name: str) -> str:
    effects.append(name)
    return name


async def later(name: str) -> str:
    await asyncio.sleep(0)
    return effect(name)


@work.handler
async def two_steps(ctx: Context) -> list[str]:
    return [await ctx.run(effect, "one"), await ctx.run(later, "two")]


@work.handler
def plain(ctx: Context, name: str) -> str:
    ctx.sleep(60).result()
    return ctx.run(effect, name).result()


@work.handler
async def sleeper(ctx: Context, days: int) -> list[datetime]:
    before = ctx.now()
    await ctx.sleep(timedelta(days=days))
    return [before, ctx.now()]


@work.handler
async def nondeterministic(ctx: Context) -> None:
    """A non-deterministic handler, which branches on a random number."""
    for _ in range(20):
        await (ctx.run(effect, "left") if random.random() < 0.5 else ctx.sleep(1))


@work.handler
async def broken(ctx: Context) -> None:
    await ctx.run(effect, "before")
    raise KeyError("no such thing")


@work.handler
async def never(ctx: Context) -> None:
    await ctx.run(unreachable)


def unreachable() -> None:
    effect("try")
    raise ConnectionError("nobody there")


@work.handler
async def refused(ctx: Context) -> None:
    raise TerminalError("sold out", code=410)


@work.handler
async def fan_out(ctx: Context, items: int) -> int:
    done = await asyncio.gather(*(ctx.call(add[f"k{item % 7}"], item) for item in range(items)))
    return len(done)


@approval.main
async def ask(ctx: WorkflowContext, who: str) -> str:
    """Send a reminder every day until a decision arrives."""
    while True:
        try:
            async with asyncio.timeout(86_400):
                return f"{who}: {'yes' if await ctx.promise('decided', bool) else 'no'}"
        except TimeoutError:
            await ctx.run(effect, f"remind {who}")


@approval.handler
async def decide(ctx: WorkflowSharedContext, verdict: bool) -> None:
    await ctx.promise("decided", bool).resolve(verdict)
