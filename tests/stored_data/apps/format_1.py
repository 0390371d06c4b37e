"""Steps, waits, sagas, cancellations, queues, state and idempotency keys, as every release has them."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from holdfast import (
    Cancelled,
    Context,
    ObjectContext,
    Service,
    SharedContext,
    TerminalError,
    VirtualObject,
    Workflow,
    WorkflowContext,
    WorkflowSharedContext,
    saga,
)
from tests.stored_data.apps.ledger import HOUR, MONTH, effect, hang

if TYPE_CHECKING:
    from tests.stored_data.round import Round

SERVICES = shop, counter, auction = Service("shop"), VirtualObject("counter"), Workflow("auction")
BIDS = {"zenith": 900, "medley": 500, "acorn": 100}
ORDERS = 4
"""Enough for calls within a partition and between partitions."""


@counter.handler
async def add(ctx: ObjectContext, number: int) -> int:
    ctx.set("total", total := await ctx.get("total", int, 0) + number)
    return total


@counter.handler
async def block(ctx: ObjectContext) -> None:
    answer = ctx.awakeable(str)
    await ctx.run(effect, ctx.key, "blocks", answer.id)
    await answer


@counter.shared
async def read(ctx: SharedContext) -> int:
    return await ctx.get("total", int, 0)


@shop.handler
async def charge(ctx: Context, who: str) -> str:
    reference = str(ctx.uuid())
    await ctx.run(effect, who, "charge", reference)
    return reference


@shop.handler(journal_retention=0)
async def greet(ctx: Context, who: str) -> str:
    """Its result outlives its journal, so it is read from a row of its own."""
    await ctx.run(effect, who, "greets")
    return f"hello {who}"


@shop.handler
async def buy(ctx: Context, who: str, number: int) -> list[str]:
    """A node that gave the callee another id would run it again, and so would charge again."""
    charged = await ctx.call(charge, who)
    await ctx.call(add[f"{who}-{number}"], 1)
    reference = str(ctx.uuid())
    await ctx.run(hang, who, "ship", reference)
    return [charged, reference]


@shop.handler
async def nap(ctx: Context, who: str, seconds: int) -> None:
    await ctx.run(effect, who, "sleeps", seconds)
    await ctx.sleep(seconds)
    await ctx.run(effect, who, "wakes")


@shop.handler
async def reserve(ctx: Context, who: str) -> None:
    async with saga(ctx) as steps:
        reference = str(ctx.uuid())
        steps.undo(effect, who, "release", reference)
        await ctx.run(effect, who, "reserve", reference)
        await ctx.signal("go", str)
        raise TerminalError("sold out", code=410)


@shop.handler
async def wait(ctx: Context, who: str, caller: str) -> None:
    await ctx.run(effect, who, "waits", ctx.id)
    ctx.send_signal(caller, "begun", ctx.id)
    await ctx.signal("go", str)


@shop.handler
async def undo(ctx: Context, who: str) -> None:
    await ctx.run(hang, who, "undo")


@shop.handler
async def undoing(ctx: Context, who: str) -> None:
    """It is killed in its first undo. Under rules 0, it has not cancelled its callee before that."""
    async with saga(ctx) as steps:
        steps.undo(effect, who, "refund")
        steps.undo(undo, who)
        ctx.call(wait, who, ctx.id)
        await ctx.run(effect, who, "leaves", await ctx.signal("begun", str))
        raise TerminalError("sold out", code=410)


async def gather_until_cancelled(ctx: Context, who: str, takes_checkpoint: bool = False) -> str:
    """Under rules 0 `gather` returns the cancellation, and under later ones it raises it."""

    async def clean_up(how: str) -> str:
        await ctx.run(effect, who, how, ctx.id)
        await ctx.signal("go", str)
        if takes_checkpoint:
            await ctx.checkpoint(who, True)
        return how

    try:
        await asyncio.gather(ctx.call(wait, who, ctx.id), return_exceptions=True)
    except Cancelled:
        return await clean_up("raised")
    return await clean_up("returned")


@shop.handler
async def cancelled(ctx: Context, who: str) -> str:
    return await gather_until_cancelled(ctx, who)


@shop.handler
async def list_bidders(ctx: Context, bids: dict[str, int], pages: dict[int, str]) -> list[str]:
    return list(bids)


def bids() -> dict[str, int]:
    return BIDS


@auction.main
async def run(ctx: WorkflowContext) -> dict[str, list[str]]:
    """Up to rules 2, the SDK has recorded dicts sorted."""
    ctx.set("bids", BIDS)
    await ctx.promise("bids", dict[str, int]).resolve(BIDS)
    orders = {
        "call": await ctx.call(list_bidders, BIDS, {10: "b", 9: "a"}),
        "state": list(await ctx.get("bids", dict[str, int], {})),
        "step": list(await ctx.run(bids)),
    }
    await ctx.run(effect, ctx.key, "auctions")
    await ctx.promise("closed", str)
    return orders | {"later step": list(await ctx.run(bids))}


@auction.handler
async def close(ctx: WorkflowSharedContext) -> None:
    await ctx.promise("closed", str).resolve("now")


def begin(work: Round) -> None:
    who = work.name
    work.call("/shop/charge", who, key="paid")
    work.call("/shop/greet", who, key="greet")
    for number in range(ORDERS):
        work.send(f"buy-{number}", "/shop/buy", {"who": who, "number": number})
    work.send("hour", "/shop/nap", {"who": who, "seconds": HOUR})
    work.send("month", "/shop/nap", {"who": who, "seconds": MONTH})
    work.send("delayed", "/shop/charge", who, query="?delay=1h")
    work.send("auction", f"/auction/{who}/run", is_keyed=False)
    work.call(f"/counter/{who}/add", 100)
    work.send("block", f"/counter/{who}/block")
    for number in (1, 2, 3):
        work.send(f"add-{number}", f"/counter/{who}/add", number)
    for name in ("reserve", "undoing"):
        work.send(name, f"/shop/{name}", who)
    work.send("cancelled", "/shop/cancelled", f"{who}.cancelled")
    work.part("cancelled").wait_for("waits")
    work.cancel("cancelled")
    work.holdfast("log", "append", who)
    work.part("cancelled").wait_for("returned" if work.rules == 0 else "raised")
    work.wait_for(*["tries-ship"] * ORDERS, "sleeps", "sleeps", "auctions", "blocks", "reserve", "tries-undo")


def finish(work: Round) -> None:
    who = work.name
    charges = work.references("charge")
    assert work.call("/shop/charge", who, key="paid") == charges[0]
    assert work.call("/shop/greet", who, key="greet") == f"hello {who}"

    bought = [work.result(f"buy-{number}") for number in range(ORDERS)]
    assert {charged for charged, _ in bought} == set(charges[1 : 1 + ORDERS])
    assert {reference for _, reference in bought} == set(work.references("tries-ship"))
    assert [work.call(f"/counter/{who}-{number}/read") for number in range(ORDERS)] == [1] * ORDERS
    work.expect(*["tries-ship"] * ORDERS)

    work.cancel("month")
    assert [work.status(name) for name in ("hour", "month", "delayed")] == [200, 409, 200]
    work.expect("wakes", "charge")

    assert work.call(f"/counter/{who}/read") == 100
    work.call(f"/restate/awakeables/{work.references('blocks')[0]}/resolve", "now")
    assert [work.result(f"add-{number}") for number in (1, 2, 3)] == [101, 103, 106]

    work.call(f"/auction/{who}/close")
    recorded = sorted(BIDS) if work.rules <= 2 else list(BIDS)
    assert work.result("auction") == {"call": recorded, "state": recorded, "step": recorded, "later step": list(BIDS)}

    work.signal("reserve")
    assert (work.status("reserve"), work.references("release")) == (410, work.references("reserve"))
    assert work.status("undoing") == 410
    work.expect("release", "tries-undo", "refund")
    (work.ids["left"],) = work.references("leaves")
    work.signal("left")
    assert work.status("left") == (200 if work.rules == 0 else 409)

    work.signal("cancelled")
    assert work.result("cancelled") == ("returned" if work.rules == 0 else "raised")
