"""The app of the day of deployments. Each release is a copy with other values in the first two constants."""

import os
from datetime import UTC, datetime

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
from tests.system.effects import ledger

RELEASE = "unreleased"
INSURES = True
"""Whether insured subscriptions take their extra step. A release without it can't replay their journals."""
NAP_SECONDS = 2

orders = Service("orders")
account = VirtualObject("account")
subscription = Workflow("subscription")


def effect(name: str) -> str:
    for what in ("began", "returned"):
        ledger.write(os.environ["LEDGER"], ledger.Event(what, name))
    return RELEASE


@account.handler
async def add(ctx: ObjectContext, amount: int) -> int:
    total = await ctx.get("total", int, 0) + amount
    await ctx.sleep(0.05)  # It holds the key, so a deployment that stranded it would block the client.
    ctx.set("total", total)
    return total


@orders.handler
async def place(ctx: Context, order: str) -> str:
    began_on = await ctx.run(effect, f"charge {order}")
    await ctx.call(add[order.partition("/")[0]], 1)
    await ctx.run(effect, f"ship {order}")
    return began_on


@orders.handler
async def report(ctx: Context) -> None:
    """Do nothing. Its schedule has a start that differs in each worker."""


orders.schedule(report, every="1h", start=datetime.now(UTC))


def insure(key: str) -> str:
    return effect(f"insure {key}")


@subscription.main
async def run(ctx: WorkflowContext, kind: str) -> tuple[int, str]:
    """Sleep until the end of the day, and return the number of renewals and the release that has ended it."""
    if kind == "insured" and INSURES:
        await ctx.run(insure, ctx.key)
    await ctx.run(effect, f"open {ctx.key}")
    renewals = 0
    while kind == "renewing" and not await ctx.promise("end", bool).peek():
        await ctx.sleep(NAP_SECONDS)
        await ctx.run(effect, f"renew {ctx.key} {renewals}")
        renewals += 1
    await ctx.promise("end", bool)
    return renewals, await ctx.run(effect, f"close {ctx.key}")


@subscription.handler
async def end(ctx: WorkflowSharedContext) -> None:
    await ctx.promise("end", bool).resolve(True)


if __name__ == "__main__":
    serve([orders, account, subscription])
