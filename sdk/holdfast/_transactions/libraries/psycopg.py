"""The driver for psycopg 3.

Its blocking and async connections share the generators that talk to the server. The driver replaces two of them, so
that ``commit()`` and ``rollback()`` keep their own checks, and their care for pipelines and prepared statements.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Generator, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from typing import Any, NoReturn, cast

from holdfast._transactions.drivers import (
    ALREADY_IN_TRANSACTION,
    POSTGRES_ABORTED,
    POSTGRES_HAS_WRITTEN,
    POSTGRES_IDLE,
    RELEASE,
    ROLLBACK_TO,
    SAVEPOINT,
    Driver,
    TransactionEnded,
    Values,
    overriding,
    resolved,
    with_percent_names,
)

_Exchange = Generator[Any, Any, Any]


async def _enter(stack: AsyncExitStack, manager: Any) -> Any:
    if isinstance(manager, AbstractAsyncContextManager):
        return await stack.enter_async_context(cast("AbstractAsyncContextManager[Any]", manager))
    return stack.enter_context(manager)


class Psycopg(Driver):
    def __init__(self, connection: Any, isolation: str | None) -> None:
        import psycopg
        from psycopg.rows import tuple_row

        super().__init__(connection, isolation)
        kind: Any = psycopg.AsyncCursor if isinstance(connection, psycopg.AsyncConnection) else psycopg.Cursor
        self._cursor = kind(connection, row_factory=tuple_row)  # The connection may have other factories.

    @asynccontextmanager
    async def transaction(self) -> AsyncGenerator[None]:
        """The block is only a savepoint if ``connect`` has run a statement, and a savepoint can't set the level."""
        has_begun = self.connection.pgconn.transaction_status != POSTGRES_IDLE
        if has_begun:
            await self.set_isolation()
        async with AsyncExitStack() as stack:
            await _enter(stack, self.connection.transaction())
            if not has_begun:
                await self.set_isolation()
            yield
        await resolved(self.connection.commit())

    async def has_changes(self) -> bool:
        if self.connection.pgconn.transaction_status == POSTGRES_IDLE:
            return False
        await self.set_isolation()  # After the query it would be too late.
        return await self.row(POSTGRES_HAS_WRITTEN, {}) is not None

    @asynccontextmanager
    async def lend(self) -> AsyncGenerator[None]:
        connection, inner = self.connection, _InnerTransaction(self)
        connection.add_notice_handler(inner.note)
        try:
            with overriding(
                connection,
                wait=inner.wait,
                close=connection.rollback,
                _start_query=inner.start_query,
                _exec_command=inner.exec_command,
                _num_transactions=0,  # The step's own block would forbid commit() and rollback().
            ):
                yield
        except Exception as error:
            if inner.has_refused:
                raise TransactionEnded from error
            raise
        finally:
            connection.remove_notice_handler(inner.note)
        if inner.has_refused:
            raise TransactionEnded

    async def change(self, statement: str, values: Values) -> int:
        await resolved(self._cursor.execute(with_percent_names(statement), values))
        return int(self._cursor.rowcount)

    async def row(self, statement: str, values: Values) -> Sequence[Any] | None:
        await resolved(self._cursor.execute(with_percent_names(statement), values))
        return cast("Sequence[Any] | None", await resolved(self._cursor.fetchone()))


class _InnerTransaction:
    """Holds the savepoint exactly while psycopg would be in a transaction that it has begun implicitly."""

    def __init__(self, driver: Driver) -> None:
        self._driver = driver
        self._connection = driver.connection
        self._wait = driver.connection.wait
        self._send: Callable[..., _Exchange] = driver.connection._exec_command
        self._has_savepoint = False
        self._has_seen_begin = False  # The function has sent BEGIN as SQL, which the server has ignored.
        self.has_refused = False

    def wait(self, exchange: _Exchange, *args: Any, **kwargs: Any) -> Any:
        """psycopg sends everything through this method."""
        if self._connection.pgconn.transaction_status == POSTGRES_IDLE:
            self._connection.pgconn.finish()  # Its open blocks can't be left in order otherwise. A pool replaces it.
            self._refuse()
        return self._wait(self._watch(exchange), *args, **kwargs)

    def _watch(self, exchange: _Exchange) -> _Exchange:
        try:
            return (yield from exchange)
        except Exception as error:
            self._driver.note_failure(error)
            raise

    def note(self, notice: Any) -> None:
        self._has_seen_begin |= notice.sqlstate == ALREADY_IN_TRANSACTION

    def start_query(self) -> _Exchange:
        if not (self._has_savepoint or self._connection.autocommit or self._connection._num_transactions):
            yield from self._send(SAVEPOINT)
            self._has_savepoint = True

    def exec_command(self, command: Any, *args: Any, **kwargs: Any) -> _Exchange:
        if command not in (b"COMMIT", b"ROLLBACK"):
            return (yield from self._send(command, *args, **kwargs))
        if self._connection._pipeline:  # The status is known only once the queued statements have run.
            yield from self._connection._pipeline._sync_gen()
        if self._has_savepoint:
            if command == b"ROLLBACK" or self._connection.pgconn.transaction_status == POSTGRES_ABORTED:
                yield from self._send(ROLLBACK_TO)  # PostgreSQL also answers the commit of a failed transaction so.
            yield from self._send(RELEASE)
        elif command == b"ROLLBACK" and self._has_seen_begin:
            self._refuse()
        self._has_savepoint = self._has_seen_begin = False
        return None

    def _refuse(self) -> NoReturn:
        self.has_refused = True
        raise TransactionEnded
