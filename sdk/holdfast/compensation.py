"""Sagas: undoing completed steps when the whole can't complete.

::

    async with saga(ctx) as steps:
        steps.undo(cancel_flight, trip.id)
        await ctx.run(book_flight, trip.id)
        steps.undo(cancel_hotel, trip.id)
        await ctx.run(book_hotel, trip.id)  # no rooms left: TerminalError

When a final error (a `TerminalError`, a cancellation, an ``asyncio.timeout``) leaves the block, the registered
compensations run in reverse order, each as a durable step; then the error propagates. Any other error leads to a retry,
which continues where this attempt failed, so nothing is undone.

Register before the step, not after it: a failed step may still have done its work. So a compensation must tolerate
having nothing to undo and, like every step, running again.

Steps that the block started and that are still running, for example alongside the failed one, finish before anything is
undone: otherwise a room might be booked after its booking was cancelled. They are not retried. To stop waiting for one
that hangs, cancel the invocation, or cancel it again.

Calls are not waited for, as they may take months. With concurrent calls, let each finish before the block fails:
``asyncio.gather(..., return_exceptions=True)``. (A virtual object always handles the compensation after the call: it
runs the calls of a key in order.)
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Any, ParamSpec, Self, cast, overload

from holdfast._handler.failure import final_cause
from holdfast._handler.steps import BEGUN
from holdfast._handler.threads import describe
from holdfast.context import Context, Future
from holdfast.errors import Cancelled, TerminalError
from holdfast.handler import Handler

if TYPE_CHECKING:
    from holdfast._handler.context import HandlerContext

P = ParamSpec("P")


class Saga:
    """Returned by `saga`. In a ``def`` handler it is a plain ``with`` block."""

    def __init__(self, ctx: Context) -> None:
        self._ctx = ctx
        self._registered: list[tuple[str, Callable[[], Future[Any]]]] = []
        self._problems: list[str] = []
        self._begun: list[int] = []
        self._around: list[int] | None = None  # those of the block that this one is in

    @overload
    def undo(self, action: Handler[P, Any], /, *args: P.args, **kwargs: P.kwargs) -> None: ...
    @overload
    def undo(self, action: Callable[P, Any], /, *args: P.args, **kwargs: P.kwargs) -> None: ...
    def undo(self, action: Any, /, *args: Any, **kwargs: Any) -> None:
        """Run ``action`` with these arguments if the block fails: a function as with ``ctx.run``, a handler as with
        ``ctx.call``."""
        begin: Callable[..., Future[Any]] = self._ctx.call if isinstance(action, Handler) else self._ctx.run
        name = describe(action.definition.function if isinstance(action, Handler) else action)
        self._registered.append((name, partial(begin, action, *args, **kwargs)))

    def _begin(self) -> None:
        self._around = BEGUN.get()
        BEGUN.set(self._begun)

    def _end(self, error: BaseException | None) -> Future[None] | None:
        """Leave the block. What to wait for before things are undone, if there is something."""
        BEGUN.set(self._around)
        if self._around is not None:
            self._around += self._begun
        if error is None or not _is_final(error):
            self._registered.clear()
        if not self._registered or not self._begun:
            return None
        return cast("HandlerContext", self._ctx).end_of(self._begun)

    def _settle(self, problem: TerminalError | None) -> None:
        """The last one that is registered has run. If somebody cancelled once more meanwhile, it runs again: that is no
        reason to leave things half undone."""
        if not isinstance(problem, Cancelled):
            name, _ = self._registered.pop()
            if problem is not None:
                self._problems.append(f"{name}: {problem.message}")

    def _report(self, error: BaseException | None) -> None:
        """Raises TerminalError when something could not be undone: somebody has to look at it."""
        if self._problems:
            assert error is not None, "or nothing was to be undone"
            cause = final_cause(error) or Cancelled()
            message = f"{cause.message}; and this could not be undone: {'; '.join(self._problems)}"
            raise TerminalError(message, code=cause.code) from error

    # ---------------------------------------------------------------- in an ``async def`` handler

    async def __aenter__(self) -> Self:
        self._begin()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        others = self._end(error)
        if others is not None:
            with suppress(Cancelled):
                await _through(others)
        while self._registered:
            _, begin = self._registered[-1]
            try:
                await _through(begin())
                self._settle(None)
            except TerminalError as problem:
                self._settle(problem)
        self._report(error)

    # ---------------------------------------------------------------- in a ``def`` handler

    def __enter__(self) -> Self:
        self._begin()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        others = self._end(error)
        if others is not None:
            with suppress(Cancelled):
                others.result()
        while self._registered:
            _, begin = self._registered[-1]
            try:
                begin().result()
                self._settle(None)
            except TerminalError as problem:
                self._settle(problem)
        self._report(error)


def saga(ctx: Context) -> Saga:
    """A block whose steps are undone when it fails; see `holdfast.compensation`."""
    return Saga(ctx)


async def _through(future: Future[Any]) -> None:
    """Wait for it also when a timeout around the block goes off, or a sibling in a task group fails: they cancel what
    is awaited, and things would be left half undone."""
    while True:
        try:
            await asyncio.shield(future)
            return
        except asyncio.CancelledError:
            if future.cancelled():
                raise


def _is_final(error: BaseException) -> bool:
    return isinstance(error, asyncio.CancelledError) or final_cause(error) is not None
