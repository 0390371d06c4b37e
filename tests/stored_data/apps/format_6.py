"""Results with their classes, generated values, bytes in state, paired and direct transaction calls, increments of
progress, the cause of a failure, and a stored queue."""

from __future__ import annotations

import asyncio
import sqlite3
from contextlib import suppress
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from typing import TYPE_CHECKING
from uuid import UUID, uuid4

from pydantic import BaseModel, Field

from holdfast import Context, ObjectContext, Service, TerminalError, VirtualObject, saga, transaction_step
from holdfast.adapters import last_increments, record_increments
from tests.stored_data.apps.format_5 import connect, moves
from tests.stored_data.apps.ledger import IS_SECOND_LIFE, effect, hang

if TYPE_CHECKING:
    from tests.stored_data.round import Round

SERVICES = store, folders = Service("store"), VirtualObject("folders")
HANGING = ("classes", "restock", "paired", "increments")
QUEUED = 20


class Order(BaseModel):
    sku: str
    id: UUID = Field(default_factory=uuid4)


class Gift(Order):
    due: date


@dataclass
class Reading:
    price: Decimal
    photo: bytes


def load_order(who: str) -> Order:
    effect(who, "loads")
    return Gift(sku="tea", due=date(2030, 1, 31))


@store.handler
async def classes(ctx: Context, who: str) -> list[str]:
    order = await ctx.run(load_order, who)
    reading = await ctx.run(lambda: Reading(Decimal("1.50"), b"\x89PNG"))
    await ctx.run(hang, who, "classes")
    return [type(order).__name__, repr(reading)]


@store.handler
async def generated(ctx: Context, who: str, order: Order) -> None:
    await ctx.run(hang, who, "generated", order.id)


@folders.handler
async def swap(ctx: ObjectContext) -> str:
    before = await ctx.get("logo", bytes | None)
    ctx.set("logo", b"\x89PNG")
    return repr(before)


@transaction_step(connect)
def take(database: sqlite3.Connection, who: str) -> None:
    database.execute("INSERT INTO moves VALUES (?, 'take')", [who])


@transaction_step(connect)
def put_back(database: sqlite3.Connection, who: str) -> None:
    database.execute("INSERT INTO moves VALUES (?, 'put back')", [who])


@transaction_step(connect, identity=lambda item: item)
def add(database: sqlite3.Connection, who: str, item: str) -> None:
    database.execute("INSERT INTO moves VALUES (?, ?)", [who, item])


def deliver(who: str) -> None:
    """It calls by position, and by identity in another order."""
    take(f"{who}.restock")
    for item in ("salt", "mate", "jam") if IS_SECOND_LIFE else ("jam", "mate"):
        add(f"{who}.restock", item)
    asyncio.run(hang(who, "restock"))


@store.handler
async def restock(ctx: Context, who: str) -> None:
    await ctx.run(deliver, who)


@store.handler
async def pay(ctx: Context, who: str) -> None:
    await ctx.run(hang, who, "paired")
    raise TerminalError("declined")


@store.handler
async def paired(ctx: Context, who: str) -> None:
    with suppress(TerminalError):
        async with saga(ctx) as steps:
            await steps.pair(take, put_back)(f"{who}.paired")
            await ctx.call(pay, who)


async def write_pages(who: str) -> list[str]:
    if not IS_SECOND_LIFE:
        await record_increments([b"one"])
        await record_increments([b"one", b"two"])
    await hang(who, "increments")
    return [each.decode() for each in last_increments()]


@store.handler
async def increments(ctx: Context, who: str) -> list[str]:
    return await ctx.run(write_pages, who)


def coupon() -> int:
    if not IS_SECOND_LIFE:
        raise TerminalError("expired")
    return 80


@store.handler
async def price(ctx: Context, who: str) -> int:
    """It fails by an error of its own, so a reset keeps the failure that it has handled."""
    cents = 100
    with suppress(TerminalError):
        cents = await ctx.run(coupon)
    await ctx.run(effect, who, "prices")
    if not IS_SECOND_LIFE:
        raise TerminalError("no address", code=422)
    return cents


@store.handler
async def job(ctx: Context, who: str, number: int) -> None:
    await ctx.run(effect, who, "job", number)


def begin(work: Round) -> None:
    who = work.name
    for name in (*HANGING, "price"):
        work.send(name, f"/store/{name}", who)
    work.send("generated", "/store/generated", {"who": who, "order": {"sku": "tea"}})
    work.call(f"/folders/{who}/swap")
    assert work.status("price") == 422
    work.wait_for(*(f"tries-{name}" for name in (*HANGING, "generated")))


def begin_without_worker(work: Round) -> None:
    for number in range(QUEUED):
        work.send(f"job-{number}", "/store/job", {"who": work.name, "number": number})


def finish(work: Round) -> None:
    results = [work.result(name) for name in (*HANGING, "generated")]
    reading = r"Reading(price=Decimal('1.50'), photo=b'\x89PNG')"
    assert results == [["Gift", reading], None, None, ["one", "two"], None]
    work.expect(*(f"tries-{name}" for name in (*HANGING, "generated")))
    assert len(set(work.references("tries-generated"))) == 1
    assert work.call(f"/folders/{work.name}/swap") == r"b'\x89PNG'"
    assert moves(work.part("restock")) == ["jam", "mate", "salt", "take"]
    assert moves(work.part("paired")) == ["put back", "take"]
    work.holdfast("invocations", "reset", work.ids["price"], "--yes")
    assert work.result("price") == 100
    if work.name == "tail":
        assert [work.status(f"job-{number}") for number in range(QUEUED)] == [200] * QUEUED
        work.expect(*["job"] * QUEUED)
