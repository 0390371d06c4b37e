"""Sagas: undoing completed steps when a later step fails.

::

    async with saga(ctx) as steps:
        steps.undo(cancel_flight, trip.id)
        await ctx.run(book_flight, trip.id)
        steps.undo(cancel_hotel, trip.id)
        await ctx.run(book_hotel, trip.id)  # no rooms left: TerminalError

When a final error (a `TerminalError`, a cancellation, an ``asyncio.timeout``) leaves the block, the registered
compensations run in reverse order, each as a durable step; then the error propagates. Any other error leads to a retry,
which continues where this attempt failed, so nothing is undone.

Register a compensation before its step, because a failed step may still have done its work. A compensation must
therefore tolerate having nothing to undo and, like every step, running again.

Steps that the block started and that are still running, for example alongside the failed one, finish before anything is
undone: otherwise a room might be booked after its booking was cancelled. They are not retried. To stop waiting for a
step that hangs, cancel the invocation, or cancel it again.

The saga does not wait for calls, as they may take months. With concurrent calls, let each finish before the block
fails: ``asyncio.gather(..., return_exceptions=True)``. (A virtual object always handles the compensation after the
call, because it runs the calls of a key in order.)
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Any, ParamSpec, Self, cast, overload

from holdfast._handler.diagnostics.failure import final_cause
from holdfast._handler.steps.step import STARTED_STEPS
from holdfast._handler.threads import describe
from holdfast.context import Context, Future
from holdfast.errors import Cancelled, TerminalError
from holdfast.handler import Handler

if TYPE_CHECKING:
    from holdfast._handler.context import HandlerContext

P = ParamSpec("P")


class Saga:
    """The context manager that `saga` returns. Use ``async with``, or a plain ``with`` in a ``def`` handler."""

    def __init__(self, ctx: Context) -> None:
        self._ctx = ctx
        self._registered: list[tuple[str, Callable[[], Future[Any]]]] = []
        self._failures: list[str] = []
        self._started_steps: list[int] = []
        self._outer_steps: list[int] | None = None  # The started steps of the enclosing saga.

    @overload
    def undo(self, action: Handler[P, Any], /, *args: P.args, **kwargs: P.kwargs) -> None: ...
    @overload
    def undo(self, action: Callable[P, Any], /, *args: P.args, **kwargs: P.kwargs) -> None: ...
    def undo(self, action: Any, /, *args: Any, **kwargs: Any) -> None:
        """Run ``action`` with these arguments if the block fails: a function as with ``ctx.run``, a handler as with
        ``ctx.call``."""
        start: Callable[..., Future[Any]] = self._ctx.call if isinstance(action, Handler) else self._ctx.run
        name = describe(action.definition.function if isinstance(action, Handler) else action)
        self._registered.append((name, partial(start, action, *args, **kwargs)))

    def _enter(self) -> None:
        self._outer_steps = STARTED_STEPS.get()
        STARTED_STEPS.set(self._started_steps)

    def _exit(self, error: BaseException | None) -> Future[None] | None:
        """Leave the block. Return a future for the steps that must end before the compensations run, if any."""
        STARTED_STEPS.set(self._outer_steps)
        if self._outer_steps is not None:
            self._outer_steps += self._started_steps
        if error is None or not _is_final(error):
            self._registered.clear()
        if not self._registered or not self._started_steps:
            return None
        return cast("HandlerContext", self._ctx).abandon_steps(self._started_steps)

    def _record_outcome(self, problem: TerminalError | None) -> None:
        """Record the outcome of the last registered compensation. If a second cancellation interrupted it, it stays
        registered and runs again, so that the work is not left half undone.
        """
        if not isinstance(problem, Cancelled):
            name, _ = self._registered.pop()
            if problem is not None:
                self._failures.append(f"{name}: {problem.message}")

    def _raise_failures(self, error: BaseException | None) -> None:
        """Raise TerminalError if a compensation failed, because that needs a person's attention."""
        if self._failures:
            assert error is not None, "compensations run only after an error"
            cause = final_cause(error) or Cancelled()
            message = f"{cause.message}; and this could not be undone: {'; '.join(self._failures)}"
            raise TerminalError(message, code=cause.code) from error

    # ---------------------------------------------------------------- in an ``async def`` handler

    async def __aenter__(self) -> Self:
        self._enter()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        others = self._exit(error)
        if others is not None:
            with suppress(Cancelled):
                await _await_shielded(others)
        while self._registered:
            _, start = self._registered[-1]
            try:
                await _await_shielded(start())
                self._record_outcome(None)
            except TerminalError as problem:
                self._record_outcome(problem)
        self._raise_failures(error)

    # ---------------------------------------------------------------- in a ``def`` handler

    def __enter__(self) -> Self:
        self._enter()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        others = self._exit(error)
        if others is not None:
            with suppress(Cancelled):
                others.result()
        while self._registered:
            _, start = self._registered[-1]
            try:
                start().result()
                self._record_outcome(None)
            except TerminalError as problem:
                self._record_outcome(problem)
        self._raise_failures(error)


def saga(ctx: Context) -> Saga:
    """Return a context manager that undoes its block's steps if the block fails; see `holdfast.compensation`."""
    return Saga(ctx)


async def _await_shielded(future: Future[Any]) -> None:
    """Await ``future`` despite asyncio cancellations, from an enclosing timeout or a failed sibling in a task group.
    They would leave the work half undone.
    """
    while True:
        try:
            await asyncio.shield(future)
            return
        except asyncio.CancelledError:
            if future.cancelled():
                raise


def _is_final(error: BaseException) -> bool:
    return isinstance(error, asyncio.CancelledError) or final_cause(error) is not None
