"""Runs transaction steps for work that has no journal and is never repeated, such as a task in a test.

No row is written, since nothing would read it. Otherwise a call behaves as in a step, so that the test finds what
would go wrong in production.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from contextlib import AbstractAsyncContextManager
from contextvars import ContextVar
from typing import Any

from holdfast._handler.capacity.threads import describe
from holdfast._handler.journal.rules import CURRENT_RULES
from holdfast._handler.steps.process.executor import RESULT_BYTES_MAX
from holdfast._handler.steps.results.result_format import format_of
from holdfast._transactions.arguments import describe_argument
from holdfast._transactions.calls import IdentityOption
from holdfast._transactions.drivers import Driver, Need, NeedFound, TransactionEnded
from holdfast._transactions.refusals import (
    refusal_of_commit,
    refusal_of_nesting,
    refusal_of_result,
    refusal_of_same_identity,
)

_Connect = Callable[[], AbstractAsyncContextManager[Driver]]

EAGER_CALLS: ContextVar[UnrecordedCalls | None] = ContextVar("holdfast_eager_calls", default=None)
"""The calls of the job that `holdfast.testing.eager` runs in this context."""
_IN_CALL: ContextVar[UnrecordedCalls | None] = ContextVar("holdfast_unrecorded_call", default=None)
"""The work in one of whose calls this code runs. A flag would take concurrent calls for nested ones."""


class UnrecordedCalls:
    """The calls of transaction steps that one piece of work makes."""

    def __init__(self) -> None:
        self._committed: dict[tuple[str, str], tuple[dict[str, str], Any]] = {}
        """By function and identity, the digests of the arguments and the result."""

    async def run(
        self,
        connect: _Connect,
        call: Callable[[Any], Any],
        function: Callable[..., Any],
        data: Mapping[str, Any],
        identity: IdentityOption | None,
    ) -> Any:
        """Return the result of ``call``, which passes ``data`` to ``function``. Raises UsageError."""
        name = describe(function)
        if _IN_CALL.get() is self:
            raise refusal_of_nesting(name)
        if identity is None:
            return await self._commit(connect, call, function)
        key = getattr(function, "__qualname__", name), identity.of(data).digest
        digests = {parameter: describe_argument(each).digests.value for parameter, each in data.items()}
        if key not in self._committed:
            self._committed[key] = digests, await self._commit(connect, call, function)
        committed_digests, result = self._committed[key]
        if committed_digests != digests:
            raise refusal_of_same_identity(name)
        return result

    async def _commit(self, connect: _Connect, call: Callable[[Any], Any], function: Callable[..., Any]) -> Any:
        needs = frozenset[Need]()
        while True:  # Each need is found at most once.
            try:
                async with connect() as driver, driver.transaction():
                    driver.needs = needs
                    return _as_stored(await self._call(driver, call, function), function)
            except NeedFound as found:
                needs |= {found.need}
            except TransactionEnded as error:
                raise refusal_of_commit(describe(function)) from error

    async def _call(self, driver: Driver, call: Callable[[Any], Any], function: Callable[..., Any]) -> Any:
        token = _IN_CALL.set(self)
        try:
            async with driver.guard():
                value = call(driver.connection)
                return await value if inspect.iscoroutinefunction(function) else value
        finally:
            _IN_CALL.reset(token)


def _as_stored(value: Any, function: Callable[..., Any]) -> Any:
    try:
        return format_of(function).write(value, function, CURRENT_RULES, RESULT_BYTES_MAX, may_query=True)[1]
    except Exception as error:
        raise refusal_of_result(describe(function), error) from error
