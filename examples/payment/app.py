"""An order in three steps with external services: stock, card and courier. If one fails, the others are undone.

``holdfast dev examples.payment.app:services`` serves it; ``python -m examples.payment`` shows what it does.
"""

from __future__ import annotations

from dataclasses import dataclass

from examples.payment.outside import World, the_world
from holdfast import Context, Service, needs, saga

checkout = Service("checkout")


@dataclass(frozen=True)
class Order:
    customer: str
    item: str
    cents: int
    city: str


@checkout.handler
async def place(ctx: Context, order: Order) -> str:
    """Return the parcel's number."""
    reference = str(ctx.uuid())  # identifies the order at the external services
    async with saga(ctx) as steps:
        steps.undo(put_back, reference, order.item)
        await ctx.run(take, reference, order.item)

        steps.undo(refund, reference, order.cents)
        await ctx.run(charge, reference, order.cents)

        return await steps.commit(ship, reference, order.city)


def take(reference: str, item: str, world: World = needs(the_world)) -> None:
    world.once(f"take {item}", reference, lambda: world.take(item))


def put_back(reference: str, item: str, world: World = needs(the_world)) -> None:
    if world.happened(f"take {item}", reference):
        world.once(f"put back {item}", reference, lambda: world.put_back(item))


def charge(reference: str, cents: int, world: World = needs(the_world)) -> None:
    world.once("charge", reference, lambda: world.pay(cents))


def refund(reference: str, cents: int, world: World = needs(the_world)) -> None:
    if world.happened("charge", reference):
        world.once("refund", reference, lambda: world.pay(-cents))


def ship(reference: str, city: str, world: World = needs(the_world)) -> str:
    return world.once("ship", reference, lambda: world.ship(city))


services = [checkout]
