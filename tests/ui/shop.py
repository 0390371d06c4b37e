"""A sample shop, served on HOLDFAST_BIND, that produces every state that the pages show.

It has orders that complete, one that waits for a person, an unreachable courier, and an invoice that always fails.
"""

from __future__ import annotations

import asyncio
import random
from dataclasses import dataclass
from datetime import timedelta

from holdfast import (
    Context,
    ObjectContext,
    RetryPolicy,
    Service,
    SharedContext,
    TerminalError,
    VirtualObject,
    Workflow,
    WorkflowContext,
    WorkflowSharedContext,
    serve,
)

checkout = Service("checkout")
courier = Service("courier")
invoices = Service("invoices")
stock = VirtualObject("stock")
refund = Workflow("refund")
desk = Service("desk")


@dataclass
class Order:
    """A customer's order."""

    customer: str
    city: str
    items: list[str]
    gift: bool = False


async def price(items: list[str]) -> int:
    await asyncio.sleep(0.01)
    return 7 * len(items)


async def charge(customer: str, amount: int) -> str:
    await asyncio.sleep(random.uniform(0.05, 0.3))
    return f"{customer} paid {amount}"


async def offers(city: str) -> int:
    await asyncio.sleep(0.05)
    if city == "Longyearbyen":
        raise ConnectionError("pony.example:443: connection refused")
    return 12


@checkout.handler(limit=20)
async def place(ctx: Context, order: Order) -> str:
    """Reserve the items, charge the customer, and book a courier."""
    ctx.set_attributes(customer=order.customer, city=order.city)
    ctx.log.info("packs %s", ", ".join(order.items))
    amount = await ctx.run(price, order.items)
    for item in order.items:
        await ctx.call(reserve[item], 1)
    paid = await ctx.run(charge, order.customer, amount)
    await ctx.sleep(timedelta(milliseconds=200))
    return f"{paid}, {await ctx.call(book, order.city)}"


@courier.handler(retry=RetryPolicy(initial_interval=0.2, max_interval=60))
async def book(ctx: Context, city: str) -> str:
    """Book the cheapest courier."""
    return f"arrives in {await ctx.run(offers, city)} h"


# With more attempts, the failures of two bills would be an error or a warning, depending on their speed.
@invoices.handler(retry=RetryPolicy(initial_interval=0.05, max_attempts=2), on_max_attempts="pause")
async def bill(ctx: Context, customer: dict[str, str]) -> str:
    return f"VAT {customer['vat_id']}"


@stock.handler
async def remark(ctx: ObjectContext, name: str) -> int:
    """Add two remarks to the list with this name."""
    remarks = ctx.state_list(name, str)
    remarks.extend(["dusty", "dented"])
    return len(await remarks.read())


@stock.handler
async def reserve(ctx: ObjectContext, count: int) -> int:
    """Take some off the shelf."""
    left = await ctx.get("left", int, 1_000) - count
    if left < 0:
        raise TerminalError(f"no {ctx.key} left", code=409)
    ctx.set("left", left)
    return left


@stock.handler
async def recount(ctx: ObjectContext) -> int:
    """Hold the object's lock until a person has counted the shelf."""
    counted = ctx.awakeable(int)
    ctx.set("counted by", counted.id)
    left = await counted
    ctx.set("left", left)
    return left


@stock.handler
async def tally(ctx: ObjectContext, times: int) -> None:
    """Produce a long journal."""
    for number in range(times):
        ctx.set("seen", number)


@stock.handler
async def offer(ctx: ObjectContext, code: str) -> None:
    """Store a discount code for a day."""
    ctx.set("code", code, ttl="1d")


@stock.handler
async def note(ctx: ObjectContext, texts: list[str]) -> None:
    for text in texts:
        ctx.state_list("notes", str).append(text)


@stock.shared
async def left(ctx: SharedContext) -> int:
    return await ctx.get("left", int, 1_000)


@refund.main
async def run(ctx: WorkflowContext, amount: int) -> str:
    return f"{amount} back, says {await ctx.promise('approved', str)}"


@refund.handler
async def approve(ctx: WorkflowSharedContext, by: str) -> None:
    await ctx.promise("approved", str).resolve(by)


@desk.handler
async def listen(ctx: Context, name: str) -> int:
    """Wait for the signal with this name."""
    return await ctx.signal(name, int)


@desk.handler
async def echo(ctx: Context, number: int) -> int:
    if number < 0:
        raise TerminalError(f"{number} is negative")
    return number


@desk.handler(stream_retention="1ms")
async def announce(ctx: Context, text: str) -> None:
    ctx.emit(text)


services = [checkout, courier, invoices, stock, refund, desk]

if __name__ == "__main__":
    serve(services)
