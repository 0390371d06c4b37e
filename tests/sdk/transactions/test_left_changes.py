"""The warning about a caller's changes that a failed transaction step leaves pending, and a later one commits."""

from __future__ import annotations

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from holdfast._transactions.drivers import resolved
from tests.sdk.transactions.shops import ON_POSTGRES, TAKE
from tests.sdk.transactions.test_callers import Note, notes, run_caller, with_sessions

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")  # SQLModel prefers its own exec().
on_sqlite = pytest.mark.parametrize("shop", ["sqlite session"], indirect=True)


async def nothing(db, number):
    return None


async def mark(db, number, text="paid"):
    note = await db.call("get", Note, number)
    note.text = text
    return note


async def mark_and_flush(db, number):
    note = await mark(db, number)
    await db.call("flush")
    return note


async def update(db, number):
    await db.run(f"UPDATE note SET text = 'paid' WHERE id = {number}")


async def add(db, number):
    db.given.add(Note(id=10 + number, text="paid"))


async def delete(db, number):
    await db.call("delete", await db.call("get", Note, number))


async def savepoint_and_mark(db, number):
    db.savepoint = await db.call("begin_nested")
    await mark(db, number)


@pytest.fixture
def warnings_of(shop, caplog):
    """Return a function that runs a loop over five notes, in which the first call for each of ``declined`` fails."""
    shop.query("CREATE TABLE note (id integer PRIMARY KEY, text text)")
    shop.query("INSERT INTO note VALUES (1, 'due'), (2, 'due'), (3, 'due'), (4, 'due'), (5, 'due')")

    async def run(before=nothing, after=nothing, caught=nothing, inside=nothing, declined=(2, 3)):
        failures = set(declined)

        async def take(db, number):
            await db.run(TAKE)
            if number in failures:
                failures.remove(number)
                await inside(db, number)
                raise LookupError

        async def caller(db, step):
            db.step, held = step, []
            for number in range(1, 6):
                held.append(await before(db, number))
                try:
                    await step(number)
                except LookupError:
                    await caught(db, number)
                else:
                    await after(db, number)

        await run_caller(shop, caller, take, identity=lambda *numbers: numbers)
        return [each for each in caplog.messages if "left pending" in each]

    return run


@with_sessions
@pytest.mark.parametrize(("before", "named"), [(mark, "to Note,"), (update, "with SQL")])
async def test_the_changes_are_committed_with_one_warning_that_has_no_values(shop, warnings_of, before, named):
    [warning] = await warnings_of(before, declined=(2, 4))
    assert (named in warning, "rollback()" in warning, "paid" in warning) == (True, True, False)
    assert (notes(shop), shop.taken) == (["paid"] * 5, 3)


@on_sqlite
@pytest.mark.parametrize("before", [mark_and_flush, add, delete])
async def test_each_kind_of_change_is_named(warnings_of, before):
    [warning] = await warnings_of(before, declined=[1])
    assert "to Note," in warning


@on_sqlite
async def test_a_write_of_a_failed_function_deals_with_nothing(warnings_of):
    async def overwrite(db, number):
        await mark(db, 2, "declined")
        await db.call("flush")

    assert await warnings_of(lambda db, number: (mark if number < 3 else nothing)(db, number), inside=overwrite)


class Invoice(orm.declarative_base()):
    __tablename__ = "note"
    id = sa.Column(sa.Integer, primary_key=True)
    text = sa.Column(sa.Text)
    error = sa.Column(sa.Text)


@on_sqlite
@pytest.mark.parametrize(("attribute", "warns"), [("error", True), ("text", False)])
async def test_only_the_same_attribute_deals_with_a_flushed_mark(shop, warnings_of, attribute, warns):
    shop.query("ALTER TABLE note ADD error text")

    async def write(db, number, name="text", value="paid"):
        setattr(invoice := db.given.get(Invoice, number), name, value)
        db.given.flush()
        return invoice

    assert bool(await warnings_of(write, caught=lambda db, number: write(db, number, attribute, "declined"))) is warns


CORRECT = {
    "rolls back": {"before": mark, "caught": lambda db, _: db.call("rollback")},
    "commits": {"before": mark, "caught": lambda db, _: db.call("commit")},
    "uses a savepoint": {"before": savepoint_and_mark, "caught": lambda db, _: resolved(db.savepoint.rollback())},
    "sets another value": {"before": mark, "caught": lambda db, number: mark(db, number, "declined")},
    "deletes the new row": {"before": add, "caught": lambda db, number: delete(db, 10 + number)},
    "tries again": {"before": mark, "caught": lambda db, number: db.step(number)},
    "marks afterwards": {"after": mark},
    "updates afterwards": {"after": update},
    "records failures": {"caught": add},
    "changes nothing": {"before": lambda db, number: mark(db, number, "due")},
}


@pytest.mark.parametrize("shop", ["sqlite session", ON_POSTGRES[-1]], indirect=True)
@pytest.mark.parametrize("program", CORRECT)
async def test_a_correct_program_gets_no_warning(warnings_of, program):
    assert await warnings_of(**CORRECT[program]) == []


@pytest.mark.parametrize("shop", ["sqlite session", ON_POSTGRES[-3]], indirect=True)
async def test_a_lock_is_no_change(warnings_of):
    async def lock(db, number):
        core = db.given.connection()
        if core.dialect.name != "sqlite":
            db.given.execute(sa.select(Note.id).with_for_update())
        elif not (sqlite := core.connection.driver_connection).in_transaction:
            sqlite.isolation_level = None
            sqlite.execute("UPDATE note SET text = text")  # It is committed at once.
            sqlite.execute("BEGIN IMMEDIATE")

    assert await warnings_of(lock) == []
