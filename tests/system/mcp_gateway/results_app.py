"""The gateway's test app, plus tools with names and results that clients have refused."""

import asyncio
import os
from dataclasses import dataclass
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from typing import Annotated, Literal
from uuid import UUID

import msgspec
import pydantic

from holdfast import Context, Service, serve
from tests.system.mcp_gateway.app import Order, note, shop

results = Service("results.v1", mcp={"read_only": True})


@dataclass
class Place:
    at: tuple[float, float]


class Size(Enum):
    SMALL = 1


class Cat(pydantic.BaseModel):
    kind: Literal["cat"] = "cat"


class Dog(pydantic.BaseModel):
    kind: Literal["dog"] = "dog"


class Booking(pydantic.BaseModel):
    created: datetime = datetime(2026, 1, 1, 10)
    opens: time = time(9)
    lasts: timedelta = timedelta(seconds=1.5)
    price: Decimal = Decimal("1E+3")
    share: Annotated[float, pydantic.Field(multiple_of=0.01)] = 0.07
    code: Annotated[str, pydantic.Field(pattern=r"^(?P<area>[a-z]+)\-\d$")] = "a-1"
    pet: Annotated[Cat | Dog, pydantic.Field(discriminator="kind")] = Dog()
    id: UUID = UUID(int=1)


class Point(msgspec.Struct, array_like=True):
    x: int
    label: str = ""


VALUES = {
    "place": (Place, Place((41.9, 12.5))),
    "pair": (tuple[int, str], (1, "a")),
    "pairs": (dict[str, tuple[date, Size]], {"a": (date(2026, 1, 1), Size.SMALL)}),
    "booking": (Booking, Booking()),
    "bookings": (list[Booking], [Booking()]),
    "point": (Point, Point(1, "a")),
    "moment": (datetime, datetime(2026, 1, 1)),
    "span": (timedelta, timedelta(days=1, microseconds=5)),
    "numbers": (set[int], {2**70}),
    "by_number": (dict[int, Decimal], {1: Decimal("0.10")}),
    "absent": (Order | None, None),
}


def add_tool(name: str, kind: object, value: object) -> None:
    async def handler(ctx: Context):
        return value

    handler.__name__, handler.__annotations__["return"] = name, kind
    results.handler(handler)


for name, (kind, value) in VALUES.items():
    add_tool(name, kind, value)


@shop.handler
async def transfer(ctx: Context, ledger: str) -> str:
    await ctx.run(debit, ledger)
    await ctx.run(note, ledger, "credit")
    return "transferred"


async def debit(ledger: str) -> None:
    """Note the debit, and stay in flight until the test creates a file."""
    note(ledger, "debit")
    while not os.path.exists(f"{ledger}.go"):  # noqa: ASYNC110, ASYNC240
        await asyncio.sleep(0.02)


@shop.handler
async def mistyped(ctx: Context) -> int:
    return "seven"


@shop.handler
async def repeat(ctx: Context, times: int) -> str:
    return 'é"0123456' * times


if __name__ == "__main__":
    serve([shop, results])
