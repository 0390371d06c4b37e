"""What a transaction step needs from each database library, and how it keeps the function from ending the transaction.

One class serves a library's blocking and async forms. With a blocking connection its coroutines never suspend, so a
thread runs them without an event loop. No library is imported before one of its connections is seen.
"""

from __future__ import annotations

import re
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from functools import cache
from inspect import isawaitable
from typing import Any, NoReturn, TypeVar, cast

from holdfast._transactions.table import GUARD_CONSTRAINT
from holdfast.errors import UsageError

T = TypeVar("T")
Values = Mapping[str, object]

_PARAMETER = re.compile(r":(\w+)")
_SERIALIZATION_FAILURE, _DEADLOCK, _FOREIGN_KEY_VIOLATION, _UNDEFINED_TABLE = "40001", "40P01", "23503", "42P01"
_INSUFFICIENT_PRIVILEGE = "42501"
_POSTGRES_IDLE = 0  # The transaction status of psycopg 2 and 3 outside a transaction.
_SQLITE_OK, _SQLITE_DENY, _SQLITE_TRANSACTION = 0, 1, 22  # These are for an authorizer.
_SQLITE_ERROR, _SQLITE_BUSY, _SQLITE_LOCKED = 1, 5, 6  # These are result codes.


class TransactionEnded(Exception):
    """The step's function has committed or rolled back, or has tried to."""


class Driver:
    """One connection or session. Statements have parameters like ``:name``."""

    def __init__(self, connection: Any) -> None:
        self.connection = connection
        """What the step's function gets."""
        self.has_committed = False
        """The database has confirmed the commit. `transaction` sets this if hooks run afterwards, which may raise."""

    @property
    def is_sqlite(self) -> bool:
        """Whether the database is SQLite rather than PostgreSQL. Valid once the transaction has begun."""
        return False

    def transaction(self) -> AbstractAsyncContextManager[None]:
        """Return a block that commits at its end, or rolls back if it raises."""
        raise NotImplementedError

    @asynccontextmanager
    async def guard(self) -> AsyncGenerator[None]:
        """Return the block for the step's function. Raises TransactionEnded."""
        yield

    async def change(self, statement: str, values: Values) -> int:
        """Return the number of rows that the statement has changed."""
        raise NotImplementedError

    async def row(self, statement: str, values: Values) -> Sequence[Any] | None:
        raise NotImplementedError

    async def after_flush(self, function: Callable[[], T]) -> T:
        """Send the writes that an ORM holds back, and call ``function``, which may load attributes of its objects."""
        return function()


async def resolved(value: Any) -> Any:
    return await value if isawaitable(value) else value


async def _enter(stack: AsyncExitStack, manager: Any) -> Any:
    if isinstance(manager, AbstractAsyncContextManager):
        return await stack.enter_async_context(cast("AbstractAsyncContextManager[Any]", manager))
    return stack.enter_context(manager)


@cache
def with_percent_names(statement: str) -> str:
    return _PARAMETER.sub(r"%(\1)s", statement)


def require_transaction(connection: Any) -> None:
    """Raise TransactionEnded if the database has reported that this open connection is outside a transaction.

    PostgreSQL can't be made to refuse a ``ROLLBACK``, and would commit the statements that follow it. So the guards ask
    this before each statement, which costs no round trip. A session that is read-only by default would do too, but
    behind a pooler that setting reaches other clients."""
    if _library_of(connection.__class__) in ("sqlite3", "aiosqlite"):
        has_ended = _is_open(connection) and not connection.in_transaction
    elif hasattr(connection, "is_in_transaction"):  # asyncpg
        has_ended = not connection.is_closed() and not connection.is_in_transaction()
    else:
        has_ended = getattr(getattr(connection, "info", None), "transaction_status", None) == _POSTGRES_IDLE
    if has_ended:
        raise TransactionEnded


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
        if _is_open(connection):
            await resolved(connection.set_authorizer(None))
    if seen:
        raise TransactionEnded


def _is_open(sqlite: Any) -> bool:
    import sqlite3

    try:
        return sqlite.total_changes is not None
    except (sqlite3.ProgrammingError, ValueError):  # The second is that of aiosqlite.
        return False


class _Sqlite(Driver):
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
            if _is_open(connection) and connection.in_transaction:
                await resolved(connection.execute("ROLLBACK"))

    def guard(self) -> Any:
        return sqlite_guard(self.connection, ("BEGIN", "COMMIT", "ROLLBACK"))

    async def change(self, statement: str, values: Values) -> int:
        return int((await resolved(self.connection.execute(statement, values))).rowcount)

    async def row(self, statement: str, values: Values) -> Sequence[Any] | None:
        cursor = await resolved(self.connection.execute(statement, values))
        cursor.row_factory = None
        return next(iter(await resolved(cursor.fetchall())), None)


class _Psycopg(Driver):
    def __init__(self, connection: Any) -> None:
        import psycopg
        from psycopg.rows import tuple_row

        super().__init__(connection)
        kind: Any = psycopg.AsyncCursor if isinstance(connection, psycopg.AsyncConnection) else psycopg.Cursor
        self._cursor = kind(connection, row_factory=tuple_row)  # The connection may have other factories.

    @asynccontextmanager
    async def transaction(self) -> AsyncGenerator[None]:
        async with AsyncExitStack() as stack:
            await _enter(stack, self.connection.transaction())
            yield
        await resolved(self.connection.commit())  # The block was only a savepoint if `connect` has run a statement.

    @asynccontextmanager
    async def guard(self) -> AsyncGenerator[None]:
        """psycopg refuses both methods in its block too, but with an error that it also has for other mistakes."""
        refusals: list[TransactionEnded] = []

        def refuse() -> NoReturn:
            refusals.append(TransactionEnded())
            raise refusals[-1]

        def wait_in_transaction(*args: Any, **kwargs: Any) -> Any:
            """psycopg sends everything through ``wait``."""
            if connection.pgconn.transaction_status == _POSTGRES_IDLE:
                connection.pgconn.finish()  # Its open blocks can't be left in order otherwise. A pool replaces it.
                refuse()
            return wait(*args, **kwargs)

        connection, wait = self.connection, self.connection.wait
        connection.commit = connection.rollback = refuse
        connection.wait = wait_in_transaction
        try:
            yield
        except Exception as error:
            if refusals and connection.closed:
                raise TransactionEnded from error
            raise
        finally:
            del connection.commit, connection.rollback, connection.wait
        if refusals:
            raise refusals[0]

    async def change(self, statement: str, values: Values) -> int:
        await resolved(self._cursor.execute(with_percent_names(statement), values))
        return int(self._cursor.rowcount)

    async def row(self, statement: str, values: Values) -> Sequence[Any] | None:
        await resolved(self._cursor.execute(with_percent_names(statement), values))
        return cast("Sequence[Any] | None", await resolved(self._cursor.fetchone()))


@cache
def _with_numbers(statement: str) -> tuple[str, list[str]]:
    names: list[str] = _PARAMETER.findall(statement)
    return _PARAMETER.sub(lambda found: f"${names.index(found[1]) + 1}", statement), names


@cache
def _closed_outside_transaction(kind: Any) -> Any:
    """Return a subclass of asyncpg's connection, which has no hooks but asks ``is_closed`` before each statement."""

    def is_closed(connection: Any) -> bool:
        return bool(kind.is_closed(connection)) or not connection.is_in_transaction()

    return type(kind)(kind.__name__, (kind,), {"__slots__": (), "__module__": kind.__module__, "is_closed": is_closed})


class _Asyncpg(Driver):
    @asynccontextmanager
    async def transaction(self) -> AsyncGenerator[None]:
        async with self.connection.transaction():
            yield

    @asynccontextmanager
    async def guard(self) -> AsyncGenerator[None]:
        connection = getattr(self.connection, "_con", self.connection)  # A pool lends a proxy.
        kind = connection.__class__
        try:
            connection.__class__ = _closed_outside_transaction(kind)
            try:
                yield
            finally:
                connection.__class__ = kind
        except Exception as error:
            if type(error).__module__.partition(".")[0] == "asyncpg":
                require_transaction(connection)
            raise
        require_transaction(connection)

    async def change(self, statement: str, values: Values) -> int:
        text, names = _with_numbers(statement)
        status = await self.connection.execute(text, *[values[name] for name in names])
        return int(status.rpartition(" ")[2])

    async def row(self, statement: str, values: Values) -> Sequence[Any] | None:
        text, names = _with_numbers(statement)
        return cast("Sequence[Any] | None", await self.connection.fetchrow(text, *[values[name] for name in names]))


@cache
def _as_clause(statement: str) -> Any:
    from sqlalchemy import text

    return text(statement)


class _SqlAlchemy(Driver):
    """A session or a connection. Inside its transaction's block, it refuses all work once that has ended."""

    _transaction: Any
    _core: Any  # The blocking `Connection` of the transaction.
    _sqlite: Any = None  # The connection of sqlite3 or aiosqlite beneath that.

    @property
    def is_sqlite(self) -> bool:
        return self._sqlite is not None

    async def _call(self, function: Callable[[Any], T]) -> T:
        """Call ``function`` with the blocking form of the session or connection."""
        if hasattr(self.connection, "run_sync"):
            return cast("T", await self.connection.run_sync(function))
        return function(self.connection)

    def _begin(self, given: Any) -> None:
        self._core = given.connection() if hasattr(given, "flush") else given
        if self._core.dialect.name != "sqlite":
            return
        self._sqlite = self._core.connection.driver_connection
        if getattr(self._sqlite, "autocommit", None) is True:
            raise UsageError("a transaction step can't commit through SQLAlchemy with sqlite3's autocommit=True")
        if not self._sqlite.in_transaction:
            self._core.exec_driver_sql("BEGIN IMMEDIATE")

    @asynccontextmanager
    async def transaction(self) -> AsyncGenerator[None]:
        block = self._transaction = await self._call(
            lambda given: (given.get_transaction() or given.begin()).__enter__()
        )
        try:
            await self._call(self._begin)
            yield
        except BaseException as error:
            raised = type(error), error, error.__traceback__
            await self._call(lambda _: block.__exit__(*raised))
            if self._sqlite is not None and not self._core.closed and _is_open(self._sqlite):
                await resolved(self._sqlite.rollback())  # SQLAlchemy takes a refused commit for the end.
            raise
        try:
            await self._call(lambda _: block.__exit__(None, None, None))
        except Exception:
            # A session's transaction stays in this state if `after_commit` raises. Without it, the commit is checked.
            self.has_committed = getattr(getattr(block, "_state", None), "name", None) == "COMMITTED"
            raise

    @asynccontextmanager
    async def guard(self) -> AsyncGenerator[None]:
        from sqlalchemy import event

        connection = self._core.connection.driver_connection

        def check(*_: object) -> None:
            require_transaction(connection)

        event.listen(self._core, "before_cursor_execute", check)
        try:
            async with super().guard() if self._sqlite is None else sqlite_guard(self._sqlite):
                yield
        finally:
            event.remove(self._core, "before_cursor_execute", check)
        if not self._transaction.is_active:
            raise TransactionEnded
        check()  # A session is flushed next.

    async def change(self, statement: str, values: Values) -> int:
        return int(await self._call(lambda _: self._core.execute(_as_clause(statement), values).rowcount))

    async def row(self, statement: str, values: Values) -> Sequence[Any] | None:
        found = await self._call(lambda _: self._core.execute(_as_clause(statement), values).first())
        return cast("Sequence[Any] | None", found)

    async def after_flush(self, function: Callable[[], T]) -> T:
        def flush_and_call(given: Any) -> T:
            if hasattr(given, "flush"):
                given.flush()
            return function()

        return await self._call(flush_and_call)


_DRIVERS: dict[str, type[Driver]] = {
    "sqlite3": _Sqlite,
    "aiosqlite": _Sqlite,
    "psycopg": _Psycopg,
    "asyncpg": _Asyncpg,
    "sqlalchemy": _SqlAlchemy,
}


@cache
def _library_of(kind: type) -> str:
    """Return the key in `_DRIVERS` for a class, or an empty string."""
    return next((name for each in kind.__mro__ if (name := each.__module__.partition(".")[0]) in _DRIVERS), "")


@asynccontextmanager
async def connected(connect: Callable[[], Any], is_async: bool) -> AsyncGenerator[Driver]:
    """Open a connection or session for one transaction, and close it afterwards. Raises UsageError."""
    made = connect()
    if is_async and not hasattr(made, "__aenter__"):
        made = await resolved(made)
    library = _library_of(made.__class__)
    if library == "sqlalchemy" and hasattr(made, "session_factory"):  # A scoped session stands for the current one.
        made = made()
    async with AsyncExitStack() as stack:
        if library == "sqlite3" and not is_async:  # As a context manager it would commit, and stay open.
            stack.callback(made.close)
        elif library == "asyncpg" and is_async and hasattr(made, "close"):
            stack.push_async_callback(made.close)
        elif hasattr(made, "__aenter__" if is_async else "__enter__"):
            made = await stack.enter_async_context(made) if is_async else stack.enter_context(made)
            library = _library_of(made.__class__)
        else:
            library = ""
        if not library:
            which = "an `async def` needs an async" if is_async else "a plain `def` needs a blocking"
            raise UsageError(
                f"the function given to transaction_step returned the type {made.__class__.__name__}, but {which} "
                f"connection or session of one of these: {', '.join(_DRIVERS)}"
            )
        yield _DRIVERS[library](made)


# ---------------------------------------------------------------- the libraries' errors


def _codes(error: BaseException) -> tuple[str | None, int | None]:
    """Return PostgreSQL's SQLSTATE and SQLite's primary result code, also from the wrappers of the ORMs."""
    is_djangos = type(error).__module__ == "django.db.utils"
    inner = (error.__cause__ if is_djangos else getattr(error, "orig", None)) or error
    sqlite = getattr(inner, "sqlite_errorcode", None)
    return getattr(inner, "sqlstate", None) or getattr(inner, "pgcode", None), sqlite and sqlite & 0xFF


def is_conflict(error: BaseException) -> bool:
    """Return whether the transaction has lost against another one, so that it may succeed if it is repeated."""
    state, code = _codes(error)
    return state in (_SERIALIZATION_FAILURE, _DEADLOCK) or code in (_SQLITE_BUSY, _SQLITE_LOCKED)


def is_early_commit(error: BaseException) -> bool:
    """Return whether the database has refused a commit because the step's row has no result yet."""
    return _codes(error)[0] == _FOREIGN_KEY_VIOLATION and GUARD_CONSTRAINT in str(error)


def is_denied(error: BaseException) -> bool:
    """Return whether PostgreSQL has refused a statement because the current role lacks a privilege."""
    return _codes(error)[0] == _INSUFFICIENT_PRIVILEGE


def may_lack_table(error: BaseException) -> bool:
    """Return whether one of our statements, which are valid, has failed as it would without its table."""
    state, code = _codes(error)
    return state == _UNDEFINED_TABLE or code == _SQLITE_ERROR
