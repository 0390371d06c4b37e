"""Inside a step, commits, rollbacks and nested transactions give the same rows and errors as with the plain library."""

from __future__ import annotations

import subprocess
import sys
from contextlib import asynccontextmanager, nullcontext
from functools import partial

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import async_sessionmaker
from sqlalchemy.orm import declarative_base, sessionmaker

from holdfast._transactions.drivers import resolved
from tests.repository.sources import ROOT
from tests.sdk.transactions.sequences import OPERATIONS, Player, compare, entered, sequences
from tests.sdk.transactions.shops import ON_POSTGRES, ON_SQLITE, Db

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("length", [2, pytest.param(3, marks=pytest.mark.long)])]


class Mark(declarative_base()):
    __tablename__ = "mark"
    side = sa.Column(sa.Text, primary_key=True)
    sequence = sa.Column(sa.Text, primary_key=True)
    place = sa.Column(sa.Integer, primary_key=True)


class Sqlite(Player):
    @asynccontextmanager
    async def block(self):
        await self.db.run('/* any spelling */ savepoint "Part"')
        try:
            yield
        except Exception:
            await self.db.run("ROLLBACK TRANSACTION TO part")
            raise
        finally:
            await self.db.run("RELEASE SAVEPOINT part;")

    async def begin(self):
        await self.db.run("begin immediate")
        await self.write()

    async def script(self):
        write = self.insert(self.place)
        await self.db.call("executescript", f"SELECT ';'; BEGIN; {write}; END; BEGIN; {write}; ROLLBACK; -- ;\n{write}")

    async def with_db(self):
        with self.db.given as db:
            db.cursor().executemany(self.insert(self.place), [()])

    async def with_db_fail(self):
        with self.db.given:
            await self.write()
            await self.fail()


class Psycopg(Player):
    async def nested_commit(self):
        async with self.block():
            await self.write()
            await self.commit()

    async def pipeline(self):
        await self.commit()
        async with entered(self.db.given.pipeline()):
            for operation in (self.write, self.commit, self.write, self.rollback):
                await operation()


class Asyncpg(Player):
    async def commit(self, ending="commit"):
        await (transaction := self.db.given.transaction()).start()
        if self.place < len(self.sequence):
            await self.write()
        await getattr(transaction, ending)()

    async def rollback(self):
        await self.commit("rollback")


class Core(Player):
    def block(self):
        return entered(self.db.given.begin_nested())

    async def begin(self):
        if self.side == "plain":  # It refuses a second begin(), which a step allows.
            await self.commit()
        async with entered(self.db.given.begin()):
            await self.write()


class Orm(Core):
    async def add(self):
        self.db.given.add(Mark(side=self.side, sequence=" ".join(self.sequence), place=self.place))

    async def flush_fail(self):
        self.db.given.add(Mark(side=self.side, sequence="", place=-1 - self.place))
        await self.db.call("flush")

    async def close(self):
        await self.db.call("close")


def player_and_operations(library):
    if library.endswith("session"):
        return Orm, (*OPERATIONS, "begin", "add", "flush_fail", "close")
    if library.endswith("connection"):
        return Core, (*OPERATIONS, "begin")
    if "sqlite" in library:
        return Sqlite, (*OPERATIONS, "begin", "script", *("with_db", "with_db_fail") * (library != "aiosqlite"))
    # In autocommit mode, a failed statement outside a block fails the step instead. test_savepoints.py shows that.
    operations = [each for each in OPERATIONS if each != "fail" or library in ("psycopg", "psycopg async")]
    return (Asyncpg, operations) if library == "asyncpg" else (Psycopg, (*operations, "nested_commit", "pipeline"))


@asynccontextmanager
async def one_connection(shop):
    """All sequences share it, so a step must leave it as it was."""
    if shop.library.endswith(("session", "connection")):
        engine = shop.engine(poolclass=sa.AsyncAdaptedQueuePool if shop.is_async else sa.QueuePool)
        if shop.is_sqlite:  # Otherwise sqlite3 begins too late for SQLAlchemy's savepoints.
            blocking = getattr(engine, "sync_engine", engine)
            sa.event.listen(blocking, "connect", lambda raw, _: raw.cursor().execute("PRAGMA synchronous = OFF"))
            sa.event.listen(blocking, "begin", lambda connection: connection.exec_driver_sql("BEGIN"))
        sessions = (async_sessionmaker if shop.is_async else sessionmaker)(engine)
        connect, close = sessions if shop.library.endswith("session") else engine.connect, engine.dispose
    else:
        connection = await resolved(shop.connect(**{"check_same_thread": False} if shop.is_sqlite else {})())
        if shop.is_sqlite:
            await Db(connection).run("PRAGMA synchronous = OFF")
        connect, close = partial(nullcontext, connection), connection.close
    try:
        yield connect
    finally:
        await resolved(close())


@pytest.mark.filterwarnings("ignore:Session's state has been changed")
@pytest.mark.parametrize("shop", [*ON_SQLITE, "sqlite connection", *ON_POSTGRES], indirect=True)
@pytest.mark.sampled(2)
async def test_a_step_agrees_with_the_plain_library(shop, length):
    player, operations = player_and_operations(shop.library)

    async def plain(sequence):
        async with entered(connect()) as given:
            return await player(Db(given), "plain", sequence).play()

    async def play(db, sequence):
        return await player(db, "step", sequence).play()

    async with one_connection(shop) as connect:
        await compare(shop, sequences(operations, length), plain, shop.step(play, connect))


@pytest.mark.parametrize("shop", ["sqlite3", ON_POSTGRES[0]], indirect=True)
def test_a_step_agrees_with_plain_django(shop, length):
    command = [sys.executable, "-m", "tests.sdk.transactions.django_sequences", shop.library, shop.address, str(length)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=280, check=False)
    assert done.returncode == 0, done.stderr
