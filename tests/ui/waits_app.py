"""An app with a handler for each kind of wait."""

from __future__ import annotations

import asyncio

from holdfast import (
    Context,
    Event,
    Limit,
    ObjectContext,
    RetryPolicy,
    Service,
    TerminalError,
    VirtualObject,
    Workflow,
    WorkflowContext,
    serve,
)

waits, shelf, loan = Service("waits"), VirtualObject("shelf"), Workflow("loan")
paid = Event("paid")
ONCE, HOURLY = RetryPolicy(max_attempts=1), RetryPolicy(initial_interval="1h", max_interval="1h")


def convert() -> int:
    raise ConnectionError("the bank does not answer")


@waits.handler
async def signal(ctx: Context) -> int:
    return await ctx.signal("go", int)


@waits.handler(inactivity_timeout=0)
async def suspended(ctx: Context) -> int:
    return await ctx.signal("go", int)


@waits.handler(inactivity_timeout=0)
async def nap(ctx: Context, wakes_early: bool) -> None:
    async with asyncio.timeout(14 * 86_400):
        await (ctx.signal("go", int) if wakes_early else ctx.sleep("1d"))


@waits.handler
async def awakeable(ctx: Context) -> int:
    return await ctx.awakeable(int)


@waits.handler
async def question(ctx: Context) -> int:
    return await ctx.ask("How many?", int, timeout="1d")


@waits.handler
async def event(ctx: Context) -> None:
    await ctx.wait_for(paid[ctx.id])


@waits.handler
async def sleep(ctx: Context) -> None:
    await ctx.sleep("1d")


@waits.handler
async def step(ctx: Context) -> None:
    await ctx.run(asyncio.sleep, 3_600)


@waits.handler(retry=ONCE, on_max_attempts="pause")
async def paused(ctx: Context) -> int:
    return await ctx.run(convert)


@waits.handler(retry=HOURLY)
async def retried(ctx: Context) -> None:
    convert()


@waits.handler
async def call(ctx: Context, name: str) -> None:
    await ctx.call({"sleep": sleep, "paused": paused, "retried": retried}[name])


@waits.handler
async def hold(ctx: Context, name: str) -> None:
    async with ctx.hold(Limit(1, name)):
        await ctx.sleep("1d")


@waits.handler(batch=100, max_wait="1h")
async def batch(ctx: Context, items: list[int]) -> None: ...


@waits.handler(batch=1, max_wait="1h")
async def single(ctx: Context, items: list[int]) -> None:
    await ctx.run(int)


@waits.handler(debounce="1h", per="{input}")
async def debounced(ctx: Context, name: str) -> None: ...


@waits.handler
async def end(ctx: Context, fails: bool) -> None:
    await ctx.run(int)
    if fails:
        raise TerminalError("it fails")


@shelf.handler
async def count(ctx: ObjectContext) -> None:
    await ctx.sleep("1d")


@loan.main
async def lend(ctx: WorkflowContext, wait: str) -> None:
    if wait == "promise":
        await ctx.promise("signed", bool)
    elif wait == "updates":
        votes: list[str] = []
        ctx.patched("two reviews")
        await ctx.handle_updates(votes, until=lambda: bool(votes), timeout="14d")
        await ctx.sleep("30d")
    else:
        await ctx.run(int)


@loan.update
def approve(ctx: WorkflowContext, votes: list[str], who: str) -> None:
    if who == "nobody":
        raise TerminalError("nobody can't approve")
    votes.append(who)


if __name__ == "__main__":
    serve([waits, shelf, loan])
