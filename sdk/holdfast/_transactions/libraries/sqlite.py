"""The driver for sqlite3 and aiosqlite, and the guard that every library needs on SQLite."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Sequence
from contextlib import asynccontextmanager, nullcontext
from typing import Any

from holdfast._transactions.drivers import (
    Driver,
    Need,
    TransactionEnded,
    Values,
    has_sqlite_changes,
    is_open,
    overriding,
    resolved,
)
from holdfast._transactions.libraries.sqlite_proxy import proxy_of

_SQLITE_OK, _SQLITE_DENY, _SQLITE_TRANSACTION = 0, 1, 22  # These are for an authorizer.


@asynccontextmanager
async def sqlite_guard(connection: Any, refused: Sequence[str] = ("COMMIT",)) -> AsyncGenerator[None]:
    """Make SQLite refuse these statements, since it checks no foreign key by default. Raises TransactionEnded.

    Refusing ``BEGIN`` also refuses what would begin a transaction implicitly, as after ``INSERT OR ROLLBACK``."""
    seen: list[str | None] = []

    def authorize(action: int, operation: str | None, *_: object) -> int:
        would_begin = "BEGIN" in refused and not connection.in_transaction
        if not would_begin and (action != _SQLITE_TRANSACTION or operation not in refused):
            return _SQLITE_OK
        seen.append(operation)
        return _SQLITE_DENY

    await resolved(connection.set_authorizer(authorize))
    try:
        yield
    except Exception as error:
        if seen:
            raise TransactionEnded from error
        raise
    finally:
        if is_open(connection):
            await resolved(connection.set_authorizer(None))
    if seen:
        raise TransactionEnded


class Sqlite(Driver):
    @property
    def is_sqlite(self) -> bool:
        return True

    @asynccontextmanager
    async def transaction(self) -> AsyncGenerator[None]:
        """This sends statements, because ``commit()`` does nothing for a connection with ``autocommit=True``."""
        connection = self.connection
        if not connection.in_transaction:
            await resolved(connection.execute("BEGIN IMMEDIATE"))
        try:
            yield
            await resolved(connection.execute("COMMIT"))
        finally:
            if is_open(connection) and connection.in_transaction:
                await resolved(connection.execute("ROLLBACK"))

    async def has_changes(self) -> bool:
        return has_sqlite_changes(self.connection)

    @asynccontextmanager
    async def lend(self) -> AsyncGenerator[None]:
        """aiosqlite passes each call on to a connection of sqlite3, so the proxy takes the place of that one."""
        is_async = hasattr(self.connection, "__aenter__")
        holder, name = (self.connection, "_connection") if is_async else (self, "connection")
        async with sqlite_guard(self.connection, ("BEGIN", "COMMIT", "ROLLBACK")):
            stand_in: Any = nullcontext if Need.REAL_CONNECTION in self.needs else proxy_of
            with stand_in(getattr(holder, name)) as lent, overriding(holder, **{name: lent}):
                yield

    async def change(self, statement: str, values: Values) -> int:
        return int((await resolved(self.connection.execute(statement, values))).rowcount)

    async def row(self, statement: str, values: Values) -> Sequence[Any] | None:
        cursor = await resolved(self.connection.execute(statement, values))
        cursor.row_factory = None
        return next(iter(await resolved(cursor.fetchall())), None)
