"""The app for `invocation_page.py`: a parent of many children, and a handler with a long journal."""

from __future__ import annotations

import asyncio

from holdfast import Context, RetryPolicy, Service, serve

large = Service("large")

FAILURE = "no-such-customer"


@large.handler(retry=RetryPolicy(max_attempts=1), inactivity_timeout="1s")
async def child(ctx: Context, fails: bool, waits: bool) -> None:
    if fails:
        raise KeyError(FAILURE)
    if waits:
        await ctx.sleep("1d")


@large.handler(inactivity_timeout="1s")
async def parent(ctx: Context, children: int, waits: bool) -> None:
    """The child in the middle fails. The others sleep if ``waits`` is set, and otherwise return."""
    await asyncio.gather(*[ctx.call(child, number == children // 2, waits) for number in range(children)])


async def step(number: int) -> int:
    return number


@large.handler
async def steps(ctx: Context, entries: int) -> None:
    for number in range(entries // 2):
        await ctx.run(step, number)


if __name__ == "__main__":
    serve([large])
