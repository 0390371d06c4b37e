"""The app of the backup tests: accounts that send each other money, and record each transfer."""

from holdfast import ObjectContext, SharedContext, VirtualObject, serve

account = VirtualObject("account")


@account.handler
async def deposit(ctx: ObjectContext, transfer: dict) -> None:
    await book(ctx, transfer["id"], transfer["amount"])


@account.handler
async def withdraw(ctx: ObjectContext, transfer: dict) -> None:
    await book(ctx, transfer["id"], -transfer["amount"])
    ctx.send(deposit[transfer["to"]], transfer)


@account.shared
async def statement(ctx: SharedContext) -> list[tuple[str, int]]:
    return await ctx.get("bookings", list[tuple[str, int]], [])


async def book(ctx: ObjectContext, id: str, amount: int) -> None:
    ctx.set("bookings", [*await ctx.get("bookings", list[tuple[str, int]], []), (id, amount)])


if __name__ == "__main__":
    serve([account])
