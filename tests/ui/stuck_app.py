"""An app whose work is large or gets stuck."""

from __future__ import annotations

import asyncio
from pathlib import Path

from holdfast import Context, Limit, ObjectContext, RetryPolicy, Service, VirtualObject, serve

imports = Service("imports")
mail = Service("mail")
accounts = VirtualObject("accounts")

BAD_ROW = 7


@imports.handler(retry=RetryPolicy(max_attempts=1))
async def look_up(ctx: Context, customers: str) -> None:
    """Fail until the file exists."""

    def read() -> None:
        if not Path(customers).exists():
            raise KeyError("no-such-customer")

    await ctx.run(read)


@imports.handler
async def row(ctx: Context, number: int, customers: str) -> None:
    if number == BAD_ROW:
        await ctx.call(look_up, customers)


@imports.handler
async def run(ctx: Context, rows: int, customers: str) -> None:
    await asyncio.gather(*[ctx.call(row, number, customers) for number in range(rows)])


async def deliver(seconds: int) -> None:
    await asyncio.sleep(seconds)


@mail.handler(limit=Limit(2, "smtp"))
async def post(ctx: Context, seconds: int) -> None:
    await ctx.run(deliver, seconds)


@accounts.handler
async def deposit(ctx: ObjectContext) -> None:
    ctx.set("paid", True)


@accounts.handler
async def transfer(ctx: ObjectContext, to: str) -> None:
    await ctx.signal("go", bool)
    await ctx.call(deposit[to])


if __name__ == "__main__":
    serve([imports, mail, accounts])
