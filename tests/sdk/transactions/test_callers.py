"""A step that calls a transaction step keeps their shared connection, and its own uncommitted changes."""

from __future__ import annotations

import asyncio
import sqlite3
import threading
from contextlib import closing, nullcontext, suppress

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, scoped_session, sessionmaker

from holdfast import Context, RetryPolicy, TerminalError, transaction_step
from holdfast._transactions import once, turns
from holdfast._transactions.drivers import resolved
from holdfast._transactions.libraries import sqlalchemy_names
from holdfast._transactions.wrapper import _run_here
from holdfast.testing import Engine, HandlerFailed
from tests.sdk.transactions.shops import ON_POSTGRES, ON_SQLITE, TAKE, Db, service_of
from tests.sdk.transactions.test_libraries import run_once

ONCE = RetryPolicy(max_attempts=1)
with_sessions = pytest.mark.parametrize(
    "shop", ["sqlite session", "sqlite async session", *ON_POSTGRES[-3::2]], indirect=True
)
pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")  # SQLModel prefers its own exec().


class Base(DeclarativeBase): ...


class Note(Base):
    __tablename__ = "note"
    id: Mapped[int] = mapped_column(primary_key=True)
    text: Mapped[str]


@pytest.fixture(autouse=True)
def note_table(shop):
    shop.query("CREATE TABLE note (id integer PRIMARY KEY, text text)")
    shop.query("INSERT INTO note VALUES (1, 'due')")


def notes(shop):
    return [text for (text,) in shop.query("SELECT text FROM note ORDER BY id")]


def conflict():
    error = sqlite3.OperationalError("database is locked")
    error.sqlite_errorcode = sqlite3.SQLITE_BUSY
    return error


async def run_caller(shop, caller, body, *, lend=lambda given: given, retry=ONCE, **options):
    """Run ``caller`` as a step, with a connection and with ``body`` as a transaction step on that connection."""

    async def in_task():
        given = await resolved(shop.connect()())
        step = shop.step(body, lambda: lend(given), **options)
        try:
            await caller(Db(given), lambda *args: resolved(step(*args)))
        finally:
            await resolved(given.close())

    await run_once(in_task if shop.is_async else lambda: _run_here(in_task()), retry=retry)


@pytest.mark.parametrize("shop", [*ON_SQLITE, "sqlite connection", *ON_POSTGRES], indirect=True)
async def test_the_callers_writes_stay_pending_after_a_failure_and_are_committed_after_a_repetition(shop):
    errors = [ValueError(), ValueError(), conflict()]

    async def take(db, number):
        await db.run(TAKE)
        if errors:
            raise errors.pop(0)

    async def caller(db, step):
        for number, ending in ((2, "rollback"), (3, "commit"), (4, "commit")):
            block = db.given.transaction() if shop.library == "asyncpg" else None
            if block is not None:
                await block.start()
            elif "autocommit" in shop.library:
                await db.run("BEGIN")
            await db.run(f"INSERT INTO note VALUES ({number}, 'note {number}')")
            with suppress(ValueError):
                await step(number)
            await Db(block or db.given).call(ending)
        await step(5)
        await db.run("SELECT 1")

    await run_caller(shop, caller, take, identity=lambda *numbers: numbers)
    assert (notes(shop), shop.taken) == (["due", "note 3", "note 4"], 2)


@with_sessions
@pytest.mark.parametrize("ending", ["raises", "commits and raises", "fails to flush", "rolls back"])
async def test_the_callers_rows_stay_in_its_session_with_their_changes(shop, ending):
    shop.query("INSERT INTO note VALUES (2, 'obsolete')")

    async def take(db):
        await db.run(TAKE)
        db.given.add(Note(id=9, text="of the step"))
        if ending == "rolls back":
            return await db.call("rollback")
        if ending == "fails to flush":
            return db.given.add(Note(id=9, text="duplicate"))
        if ending == "commits and raises":
            await db.call("commit")
        raise ValueError

    async def caller(db, step):
        changed, obsolete, new = await db.call("get", Note, 1), await db.call("get", Note, 2), Note(id=3, text="new")
        await db.call("delete", obsolete)
        changed.text = "paid"
        db.given.add(new)
        with suppress(ValueError, sa.exc.IntegrityError):
            await step()
        new.text = "changed afterwards"
        await db.call("commit")

    await run_caller(shop, caller, take, lend=nullcontext)
    assert (notes(shop), shop.taken) == (["paid", "changed afterwards"], 0)


@with_sessions
@pytest.mark.parametrize("expires", [True, False])
async def test_the_function_does_not_read_what_the_caller_has_cached(shop, expires):
    shop.query("INSERT INTO note VALUES (2, 'due')")

    async def append(db):
        (await db.call("get", Note, 1)).text += "!"
        for note in await db.call("scalars", sa.select(Note)):
            note.text += "?"

    async def caller(db, step):
        getattr(db.given, "sync_session", db.given).expire_on_commit = expires
        cached = list(await db.call("scalars", sa.select(Note)))
        shop.query("UPDATE note SET text = 'paid'")
        await step()
        assert all(each in db.given for each in cached)

    await run_caller(shop, caller, append)
    assert notes(shop) == ["paid!?", "paid?"]


@pytest.mark.parametrize("shop", [ON_POSTGRES[0], *ON_POSTGRES[-3:]], indirect=True)
@pytest.mark.parametrize(
    "statement",
    [
        "SELECT pg_terminate_backend(pg_backend_pid())",
        "DO $$ BEGIN RAISE serialization_failure; END $$",
        "CREATE TABLE late (id integer UNIQUE INITIALLY DEFERRED)|INSERT INTO late VALUES (1), (1)",
    ],
    ids=["connection lost", "lasting conflict", "commit refused"],
)
async def test_a_caller_that_has_lost_its_transaction_runs_again_whatever_it_catches(shop, statement):
    runs = []

    async def take(db):
        for each in [TAKE, *statement.split("|")] if len(runs) == 1 else [TAKE]:
            await db.run(each)

    async def caller(db, step):
        runs.append(await db.run("UPDATE note SET text = text || '!'"))
        with suppress(Exception):
            await step()

    await run_caller(shop, caller, take, retry=RetryPolicy(0.01, max_attempts=2))
    assert (notes(shop), shop.taken, len(runs)) == (["due!"], 1, 2)


async def test_a_function_that_ends_the_callers_transaction_pauses_the_invocation(shop):
    async def take(db):
        with suppress(Exception):
            await db.run("INSERT OR ROLLBACK INTO stock (rowid) VALUES (1)")
        await db.run(TAKE)

    async def caller(db, step):
        await db.run("UPDATE note SET text = 'paid'")
        with suppress(Exception):
            await step()

    with pytest.raises(HandlerFailed, match="ends its"):
        await run_caller(shop, caller, take)


@pytest.mark.parametrize("shop", ["sqlite session"], indirect=True)
async def test_a_threads_scoped_session_lasts_as_long_as_the_calling_step(shop):
    sessions, commits, used = scoped_session(sessionmaker(shop.engine())), [], []

    @transaction_step(sessions)
    def take(session, fails: bool) -> None:
        session.execute(sa.text(TAKE))
        if fails:
            raise TerminalError("sold out")

    def caller() -> None:
        take(False)
        assert not sessions.registry.has()
        used.append(sessions())
        sa.event.listen(sessions(), "after_commit", lambda _: commits.append((notes(shop), shop.taken)))
        note = sessions.get(Note, 1)
        take(False)
        note.text = "paid"
        take(False)
        note.text = "never committed"
        take(True)

    with pytest.raises(TerminalError, match="sold out"):
        await run_once(caller, retry=ONCE)
    assert commits == [(["due"], 2), (["paid"], 3)]
    assert not used[0].in_transaction()


async def test_new_connections_are_closed_and_only_one_is_opened_to_find_that_out(shop):
    opened = []

    def connect():
        opened.append(sqlite3.connect(shop.address, check_same_thread=False))
        return opened[-1]

    step = transaction_step(connect)(lambda db: db.execute(TAKE).rowcount)
    assert await run_once(lambda: [step() for _ in range(3)]) == [1, 1, 1]
    assert len(opened) == 4
    for each in opened:
        with pytest.raises(sqlite3.ProgrammingError, match="closed"):
            each.cursor()


async def test_after_the_first_call_connections_are_opened_in_parallel(shop):
    meetings = []

    def connect():
        for each in meetings:
            each.wait(turns.WAIT_SECONDS_MAX / 2)
        return closing(sqlite3.connect(shop.address))

    step = transaction_step(connect)(lambda db: db.execute(TAKE).rowcount)

    async def order(ctx: Context):
        await ctx.run(lambda: [step()])
        meetings[:] = meetings or [threading.Barrier(2)]
        await asyncio.gather(*(ctx.step(retry=ONCE)(lambda: [step()]) for _ in range(2)))

    services, handler = service_of(order)
    async with Engine(services) as engine:
        await engine.call(handler)
    assert shop.taken == 3


@pytest.mark.parametrize("is_async", [False, True])
async def test_finding_that_out_does_not_wait_for_a_pool_of_one_connection(shop, is_async):
    pool, timeouts = {"pool_size": 1, "max_overflow": 0, "pool_timeout": 0.01}, []
    engine = sa.create_engine(f"sqlite:///{shop.address}", **pool)
    async_engine = create_async_engine(f"sqlite+aiosqlite:///{shop.address}", **pool)

    async def connect():
        try:
            return async_engine.connect() if is_async else engine.connect()
        except sa.exc.TimeoutError as error:
            timeouts.append(error)
            raise

    async def take(db) -> None:
        await resolved(db.exec_driver_sql(TAKE))

    async def caller() -> None:
        await transaction_step(connect)(take)()

    step = transaction_step(lambda: _run_here(connect()))(lambda db: _run_here(take(db)))
    await run_once(caller if is_async else lambda: [step()])
    assert (timeouts, shop.taken, engine.pool.checkedout(), async_engine.pool.checkedout()) == ([], 1, 0, 0)
    engine.dispose()
    await async_engine.dispose()


@pytest.mark.parametrize("shop", ["sqlite session"], indirect=True)
@pytest.mark.parametrize("is_renamed", [False, True])
async def test_a_changed_private_name_of_sqlalchemy_causes_one_warning(shop, is_renamed, monkeypatch, caplog):
    if is_renamed:
        monkeypatch.setattr(sa.Connection, "get_nested_transaction", lambda self: self._renamed)
    sqlalchemy_names.warn_of_missing_names.cache_clear()
    step = transaction_step(shop.connect())(lambda session: session.connection().exec_driver_sql(TAKE).rowcount)
    assert await run_once(lambda: [step(), step()]) == [1, 1]
    assert caplog.text.count("private names") == is_renamed


@pytest.mark.parametrize("shop", ["sqlite session", ON_POSTGRES[-3]], indirect=True)
async def test_the_callers_own_block_survives_a_failure_and_refuses_changes_after_a_commit(shop):
    async def take(db, fails):
        await db.run(TAKE)
        if fails:
            raise ValueError

    async def caller(db, step):
        with db.given.begin(), db.given.begin_nested(), suppress(ValueError):
            db.given.add(Note(id=2, text="kept"))
            await step(True)
        with db.given.begin():
            note = db.given.get(Note, 1)
            note.text = "paid"
            await step(False)
            with pytest.raises(sa.exc.InvalidRequestError, match="closed transaction"):
                note.text = "too late"

    await run_caller(shop, caller, take)
    assert (notes(shop), shop.taken) == (["paid", "kept"], 1)


@with_sessions
@pytest.mark.parametrize("has_changes", [False, True])
async def test_a_helper_that_closes_the_session_leaves_the_callers_rows_in_it(shop, has_changes):
    shop.query("INSERT INTO note VALUES (2, 'due')")

    async def take(db):
        await db.run(TAKE)
        await db.call("commit")
        (await db.call("get", Note, 2)).text = "discarded"
        await db.call("close")

    async def caller(db, step):
        rows = [await db.call("get", Note, number) for number in (1, 2)]
        if has_changes:
            rows[0].text = "paying"
        await step()
        rows[0].text = "paid"
        await db.call("commit")

    await run_caller(shop, caller, take)
    assert (notes(shop), shop.taken) == (["paid", "due"], 1)


async def test_a_helper_that_removes_the_scoped_session_leaves_it_to_the_caller(shop):
    sessions = scoped_session(sessionmaker(shop.engine()))

    def caller() -> None:
        note = sessions.get(Note, 1)
        transaction_step(sessions)(lambda _: sessions.remove())()
        note.text = "paid"
        sessions.commit()

    await run_once(caller, retry=ONCE)
    assert notes(shop) == ["paid"]


async def test_writes_after_a_helper_has_removed_the_scoped_session_stay_in_the_transaction(shop):
    sessions, errors = scoped_session(sessionmaker(shop.engine())), [ConnectionError()]

    @transaction_step(sessions)
    def take(_) -> None:
        sessions.remove()
        sessions.execute(sa.text(TAKE))
        sessions.commit()
        if errors:
            raise errors.pop()
        sessions.get(Note, 1).text = "paid"

    await run_once(take, retry=RetryPolicy(0.01, max_attempts=2))
    assert (notes(shop), shop.taken) == (["paid"], 1)
    sessions()
    sessions.remove()
    assert not sessions.registry.has()


async def test_a_locked_file_repeats_a_caller_that_looks_for_its_earlier_calls(shop, monkeypatch):
    monkeypatch.setattr(once, "TRIES_MAX", 1)
    runs = []

    @transaction_step(lambda: sqlite3.connect(shop.address, timeout=0), identity=lambda number: number)
    def take(db, number: int) -> None:
        db.execute(TAKE)

    def caller() -> None:
        runs.append(1)
        with closing(sqlite3.connect(shop.address)) as other, suppress(Exception):  # Django's tasks catch all errors.
            if len(runs) == 1:
                other.execute("BEGIN IMMEDIATE")
            take(1)

    await run_once(caller, retry=RetryPolicy(max_attempts=2))
    assert (len(runs), shop.taken) == (2, 1)
