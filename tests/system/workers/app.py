"""The app of the rolling deployment. Its versions differ only in the label that each step returns."""

import os

from holdfast import Context, ObjectContext, Service, VirtualObject, serve

LABEL = os.environ.get("HOLDFAST_VERSION", "")

orders = Service("orders")
account = VirtualObject("account")


@account.handler
async def add(ctx: ObjectContext, amount: int) -> int:
    total = await ctx.get("total", int, 0) + amount
    ctx.set("total", total)
    return total


@orders.handler
async def place(ctx: Context, key: str) -> list[str]:
    reserved_on = await ctx.run(lambda: LABEL, name="reserve")
    await ctx.call(add[key], 1)
    await ctx.sleep(0.05)
    return [reserved_on, await ctx.run(lambda: LABEL, name="ship")]


if __name__ == "__main__":
    serve([orders, account])
