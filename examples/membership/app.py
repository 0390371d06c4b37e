"""A membership that lasts for years: one invocation per member, which charges every month until the member leaves.

Each year starts with a checkpoint, so the journal never holds more than twelve payments, and a new version of this code
takes effect within a year.

``holdfast dev examples.membership.app:services`` serves it; ``python -m examples.membership`` shows what it does.
"""

from __future__ import annotations

import asyncio
from datetime import timedelta

from holdfast import Context, Service

MONTH = timedelta(days=30)
payments: list[str] = []
"""A stand-in for the bank's records."""

membership = Service("membership")


@membership.handler
async def run(ctx: Context, who: str, paid: int = 0) -> str:
    for _ in range(12):
        await ctx.run(charge, who)
        paid += 1
        try:
            async with asyncio.timeout(MONTH.total_seconds()):
                reason = await ctx.signal("leaves", str)
        except TimeoutError:
            continue
        return f"{who} paid {paid} times, and leaves: {reason}"
    await ctx.checkpoint(who, paid)
    raise AssertionError("unreachable: a checkpoint restarts the handler")


def charge(who: str) -> None:
    payments.append(who)


services = [membership]
