"""An uninstrumented app with short calls, which also runs on the first release of the SDK."""

from __future__ import annotations

from holdfast import Context, ObjectContext, Service, VirtualObject, serve

shop = Service("shop")
stock = VirtualObject("stock")


def charge(cents: int) -> int:
    return cents


@shop.handler
async def order(ctx: Context, cents: int) -> int:
    paid = await ctx.run(charge, cents)
    return paid + await ctx.call(take["apples"], 1)


@stock.handler
async def take(ctx: ObjectContext, count: int) -> int:
    ctx.set("taken", count)
    return count


if __name__ == "__main__":
    serve([shop, stock])
