"""With each database library, a transaction step commits once, or is refused with nothing written."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
import threading
from contextlib import suppress

import pytest

from holdfast import Context, RetryPolicy, TerminalError, transaction_step, transactions
from holdfast.testing import Engine, HandlerFailed
from tests.repository.sources import ROOT
from tests.sdk.transactions.shops import ON_POSTGRES, ON_SQLITE, TAKE, service_of

with_each_library = pytest.mark.parametrize("shop", ON_SQLITE + ON_POSTGRES, indirect=True)


async def run_once(step, *args, **options):
    async def order(ctx: Context):
        return await ctx.step(**options)(step, *args)

    services, handler = service_of(order)
    async with Engine(services) as engine:
        return await engine.call(handler)


@with_each_library
async def test_writes_happen_once_through_crashes_and_an_error_rolls_them_back(shop):
    calls = []

    async def take(db, number):
        await db.run(TAKE)
        calls.append(number)
        if number == 3:
            raise TerminalError("sold out")
        return [number, len(calls)] if number else None

    step = shop.step(take)

    async def order(ctx: Context) -> list:
        results = [await ctx.run(step, number) for number in (0, 1, 1, 2)]
        with suppress(TerminalError):
            await ctx.run(step, 3)
        return results

    services, handler = service_of(order)
    async with Engine(services, crash_rate=0.6, seed=1) as engine:
        assert await engine.call(handler) == [None, [1, 2], [1, 3], [2, 4]]
    assert (shop.taken, shop.rows) == (4, 5)


async def sends_commit(db):
    await db.run("COMMIT")


async def hides_its_commit(db):
    with suppress(Exception):
        await db.run("COMMIT")


async def sends_rollback(db):
    await db.run("ROLLBACK")


async def returns_a_connection(db):
    return db


@with_each_library
async def test_a_function_that_ends_its_transaction_or_returns_no_data_is_refused_with_nothing_written(shop):
    for mistake in (sends_commit, hides_its_commit, sends_rollback, returns_a_connection):
        calls = []

        async def take(db, mistake=mistake, calls=calls):
            calls.append(await db.run(TAKE))
            return await mistake(db)

        with pytest.raises(HandlerFailed, match="can't be stored" if mistake is returns_a_connection else "ends its"):
            await run_once(shop.step(take))
        assert (mistake, len(calls), shop.taken, shop.rows) == (mistake, 1, 0, 0)


@with_each_library
@pytest.mark.parametrize("ending", ["ROLLBACK", "COMMIT"])
async def test_nothing_is_written_after_the_function_has_ended_its_transaction_in_sql(shop, ending):
    async def take(db):
        for statement in (TAKE, ending, TAKE, f"WITH unused AS (SELECT 1) {TAKE}", "BEGIN", TAKE, "COMMIT"):
            with suppress(Exception):
                await db.run(statement)

    with pytest.raises(HandlerFailed, match="ends its"):
        await run_once(shop.step(take))
    assert shop.taken == shop.rows == 0


@pytest.mark.parametrize("shop", ON_SQLITE, indirect=True)
async def test_nothing_is_written_after_a_conflict_clause_has_rolled_back(shop):
    async def take(db):
        with suppress(Exception):
            await db.run("INSERT OR ROLLBACK INTO stock (rowid) VALUES (1)")
        await db.run(TAKE)

    with pytest.raises(HandlerFailed, match="ends its"):
        await run_once(shop.step(take))
    assert shop.taken == shop.rows == 0


@pytest.mark.parametrize("shop", ["sqlite session", ON_POSTGRES[-3]], indirect=True)
async def test_a_session_is_not_flushed_after_a_rollback_in_sql(shop):
    from sqlalchemy import text
    from sqlalchemy.orm import registry
    from sqlmodel import Field, SQLModel

    class Base(SQLModel, registry=registry()): ...

    class Stock(Base, table=True):
        count: int = Field(primary_key=True)

    def add(session) -> None:
        session.execute(text("ROLLBACK"))
        session.add(Stock(count=1))

    options = {"connect_args": {"isolation_level": None}} if shop.is_sqlite else {}
    with pytest.raises(HandlerFailed, match="ends its"):
        await run_once(transaction_step(shop.connect(**options))(add))
    assert len(shop.query("SELECT * FROM stock")) == 1


@pytest.mark.parametrize("shop", [ON_POSTGRES[3]], indirect=True)
async def test_a_prepared_statement_is_refused_after_a_rollback_and_the_pool_stays_usable(shop):
    import asyncpg

    async def take(db, ending):
        prepared = await db.given.prepare(TAKE)
        await db.run(ending)
        await prepared.fetch()

    async with asyncpg.create_pool(shop.address, min_size=1, max_size=1) as pool:
        step = shop.step(take, pool.acquire)
        with pytest.raises(HandlerFailed, match="ends its"):
            await run_once(step, "ROLLBACK")
        await run_once(step, "SELECT 1")
    assert shop.taken == shop.rows == 1


@pytest.mark.parametrize("shop", [ON_POSTGRES[1]], indirect=True)
async def test_a_rollback_inside_a_nested_block_is_refused(shop):
    async def take(db):
        with db.given.transaction():
            await db.run("ROLLBACK")
            await db.run(TAKE)

    with pytest.raises(HandlerFailed, match="ends its"):
        await run_once(shop.step(take))
    assert shop.taken == shop.rows == 0


@with_each_library
async def test_a_savepoint_is_allowed(shop):
    async def take(db):
        for statement in (TAKE, "SAVEPOINT part", TAKE, "ROLLBACK TO part"):
            await db.run(statement)

    await run_once(shop.step(take))
    assert shop.taken == 1


@pytest.mark.parametrize("shop", ON_POSTGRES, indirect=True)
@pytest.mark.parametrize("code", ["serialization_failure", "deadlock_detected"])
async def test_a_conflict_is_retried_without_using_up_an_attempt(shop, code):
    calls = []

    async def take(db):
        calls.append(await db.run(TAKE))
        if len(calls) < 3:
            await db.run(f"DO $$ BEGIN RAISE {code}; END $$")

    await run_once(shop.step(take), retry=RetryPolicy(max_attempts=1))
    assert (len(calls), shop.taken) == (3, 1)


@pytest.mark.needs("postgresql")
@pytest.mark.parametrize("shop", ["postgres session"], indirect=True)
@pytest.mark.parametrize("isolation", ["READ COMMITTED", "SERIALIZABLE"])
async def test_the_second_of_two_executions_at_once_waits_and_gets_the_first_ones_result(shop, isolation):
    calls, may_commit = [], threading.Event()

    async def take(db):
        calls.append(await db.run(TAKE))
        assert may_commit.wait(30)
        return len(calls)

    step = shop.step(take, shop.connect(isolation_level=isolation))

    async def twice() -> list[int]:
        """Each thread stands for an execution, with draws of its own."""
        from holdfast._handler.steps.model.references import STEP_DRAWS

        def execute():
            STEP_DRAWS.set(STEP_DRAWS.get().for_part(b""))
            return step()

        both = asyncio.gather(asyncio.to_thread(execute), asyncio.to_thread(execute))
        while not shop.query("SELECT 1 FROM pg_locks WHERE NOT granted") and not both.done():  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        may_commit.set()
        return await both

    assert await run_once(twice) == [1, 1]
    assert shop.taken == 1


@pytest.mark.parametrize("shop", ["sqlite session", "sqlite async session", *ON_POSTGRES[-3::2]], indirect=True)
async def test_a_new_row_is_returned_with_what_the_database_gave_it(shop):
    from sqlalchemy.orm import registry
    from sqlmodel import Field, SQLModel

    class Base(SQLModel, registry=registry()): ...

    class Purchase(Base, table=True):
        id: int | None = Field(default=None, primary_key=True)
        item: str

    def add(session, purchase):
        session.add(purchase)
        return purchase

    async def add_async(session, purchase):
        return add(session, purchase)

    shop.query(f"CREATE TABLE purchase (id {'integer' if shop.is_sqlite else 'serial'} PRIMARY KEY, item text)")
    step = transaction_step(shop.connect())(add_async if shop.is_async else add)

    async def order(ctx: Context) -> list[int]:
        return [(await ctx.step(type=Purchase)(step, Purchase(item="tea"))).id for _ in range(3)]

    services, handler = service_of(order)
    async with Engine(services, crash_rate=0.6, seed=1) as engine:
        assert await engine.call(handler) == [1, 2, 3]
    assert shop.query("SELECT count(*) FROM purchase") == [(3,)]


@pytest.mark.parametrize("shop", ["sqlite session", "sqlite async session"], indirect=True)
async def test_a_plain_row_is_returned_with_the_columns_that_its_flush_has_expired(shop):
    from sqlalchemy import Column, Integer, String, func
    from sqlalchemy.orm import declarative_base

    class Purchase(declarative_base()):
        __tablename__ = "purchase"
        id = Column(Integer, primary_key=True)
        item = Column(String)

    def add(session):
        session.add(purchase := Purchase(item=func.upper("tea")))
        return purchase

    async def add_async(session):
        return add(session)

    shop.query("CREATE TABLE purchase (id integer PRIMARY KEY, item text)")
    step = transaction_step(shop.connect())(add_async if shop.is_async else add)

    async def order(ctx: Context) -> list[str]:
        return [f"{row.id} {row.item}" for row in [await ctx.step(type=Purchase)(step) for _ in range(3)]]

    services, handler = service_of(order)
    async with Engine(services, crash_rate=0.6, seed=1) as engine:
        assert await engine.call(handler) == ["1 TEA", "2 TEA", "3 TEA"]


@pytest.mark.parametrize("shop", ["sqlite session", ON_POSTGRES[-3]], indirect=True)
async def test_an_engine_in_autocommit_mode_writes_all_or_nothing(shop):
    async def take(db):
        await db.run(TAKE)
        raise TerminalError("sold out")

    with pytest.raises((TerminalError, HandlerFailed), match=r"sold out|AUTOCOMMIT"):
        await run_once(shop.step(take, shop.connect(isolation_level="AUTOCOMMIT")))
    assert shop.taken == 0
    assert shop.query("SELECT 1 FROM holdfast_transactions WHERE fence IS NULL") == []


@pytest.mark.parametrize("shop", [ON_POSTGRES[-3]], indirect=True)
async def test_serializable_steps_that_share_no_data_do_not_conflict(shop):
    calls, all_have_begun = [], threading.Barrier(3)

    async def insert(db, number):
        calls.append(await db.run(f"INSERT INTO stock VALUES ({number})"))
        if len(calls) <= 3:
            all_have_begun.wait(30)

    connect = shop.connect(isolation_level="SERIALIZABLE")
    step = shop.step(insert, connect)

    async def order(ctx: Context) -> None:
        await asyncio.gather(*(ctx.run(step, number) for number in range(3)))

    services, handler = service_of(order)
    with connect() as overlapping:  # PostgreSQL keeps the steps' predicate locks until this has ended.
        overlapping.connection().exec_driver_sql("SELECT 1")
        async with Engine(services) as engine:
            await engine.call(handler)
        assert shop.query("SELECT locktype FROM pg_locks WHERE mode = 'SIReadLock'") == []
    assert len(calls) == shop.rows == 3


TENANT = """
DROP SCHEMA IF EXISTS tenant CASCADE; DROP ROLE IF EXISTS tenant; CREATE ROLE tenant;
CREATE SCHEMA tenant AUTHORIZATION tenant; SET LOCAL ROLE tenant; SET LOCAL search_path = tenant;
CREATE TABLE sale (id integer); CREATE TABLE audit (who text);
CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN INSERT INTO audit VALUES (user); RETURN NULL; END';
CREATE CONSTRAINT TRIGGER note AFTER INSERT ON sale INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION note();
"""


@pytest.mark.parametrize("shop", [ON_POSTGRES[0], ON_POSTGRES[3], *ON_POSTGRES[-3::2]], indirect=True)
@pytest.mark.parametrize(("role", "calls_expected"), [("postgres", 2), ("tenant", 3)])
async def test_a_tenants_search_path_and_role_hold_until_the_commit(shop, role, calls_expected):
    shop.query(TENANT + transactions.schema("postgresql"))  # The tenant's table of the same name is not the step's.
    calls = []

    async def sell(db):
        for statement in ("SET LOCAL search_path = tenant", f"SET LOCAL ROLE {role}", "INSERT INTO sale VALUES (1)"):
            await db.run(statement)
        calls.append(role)

    step = shop.step(sell)
    for _ in range(2):
        await run_once(step, retry=RetryPolicy(max_attempts=1))
    assert shop.query("SELECT who FROM tenant.audit") == [(role,), (role,)]
    assert (shop.rows, len(calls)) == (2, calls_expected)


@pytest.mark.parametrize("shop", [ON_POSTGRES[0]], indirect=True)
async def test_the_tables_schema_may_have_any_name(shop):
    name = '"a :b%\\"'
    shop.query(f"CREATE SCHEMA {name}; ALTER TABLE holdfast_transactions SET SCHEMA {name}")

    def connect():
        connection = shop.connect()()
        connection.execute(f"SET search_path = {name}, public")
        return connection

    async def take(db):
        await db.run(TAKE)

    await run_once(shop.step(take, connect), retry=RetryPolicy(max_attempts=1))
    assert shop.taken == 1


@pytest.mark.parametrize("shop", [ON_POSTGRES[0], ON_POSTGRES[1], ON_POSTGRES[-3]], indirect=True)
async def test_a_function_that_begins_another_transaction_is_refused(shop):
    async def take(db):
        for statement in ("ROLLBACK", "BEGIN", "SET LOCAL session_replication_role = replica", TAKE):
            await db.run(statement)  # The third turns foreign keys off.

    with pytest.raises(HandlerFailed, match="ends its"):
        await run_once(shop.step(take))
    assert shop.taken == shop.rows == 0


@pytest.mark.parametrize("shop", ["sqlite session", "sqlite async session", ON_POSTGRES[-3]], indirect=True)
async def test_an_error_after_the_commit_is_reported_and_the_step_succeeds(shop, caplog):
    import sentry_sdk
    from sqlalchemy import event

    error, events = TerminalError("the mail was refused"), []

    def send_mail(_):
        raise error

    async def take(db):
        event.listen(getattr(db.given, "sync_session", db.given), "after_commit", send_mail)
        await db.run(TAKE)
        return "taken"

    sentry_sdk.init(before_send=lambda _, hint: events.append(hint["exc_info"][1]), default_integrations=False)
    try:
        assert await run_once(shop.step(take)) == "taken"
    finally:
        sentry_sdk.get_global_scope().set_client(None)
    logged = [(each.levelname, each.exc_info[1]) for each in caplog.records if each.exc_info]
    assert (logged, events, shop.taken) == ([("ERROR", error)], [error], 1)


async def test_the_scoped_session_of_flask_sqlalchemy(shop):
    from flask import Flask
    from flask_sqlalchemy import SQLAlchemy
    from sqlalchemy import NullPool, text

    from holdfast.flask import ApplicationContext

    app = Flask(__name__)
    app.config["SQLALCHEMY_DATABASE_URI"] = f"sqlite:///{shop.address}"
    db = SQLAlchemy(app, engine_options={"poolclass": NullPool})

    def take(session) -> None:
        db.session.execute(text(TAKE))

    steps = [transaction_step(connect)(take) for connect in (db.session, lambda: db.session)]

    async def order(ctx: Context) -> None:
        for step in steps:
            await ctx.run(step)

    services, handler = service_of(order)
    async with Engine(services, crash_rate=0.6, seed=1, interceptors=[ApplicationContext(app)]) as engine:
        await engine.call(handler)
    assert shop.taken == shop.rows == 2


@pytest.mark.slow
@pytest.mark.parametrize("shop", ["sqlite3", ON_POSTGRES[0]], indirect=True)
def test_django(shop):
    shop.query("DROP TABLE holdfast_transactions")
    command = [sys.executable, "-m", "tests.sdk.transactions.django_shop", shop.address]
    done = subprocess.run(command, cwd=ROOT, env=os.environ, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, done.stderr
    assert done.stderr.count("ConnectionError: the mail was refused") == 1
    assert "is checked" not in done.stderr
    assert shop.taken == shop.rows == 4
