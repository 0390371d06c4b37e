"""The app of the backup tests: accounts that send each other money, and record each transfer."""

from holdfast import (
    ObjectContext,
    SharedContext,
    VirtualObject,
    Workflow,
    WorkflowContext,
    WorkflowSharedContext,
    serve,
)

account = VirtualObject("account")
safe = VirtualObject("safe")
door = Workflow("door")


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


@safe.handler
async def add(ctx: ObjectContext, amount: int) -> int:
    balance = await ctx.get("balance", int, 0) + amount
    ctx.set("balance", balance)
    return balance


@safe.handler
async def hold(ctx: ObjectContext, door_key: str) -> int:
    """Keep the safe's other calls in its inbox until the door is opened."""
    await ctx.call(wait[door_key])
    return await ctx.get("balance", int, 0)


@door.main
async def wait(ctx: WorkflowContext) -> None:
    await ctx.promise("open", bool)


@door.handler(name="open")
async def open_door(ctx: WorkflowSharedContext) -> None:
    await ctx.promise("open", bool).resolve(True)


if __name__ == "__main__":
    serve([account, safe, door])
