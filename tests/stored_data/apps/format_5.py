"""Unconsumed messages, a kept event, a transaction step without its result, a step's references, and unset fields."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from typing import TYPE_CHECKING, Any

from pydantic import BaseModel

from holdfast import Context, Event, Interceptor, Service, transaction_step, transactions
from tests.stored_data.apps.ledger import effect, hang

if TYPE_CHECKING:
    from tests.stored_data.round import Round

SERVICES = (bank := Service("bank"),)
paid = Event("paid", str)


def connect() -> sqlite3.Connection:
    """Return a connection to the database that this app and the next one share."""
    database = sqlite3.connect("stock.db", timeout=60)
    if not database.execute("SELECT 1 FROM sqlite_master WHERE name = 'moves'").fetchall():
        database.executescript(transactions.schema("sqlite") + "; CREATE TABLE IF NOT EXISTS moves (who, what);")
    return database


def moves(work: Round) -> list[str]:
    with closing(sqlite3.connect(work.host.directory / "stock.db")) as database:
        return sorted(what for (what,) in database.execute("SELECT what FROM moves WHERE who = ?", [work.name]))


class Patch(BaseModel):
    email: str | None = None
    active: bool = True


@transaction_step(connect)
def book(database: sqlite3.Connection, who: str, counts: dict[str, int], buyer: Patch) -> str:
    database.execute("INSERT INTO moves VALUES (?, 'book')", [who])
    return who


class LosesTheResult(Interceptor):
    """In the first life the transaction commits, but its result never reaches the journal."""

    async def step(self, call: Any, proceed: Any) -> Any:
        result = await proceed()
        if call.name == "book":
            await hang(result, "book")
        return result


INTERCEPTORS = (LosesTheResult(),)


@bank.handler
async def buy(ctx: Context, who: str) -> None:
    await ctx.run(book, f"{who}.buy", {"tea": 2, "jam": 1}, Patch(email="ada@example.org"))


@bank.handler
async def wire(ctx: Context, who: str) -> None:
    async def transfer() -> None:
        await hang(who, "transfer", f"{ctx.uuid()}/{ctx.random.random()}")

    await ctx.run(transfer)


@bank.handler
async def approve(ctx: Context) -> None:
    await ctx.signal("go", str)


@bank.handler(on=paid)
async def receipt(ctx: Context, who: str) -> None:
    await ctx.run(effect, who, "receipt")


@bank.handler
async def change(ctx: Context, patch: Patch) -> list[str]:
    return list(patch.model_dump(exclude_unset=True))


def read_form() -> Patch:
    return Patch(active=False)


@bank.handler
async def edit(ctx: Context, who: str, patch: Patch) -> list[object]:
    form = await ctx.run(read_form)
    first = await ctx.call(change, patch)
    await ctx.run(effect, who, "edits")
    await ctx.signal("go", str)
    return [first, await ctx.call(change, patch), await ctx.call(change, form), await ctx.wait_for(paid[who])]


def begin(work: Round) -> None:
    who = work.name
    for name in ("buy", "wire"):
        work.send(name, f"/bank/{name}", who)
    work.send("edit", "/bank/edit", {"who": who, "patch": {"email": "ada@example.org"}})
    work.send("approve", "/bank/approve")
    work.signal("approve", "unread")
    work.signal("approve")
    work.result("approve")
    work.wait_for("edits", "tries-transfer")
    work.call(f"/holdfast/events/paid/{who}", who, key="paid")
    work.wait_for("receipt")
    work.part("buy").wait_for("tries-book")


def finish(work: Round) -> None:
    who = work.name
    assert (work.status("buy"), moves(work.part("buy"))) == (200, ["book"])
    work.part("buy").expect("tries-book")
    assert (work.status("wire"), len(set(work.references("tries-transfer")))) == (200, 1)
    work.expect("tries-transfer")
    unread = work.sql(f"SELECT unconsumed FROM sys_invocation WHERE recipient_id = '{work.ids['approve']}'")
    assert unread == [{"unconsumed": "signal"}]
    work.call(f"/holdfast/events/paid/{who}", who, key="paid")
    work.signal("edit")
    assert work.result("edit") == [["email"], ["email"], ["active"], who]
