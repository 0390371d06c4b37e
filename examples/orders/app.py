"""An order is shipped when it is placed and paid.

The first event comes from the shop's database and the second from Kafka, in either order.
"""

from __future__ import annotations

from holdfast import ObjectContext, SharedContext, VirtualObject

order = VirtualObject("order")


@order.handler
async def placed(ctx: ObjectContext, item: str) -> None:
    ctx.set("item", item)
    await ship_if_complete(ctx)


@order.handler
async def paid(ctx: ObjectContext, cents: int) -> None:
    ctx.set("cents", cents)
    await ship_if_complete(ctx)


async def ship_if_complete(ctx: ObjectContext) -> None:
    item, cents = await ctx.get("item", str, ""), await ctx.get("cents", int, 0)
    if item and cents:
        ctx.log.info("order %s: %s for %d cents is on its way", ctx.key, item, cents)
        ctx.set("shipped", True)


@order.shared
async def shipped(ctx: SharedContext) -> bool:
    return await ctx.get("shipped", bool, False)


services = [order]
