"""Runs transaction steps for work that has no invocation and is never repeated, such as a Django task in a test.

No row is written, since nothing would read it. Otherwise a call behaves as in a step, so that the test finds what
would go wrong in production.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import AbstractAsyncContextManager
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


class UnrecordedCalls:
    """The calls of plain ``def`` transaction steps that one piece of work makes."""

    def __init__(self) -> None:
        self._is_in_call = False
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
        if self._is_in_call:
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
                    return _as_stored(await self._call(driver, call), function)
            except NeedFound as found:
                needs |= {found.need}
            except TransactionEnded as error:
                raise refusal_of_commit(describe(function)) from error

    async def _call(self, driver: Driver, call: Callable[[Any], Any]) -> Any:
        self._is_in_call = True
        try:
            async with driver.guard():
                return call(driver.connection)
        finally:
            self._is_in_call = False


def _as_stored(value: Any, function: Callable[..., Any]) -> Any:
    try:
        return format_of(function).write(value, function, CURRENT_RULES, RESULT_BYTES_MAX, may_query=True)[1]
    except Exception as error:
        raise refusal_of_result(describe(function), error) from error
