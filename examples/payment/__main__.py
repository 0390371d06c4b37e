"""``python -m examples.payment``: places four orders, while the app dies after every single step."""

from __future__ import annotations

import asyncio

from examples.payment.app import Order, place, services
from examples.payment.outside import World, the_world
from holdfast import TerminalError
from holdfast.testing import Engine


async def story() -> World:
    world = World()
    async with Engine(services, crash_rate=1.0, resources={the_world: lambda: world}) as engine:
        for customer, city in (("Ada", "London"), ("Bob", "Atlantis"), ("Cy", "Paris"), ("Di", "Rome")):
            try:
                outcome = await engine.call(place, Order(customer, "kettle", 4000, city))
            except TerminalError as error:
                outcome = f"{error}, and nothing is left of the order"
            print(f"{customer:<4} {outcome}")
    print(f"kettles left: {world.stock['kettle']}, in the till: {world.cents / 100:.2f}")
    print(f"{world.requests} requests were made, {world.effects} had an effect")
    return world


if __name__ == "__main__":
    asyncio.run(story())
