"""A subscriber and a waiter, for `test_events.py`."""

from holdfast import Context, Event, ObjectContext, Service, VirtualObject, Workflow, WorkflowContext, serve

paid = Event("order.paid", int)
ledger, orders = VirtualObject("ledger"), Service("orders")
packed, parcels = Event("order.packed"), Workflow("parcels")


@parcels.main(on=packed)
async def ship(ctx: WorkflowContext) -> None: ...


@orders.handler
async def pack(ctx: Context, key: str) -> bool:
    return (await ctx.publish(packed[key])).received


@ledger.handler(on=paid)
async def book(ctx: ObjectContext, cents: int) -> None:
    ctx.set("booked", [*await ctx.get("booked", list[int], []), cents])


@ledger.handler
async def booked(ctx: ObjectContext) -> list[int]:
    return await ctx.get("booked", list[int], [])


@orders.handler
def collect(ctx: Context, key: str, count: int) -> list[int]:
    return [ctx.wait_for(paid[key]).result() for _ in range(count)]


if __name__ == "__main__":
    serve([ledger, orders, parcels])
