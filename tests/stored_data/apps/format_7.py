"""A scratch folder, a placeholder, a reset of the failed steps, a paused invocation, a rate, and jobs of tasks."""

from __future__ import annotations

import asyncio
import sqlite3
from decimal import Decimal
from typing import TYPE_CHECKING

from holdfast import Blob, Context, Limit, RetryPolicy, Service, TerminalError
from tests.stored_data.apps.ledger import IS_SECOND_LIFE, effect, hang

if TYPE_CHECKING:
    from tests.stored_data.round import Round

SERVICES = (plant := Service("plant"),)
STAFF = ("ada", "bob", "eve")


def write_invoice(who: str) -> Blob[Decimal]:
    effect(who, "invoices")
    return Blob.put(Decimal("1.50"))


@plant.handler
async def read_invoice(ctx: Context, who: str, invoice: Blob[Decimal]) -> str:
    await ctx.run(hang, who, "scratch")
    return await ctx.run(lambda: repr(invoice.read()))


@plant.handler
async def scratch(ctx: Context, who: str) -> str:
    ctx.use_scratch()
    return await ctx.call(read_invoice, who, await ctx.run(write_invoice, who))


@plant.handler
async def placeholder(ctx: Context, who: str) -> list[object]:
    booking = await ctx.run(lambda: {"id": 7, "cursor": sqlite3.connect(":memory:").cursor()})
    await ctx.run(hang, who, "placeholder")
    try:
        return [booking["id"], bool(booking["cursor"])]
    except TerminalError:
        return [booking["id"], "raises"]


async def pay(who: str, name: str) -> None:
    if name == "bob" and not IS_SECOND_LIFE:
        raise TerminalError("the bank is down")
    effect(who, "pays", name)


@plant.handler
async def payroll(ctx: Context, who: str) -> None:
    if any(await asyncio.gather(*(ctx.run(pay, who, name) for name in STAFF), return_exceptions=True)):
        raise TerminalError("somebody is unpaid", code=422)


def dial(who: str) -> None:
    effect(who, "tries-dial")
    if not IS_SECOND_LIFE:
        raise ConnectionError("the bank is down")


@plant.handler(retry=RetryPolicy(max_attempts=1))
async def pauses(ctx: Context, who: str) -> None:
    await ctx.run(dial, who)


@plant.handler
async def press(ctx: Context, who: str) -> None:
    for number in range(2):
        await ctx.step(limit=Limit(name=f"press-{who}", rate="1/h"))(effect, who, "presses", number)


@plant.task
async def export(who: str, price: Decimal) -> str:
    await hang(who, "task")
    return repr(price)


def begin(work: Round) -> None:
    who = work.name
    for name in ("scratch", "placeholder", "payroll", "pauses", "press"):
        work.send(name, f"/plant/{name}", who)
    work.send("task", "/plant/export", {"who": who, "price": "1.50"})
    work.send("delayed-task", "/plant/export", {"who": who, "price": "2.50"}, query="?delay=1h")
    assert work.status("payroll") == 422
    work.wait_for("tries-scratch", "tries-placeholder", "tries-dial", "tries-task", "presses")


def finish(work: Round) -> None:
    # The grant of this hour is lost if it comes before the worker has connected.
    work.holdfast("limits", "set", f"press-{work.name}", "--rate", "10/s")
    results = [work.result(name) for name in ("scratch", "placeholder", "press", "task", "delayed-task")]
    assert results == ["Decimal('1.50')", [7, "raises"], None, "Decimal('1.50')", "Decimal('2.50')"]
    work.expect("tries-scratch", "tries-placeholder", "presses", "tries-task", "tries-task")

    status = work.sql(f"SELECT detailed_status FROM sys_invocation WHERE id = '{work.ids['pauses']}'")
    assert status == [{"detailed_status": "paused_by_error"}]
    work.holdfast("invocations", "resume", work.ids["pauses"])
    work.holdfast("invocations", "reset", work.ids["payroll"], "--only-failed", "--force", "--yes")
    assert [work.status("pauses"), work.status("payroll")] == [200, 200]
    assert sorted(work.references("pays")) == list(STAFF)
    work.expect("tries-dial", "pays")
