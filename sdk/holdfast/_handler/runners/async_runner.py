"""Runs an ``async def`` handler on its own event loop, driven by callbacks of the process's loop.

The handler's futures are asyncio futures that notifications complete. Their hash is a number assigned in program order,
because asyncio stores futures in sets, and a set's order must be the same on replay. They are not coroutines, because
`asyncio.wait` rejects those; `InvocationLoop.create_task` accepts them anyway.

A *notification* is a result or signal in the journal. They are delivered one at a time, in recorded order.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable, Generator
from contextvars import Context, copy_context
from threading import get_ident
from typing import TYPE_CHECKING, Any, TypeVar

from holdfast._handler.calls import Cancellation
from holdfast._handler.clock import HandlerClock
from holdfast._handler.diagnostics.location import await_location
from holdfast._handler.invocation import Invocation
from holdfast._handler.journal.journal import Journal
from holdfast._handler.runners.loop import BUSY_LOOP_SECONDS_MAX, BusyLoop, InvocationLoop
from holdfast._handler.runners.runner import DurableFuture, Outcome, SignalFuture, check_bool, check_eq, check_str
from holdfast._values.wire import VOID, Decode, decode_none
from holdfast.errors import Cancelled, NotDurable
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.asyncio_internals import awaited_future, has_callbacks, set_running_loop

T = TypeVar("T")

_PLAIN_FUTURE: type[asyncio.Future[Any]] = asyncio.Future
_TASK_GROUP_ADVICE = (
    "; before Python 3.13 asyncio.timeout raises that instead of TimeoutError when a TaskGroup in its block has "
    "failed: run the group in a task of its own"
)


class AsyncRunner:
    """The `Runner` of an ``async def`` handler."""

    __slots__ = ("_cancellation", "_journal", "_loop", "_main", "_must_yield", "outcome")

    should_suspend = False

    def __init__(
        self,
        invocation: Invocation,
        journal: Journal,
        clock: HandlerClock,
        cancellation: Cancellation,
        must_yield: Callable[[], bool],
    ) -> None:
        self._journal = journal
        self._cancellation = cancellation
        self._must_yield = must_yield
        self._loop = InvocationLoop(invocation, clock)
        self._main: asyncio.Task[Any] | None = None
        self.outcome: Outcome | None = None

    @property
    def is_blocked(self) -> bool:
        return not self._loop.paused

    def yield_point(self) -> AsyncFuture[None]:
        future = self.future(decode_none)
        self._loop.call_soon(future.complete, VOID)
        return future

    def pause(self) -> None:
        self._loop.paused = True

    def future(self, decode: Decode[T]) -> AsyncFuture[T]:
        loop = self._loop
        future: AsyncFuture[T] = AsyncFuture(loop=loop)  # type: ignore[abstract]  # see `context.Future`
        future.decode = decode
        future.number = loop.last_number = loop.last_number + 1
        return future

    def signal_future(self, decode: Decode[T]) -> AsyncSignalFuture[T]:
        loop = self._loop
        future: AsyncSignalFuture[T] = AsyncSignalFuture(loop=loop)  # type: ignore[abstract]
        future.decode = decode
        future.number = loop.last_number = loop.last_number + 1
        return future

    def start(self, function: Callable[..., Any], args: list[Any], kwargs: dict[str, Any], variables: Context) -> None:
        self._main = self._loop.start(function(*args, **kwargs), variables)

    def run(self) -> bool:
        """Deliver the queued notifications, and return whether the handler is blocked or has ended.

        False means that it is paused, like a replay that must yield. Call this between `enter_handlers` and
        `exit_handlers`.
        """
        journal, main = self._journal, self._main
        assert main is not None
        loop = self._loop
        loop.paused = False
        set_running_loop(loop)
        if journal.failure is None:
            journal.owner = get_ident()
        try:
            if loop.ready:
                loop.run()
            while journal.notifications and not (main.done() or loop.paused) and journal.failure is None:
                if journal.known_left and self._must_yield():
                    loop.paused = True
                    break
                journal.deliver_next()
                loop.run()
                if journal.cancel_requested and self._cancellation.ready():
                    self._cancel(main)
        except (SystemExit, KeyboardInterrupt) as error:
            self.outcome = Outcome(error=RuntimeError(f"the handler raised {type(error).__name__}"))
            if main.done() and not main.cancelled():
                main.exception()  # Retrieve the error, or asyncio would report it a second time.
        except BusyLoop as busy_loop:
            self.outcome = Outcome(error=_busy_loop_error(main, busy_loop))
        finally:
            journal.owner = 0
        if self.outcome is None:
            if loop.paused:
                del main  # as below
                return False
            if main.done():
                self.outcome = self._ended(main)
            elif type(awaited_future(main)) is not AsyncFuture and self._is_stuck():
                self.outcome = Outcome(error=_deadlock_error(main))
        del main  # an error may hold this frame: see InvocationLoop.run
        return True

    def _cancel(self, main: asyncio.Task[Any]) -> None:
        """Raise Cancelled at the awaited futures.

        The main task itself is cancelled if it awaits something like an event, or a task that swallowed the error.
        """
        cancelled = self._cancellation.execute()
        self._loop.run()
        if not main.done() and (not cancelled or next(self._journal.awaited(), None) is None):
            main.cancel()
            self._loop.run()
        del main  # as in `run`

    def _is_stuck(self) -> bool:
        """Return whether the handler waits, but not for anything durable."""
        return self._journal.failure is None and next(self._journal.awaited(), None) is None

    def _ended(self, main: asyncio.Task[Any]) -> Outcome:
        if main.cancelled():
            if self._cancellation.executed:
                return Outcome(error=Cancelled())
            advice = _TASK_GROUP_ADVICE if sys.version_info < (3, 13) else ""
            message = f"the handler was cancelled by its own code (asyncio.CancelledError){advice}"
            return Outcome(error=RuntimeError(message))
        error = main.exception()
        return Outcome(main.result()) if error is None else Outcome(error=error)

    def close(self) -> None:
        if self._main is None:
            return
        ended = self.outcome is not None
        self._main = self.outcome = None  # Break the reference cycle: error, handler frames, context, this runner.
        self._journal.close()
        self._loop.close(reports_errors=ended)


def _deadlock_error(main: asyncio.Task[Any]) -> NotDurable:
    coroutine: Any = main.get_coro()
    return NotDurable(
        f"the handler waits for something that will never come, in {await_location(coroutine)}: no durable operation "
        "is pending. Await an operation of the context (ctx.run, ctx.call, ctx.sleep, ...); wrap anything else "
        "in ctx.run"
    )


def _busy_loop_error(main: asyncio.Task[Any], busy_loop: BusyLoop) -> NotDurable:
    """Build the error for a busy loop. An overloaded machine can cause it too, so its cause makes it retryable."""
    coroutine: Any = main.get_coro()
    error = NotDurable(
        f"the handler has been looping for {BUSY_LOOP_SECONDS_MAX:g} s without awaiting a durable operation, in "
        f"{await_location(coroutine)}: this blocks the whole process. Await a future or an asyncio.Event instead of "
        "polling, or call ctx.sleep between polls"
    )
    error.__cause__ = busy_loop
    return error


if TYPE_CHECKING:
    _Future = DurableFuture  # Type checkers already see it as an asyncio future, see `holdfast.context`.
else:

    class _Future(asyncio.Future, DurableFuture):
        """Lists asyncio's future first, so that its methods override the abstract ones."""


class AsyncFuture(_Future[T]):
    """An asyncio future with a deterministic hash, completed by a notification from the journal."""

    __slots__ = ("decode", "number")  # The runner sets them, which saves a constructor written in Python.

    decode: Decode[T]
    number: int

    # ---------------------------------------------------------------- as a waiter of the journal

    @property
    def awaited(self) -> bool:
        return has_callbacks(self)

    def complete(self, notification: pb.Notification) -> None:
        if self.done():
            return
        try:
            if notification.HasField("failure"):
                self.set_exception(self.decode_failure(notification.failure))
            else:
                self.set_result(self.decode(notification))
        except Exception as error:  # noqa: BLE001 - a user's serde may raise anything; the awaiter gets it
            self.set_exception(error)

    def resolve(self, value: T) -> None:
        if not self.done():
            self.set_result(value)

    def fail(self, error: BaseException) -> None:
        if not self.done():
            self.set_exception(error)

    def __hash__(self) -> int:
        return self.number

    # ---------------------------------------------------------------- detecting a missing await

    def __bool__(self) -> bool:
        return check_bool(self, "await")

    def __str__(self) -> str:
        return check_str(self, "await")

    def __eq__(self, other: object) -> bool:
        return check_eq(self, other, "await")


class AsyncSignalFuture(AsyncFuture[T], SignalFuture[T]):
    """Records every way in which a handler can learn that the signal has arrived."""

    def done(self) -> bool:
        done = _PLAIN_FUTURE.done(self)
        self.noticed |= done
        return done

    def result(self) -> T:
        self.done()
        value: T = _PLAIN_FUTURE.result(self)
        return value

    def exception(self) -> BaseException | None:
        self.done()
        return super().exception()

    def add_done_callback(self, fn: Callable[[Any], object], /, *, context: Context | None = None) -> None:
        self.done()
        super().add_done_callback(fn, context=context or copy_context())

    def __await__(self) -> Generator[Any, None, T]:
        self.done()
        return _PLAIN_FUTURE.__await__(self)
