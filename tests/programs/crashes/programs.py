"""The programs that are crashed. Each is a handler, with the effects that stand once it is complete.

A patched release changes every decision for which `ctx.patched` still allows it: it has each effect at another
provider, and accepts the orders that the old code declines.
"""

from __future__ import annotations

import asyncio
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from functools import cache
from typing import Any, NamedTuple

from holdfast import (
    Cancelled,
    Context,
    Limit,
    ObjectContext,
    Saga,
    Service,
    TerminalError,
    VirtualObject,
    saga,
    transaction_step,
)
from tests.programs.crashes.ledger import NEW_PROVIDER, Ledger
from tests.programs.pairs.scenario import START_MS

OUTAGE_SECONDS = 1.0
KEY = "anna"
RECEIPT = "receipt 17"

shop = Service("shop")
_ledgers: list[Ledger] = []


class Program(NamedTuple):
    function: Any
    effects: list[str]
    declines: bool = False  # Undisturbed, it fails and is undone.
    runs_once: bool = False  # Its steps run at most once, so a crash may fail it.
    reports_failure: bool = False
    has_state: bool = False
    has_saga: bool = True  # Without one, it can clean up only if its app survives.
    is_task: bool = False  # Its function is the only step. Nothing undoes that, so a job that fails may have acted.


PROGRAMS: dict[str, Program] = {}


def program(*effects: str, **traits: bool) -> Callable[[Any], Any]:
    def register(function: Any) -> Any:
        PROGRAMS[function.__name__] = Program(function, sorted(effects), **traits)
        return function

    return register


class App(NamedTuple):
    services: list[Any]
    order: Any
    is_debited: Any = None


@cache
def app_of(name: str, **options: Any) -> App:
    """Return the app in which a program is a handler with these options."""
    chosen = PROGRAMS[name]
    if chosen.reports_failure:
        options["on_failure"] = failed
    orders = VirtualObject("orders") if chosen.has_state else Service("orders")
    if chosen.is_task:
        return App([shop, orders], orders.task(**options, at_most_once=chosen.runs_once)(chosen.function))
    order = orders.handler(**options)(chosen.function)
    if chosen.has_state:
        return App([shop, orders], order[KEY], orders.handler(is_debited)[KEY])
    return App([shop, orders], order)


@contextmanager
def new_ledger() -> Iterator[Ledger]:
    _ledgers.append(ledger := Ledger())
    try:
        yield ledger
    finally:
        _ledgers.pop().database.close()


# ---------------------------------------------------------------- steps


async def do(name: str) -> None:
    await _ledgers[-1].request("do", name)


async def do_slowly(name: str) -> None:
    await _ledgers[-1].request("do", name, 1.5 * OUTAGE_SECONDS)


async def do_as_in_a_thread(name: str) -> None:
    _ledgers[-1].threads.append(thread := asyncio.create_task(do_slowly(name)))
    await asyncio.shield(thread)


async def do_and_lose_the_first_answer(name: str) -> None:
    await do(name)
    if _ledgers[-1].names("do").count(name) == 1:
        raise ConnectionError("no answer")


async def undo(name: str) -> None:
    await _ledgers[-1].request("undo", name)


async def report() -> None:
    await _ledgers[-1].request("report", "failure")


async def refuse() -> None:
    raise TerminalError("refused")


@transaction_step(lambda: nullcontext(_ledgers[-1].database))
def insert(db: sqlite3.Connection, name: str) -> None:
    db.execute("INSERT INTO effects VALUES (?)", [name])


@transaction_step(lambda: nullcontext(_ledgers[-1].database))
def delete(db: sqlite3.Connection, name: str) -> None:
    db.execute("DELETE FROM effects WHERE rowid = (SELECT min(rowid) FROM effects WHERE name = ?)", [name])


@transaction_step(lambda: nullcontext(_ledgers[-1].database))
def insert_and_refuse(db: sqlite3.Connection, name: str) -> None:
    insert.__wrapped__(db, name)
    raise TerminalError("refused")


@transaction_step(lambda: nullcontext(_ledgers[-1].database))
def delete_exactly(db: sqlite3.Connection, name: str) -> None:
    """Like putting an item back, it does harm if there is nothing to undo."""
    if db.execute("DELETE FROM effects WHERE name = ?", [name]).rowcount != 1:
        insert.__wrapped__(db, f"a wrong undo of {name}")


# ---------------------------------------------------------------- parts of handlers


def is_patched(ctx: Context, change: str) -> bool:
    return _ledgers[-1].is_released and ctx.patched(change)


def choose(ctx: Context, name: str) -> str:
    return name + NEW_PROVIDER if is_patched(ctx, name) else name


def undoable(ctx: Context, steps: Saga, name: str, step: Any = do, **options: Any) -> Any:
    name = choose(ctx, name)
    steps.undo(undo, name)
    return ctx.step(**options)(step, name)


@shop.handler
async def book(ctx: Context, name: str) -> None:
    async with saga(ctx) as steps:
        steps.undo(undo, name)
        await ctx.run(do, name)


@shop.handler
async def pay(ctx: Context, name: str) -> None:
    await ctx.run(do_as_in_a_thread, name)


@shop.handler
async def check_out(ctx: Context, name: str) -> None:
    await ctx.call(pay, name)


@shop.handler
async def unbook(ctx: Context, name: str) -> None:
    await ctx.run(undo, name)


@shop.handler
async def failed(ctx: Context, error: TerminalError) -> None:
    await ctx.run(report)


async def is_debited(ctx: ObjectContext) -> bool:
    return await ctx.get("balance", int, 0) != 0


# ---------------------------------------------------------------- programs


@program("charge", "reserve")
async def two_steps(ctx: Context) -> None:
    async with saga(ctx) as steps:
        await undoable(ctx, steps, "charge")
        await undoable(ctx, steps, "reserve")


@program("charge", "reserve", declines=True)
async def declined(ctx: Context) -> None:
    async with saga(ctx) as steps:
        await undoable(ctx, steps, "charge")
        await undoable(ctx, steps, "reserve")
        if not is_patched(ctx, "accept"):
            raise TerminalError("declined")


@program("charge", "ship")
async def commit(ctx: Context) -> None:
    async with saga(ctx) as steps:
        await undoable(ctx, steps, "charge")
        await steps.commit(do, choose(ctx, "ship"))


@program("charge", "hotel")
async def call(ctx: Context) -> None:
    async with saga(ctx) as steps:
        steps.undo(unbook, hotel := choose(ctx, "hotel"))
        await ctx.call(book, hotel)
        await undoable(ctx, steps, "charge")


@program("charge")
async def callees_without_sagas(ctx: Context) -> None:
    async with saga(ctx) as steps:
        steps.undo(undo, charge := choose(ctx, "charge"))
        await ctx.call(check_out, charge)


@program("debit", "wire", has_state=True)
async def state(ctx: ObjectContext) -> None:
    async with saga(ctx) as steps:
        before = await ctx.get("balance", int, 0)
        steps.undo(ctx.set, "balance", before)
        ctx.set("balance", before - 1)
        await undoable(ctx, steps, "wire")


@program("flight", "hotel", "seat")
async def branches(ctx: Context) -> None:
    async def branch(*names: str) -> None:
        for name in names:
            await undoable(ctx, steps, name)

    async with saga(ctx) as steps, asyncio.TaskGroup() as group:
        group.create_task(branch("flight", "seat"))
        group.create_task(branch("hotel"))


@program("hotel", declines=True)
async def failing_branch(ctx: Context) -> None:
    async with saga(ctx) as steps:
        await asyncio.gather(undoable(ctx, steps, "hotel"), ctx.run(refuse))


@program("charge", "reserve")
async def nested_with_fallback(ctx: Context) -> None:
    async with saga(ctx) as outer:
        with suppress(TerminalError):
            async with saga(ctx, undo_with_outer=True) as inner:
                inner.undo(undo, "voucher")
                await asyncio.gather(ctx.run(do, "voucher"), ctx.run(refuse))
        async with saga(ctx, undo_with_outer=True) as inner:
            await undoable(ctx, inner, "charge")
        await undoable(ctx, outer, "reserve")


@program("charge", "stock")
async def transaction(ctx: Context) -> None:
    async with saga(ctx) as steps:
        steps.undo(delete, stock := choose(ctx, "stock"))
        await ctx.run(insert, stock)
        await undoable(ctx, steps, "charge")


@program("charge", "stock")
async def paired(ctx: Context) -> None:
    with suppress(TerminalError):
        async with saga(ctx) as steps:
            await steps.pair(insert_and_refuse, delete_exactly)("voucher")
    async with saga(ctx) as steps:
        await steps.pair(insert, delete_exactly)(choose(ctx, "stock"))
        await undoable(ctx, steps, "charge")


@program("charge", "reserve", runs_once=True)
async def at_most_once(ctx: Context) -> None:
    async with saga(ctx) as steps:
        await undoable(ctx, steps, "charge", at_most_once=True)
        await undoable(ctx, steps, "reserve", at_most_once=True)


@program("charge", declines=True, reports_failure=True)
async def failure_handler(ctx: Context) -> None:
    async with saga(ctx) as steps:
        await undoable(ctx, steps, "charge")
        await steps.commit(refuse)


_ONE_HERE = Limit(1)


@program("charge", "flight", "hotel")
async def limits(ctx: Context) -> None:
    async with saga(ctx) as steps:
        await undoable(ctx, steps, "charge", limit=Limit(1, "bank"))
        await asyncio.gather(*(undoable(ctx, steps, name, limit=_ONE_HERE) for name in ("flight", "hotel")))


@program("charge", "reserve")
async def slow_and_retried(ctx: Context) -> None:
    async with saga(ctx) as steps:
        await undoable(ctx, steps, "reserve", do_and_lose_the_first_answer)
        await undoable(ctx, steps, "charge", do_slowly)


@program("charge")
async def by_the_clock(ctx: Context) -> None:
    async with saga(ctx) as steps:
        is_late = ctx.now().timestamp() > START_MS / 1000 + OUTAGE_SECONDS
        steps.undo(undo, name := "charge" + NEW_PROVIDER * is_late)
        await ctx.run(do, name)


@program("charge", has_saga=False)
async def own_cleanup(ctx: Context) -> None:
    try:
        await ctx.run(do, "charge")
    except Cancelled:
        await ctx.run(undo, "charge")
        raise


@program("charge", is_task=True, has_saga=False, reports_failure=True)
async def task() -> str:
    await do("charge")
    return RECEIPT


@program("charge", is_task=True, has_saga=False, runs_once=True)
async def task_at_most_once() -> str:
    return await task()
