"""Transaction steps for Django's ORM: writes that are committed exactly once.

::

    @transaction_step
    def take(item: str) -> None:
        Stock.objects.filter(item=item).update(count=F("count") - 1)

    await ctx.run(take, "tea")

This is `holdfast.transaction_step` in a ``transaction.atomic`` block. ``manage.py migrate`` creates its table.
"""

from __future__ import annotations

import inspect
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import asynccontextmanager
from typing import Any, ParamSpec, TypeVar, cast, overload

from django.db import DEFAULT_DB_ALIAS, connections, transaction

from holdfast._handler.capacity.threads import describe
from holdfast._transactions import table
from holdfast._transactions.drivers import (
    Driver,
    TransactionEnded,
    Values,
    require_transaction,
    sqlite_guard,
    with_percent_names,
)
from holdfast._transactions.wrapper import wrap
from holdfast.errors import DefinitionError, UsageError

P = ParamSpec("P")
R = TypeVar("R")


@overload
def transaction_step(function: Callable[P, R], /) -> Callable[P, R]: ...
@overload
def transaction_step(*, using: str = ...) -> Callable[[Callable[P, R]], Callable[P, R]]: ...
def transaction_step(function: Any = None, /, *, using: str = DEFAULT_DB_ALIAS) -> Any:
    """Decorate a plain ``def`` whose writes to the database ``using`` are committed exactly once by ``ctx.run``."""

    def decorate(function: Callable[..., Any]) -> Any:
        if not callable(function):
            raise DefinitionError(f"name the database by keyword: transaction_step(using={function!r})")
        if inspect.iscoroutinefunction(function):
            raise DefinitionError(
                f"the transaction step {describe(function)!r} must be a plain `def`: Django has no async transactions"
            )
        return wrap(function, _connected, using, takes_connection=False)

    return decorate if function is None else decorate(function)


@asynccontextmanager
async def _connected(using: str, is_async: bool) -> AsyncGenerator[Driver]:
    connection = connections[using]
    if connection.vendor not in table.SCHEMAS:
        supported = " and ".join(table.SCHEMAS)
        raise UsageError(f"transaction steps support {supported}, but the database {using!r} is {connection.vendor}")
    if not connection.in_atomic_block and not connection.get_autocommit():
        raise UsageError(f"a transaction step can't commit to the database {using!r}, whose AUTOCOMMIT is off")
    try:
        yield _Django(connection)
    except Exception:
        if not connection.in_atomic_block:
            connection.close_if_unusable_or_obsolete()
        raise


class _Django(Driver):
    @property
    def is_sqlite(self) -> bool:
        return bool(self.connection.vendor == "sqlite")

    @asynccontextmanager
    async def transaction(self) -> AsyncGenerator[None]:
        is_outermost = not self.connection.in_atomic_block
        with transaction.atomic(self.connection.alias):
            if is_outermost:
                self.connection.on_commit(self._note_commit)  # It runs before the function's hooks.
            yield

    def _note_commit(self) -> None:
        self.has_committed = True

    @asynccontextmanager
    async def guard(self) -> AsyncGenerator[None]:
        connection = self.connection.connection

        def execute_in_transaction(execute: Callable[..., Any], *args: Any) -> Any:
            require_transaction(connection)
            return execute(*args)

        try:
            async with sqlite_guard(connection, ("COMMIT", "ROLLBACK")) if self.is_sqlite else super().guard():
                with self.connection.execute_wrapper(execute_in_transaction):
                    yield
        except transaction.TransactionManagementError as error:
            raise TransactionEnded from error
        if self.connection.needs_rollback:
            raise TransactionEnded

    async def change(self, statement: str, values: Values) -> int:
        with self.connection.cursor() as cursor:
            cursor.execute(with_percent_names(statement), values)
            return int(cursor.rowcount)

    async def row(self, statement: str, values: Values) -> Sequence[Any] | None:
        with self.connection.cursor() as cursor:
            cursor.execute(with_percent_names(statement), values)
            return cast("Sequence[Any] | None", cursor.fetchone())
