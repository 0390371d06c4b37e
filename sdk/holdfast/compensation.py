"""Sagas: undoing completed steps when a later step fails.

::

    async with saga(ctx) as steps:
        steps.undo(cancel_flight, trip.id)
        await ctx.run(book_flight, trip.id)
        steps.undo(cancel_hotel, trip.id)
        await ctx.run(book_hotel, trip.id)  # no rooms left: TerminalError

When a final error (a `TerminalError`, a cancellation, an ``asyncio.timeout``) leaves the block, the registered
compensations run in reverse order, each as a durable step; then the error propagates. Any other error leads to a retry,
which continues where this attempt failed, so nothing is undone, unless the handler catches it and goes on or has been
cancelled.

Register a compensation before its step, because a failed step may still have done its work. A compensation must
therefore tolerate having nothing to undo and, like every step, running again.

Nothing is undone until the work that the block began has ended: otherwise a room might be booked after its booking was
cancelled. Its tasks and calls are cancelled and awaited. Its running steps finish, and are not retried. A repeated
cancellation of the invocation is passed on to the calls, and gives a step that hangs five more minutes. No
cancellation or timeout interrupts a compensation.

Run a step that can't be undone with `Saga.commit`. Otherwise a cancellation would let it finish, and undo the rest.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextvars import ContextVar
from functools import cache, partial
from types import TracebackType
from typing import TYPE_CHECKING, Any, ParamSpec, Self, TypeVar, Unpack, cast, overload

from holdfast._handler.commit import Commit
from holdfast._handler.diagnostics.failure import causes_of, final_cause
from holdfast._handler.diagnostics.location import caller
from holdfast._handler.invocation import current
from holdfast._handler.journal.commits import extend_message
from holdfast._handler.journal.rules import CURRENT_RULES, GRACE_RULES, TASK_RULES, VARIABLE_RULES
from holdfast._handler.journal.waiter import WatchedWaiter
from holdfast._handler.open_calls import SAGA_BLOCK, SagaBlock
from holdfast._handler.runners.async_runner import AsyncRunner
from holdfast._handler.runners.runner import DurableFuture
from holdfast._handler.runners.thread_runner import BlockingFuture, ThreadRunner
from holdfast._handler.steps.options import take_options
from holdfast._handler.steps.step import STARTED_STEPS
from holdfast._handler.threads import describe
from holdfast._sdk_logger import SdkLogger
from holdfast._values.wire import decode_none, format_error
from holdfast.context import Context, Future, StepOptions
from holdfast.errors import Cancelled, TerminalError, UsageError
from holdfast.handler import Handler
from holdfast_proto.asyncio_internals import anyio_shield
from holdfast_proto.endings import STEP_MAY_ACT, UNDO_FAILED
from holdfast_proto.protocol_pb2 import Failure, IssuedAt, Undo

if TYPE_CHECKING:
    from holdfast._handler.context import HandlerContext

P = ParamSpec("P")
R = TypeVar("R")

logger = SdkLogger()

GRACE_MS = 5 * 60_000
"""How long a saga still waits for its running steps after a repeated cancellation, which may be a double click.
It outlasts the usual timeouts of HTTP clients."""

_OPEN_SAGAS: ContextVar[tuple[Saga, ...]] = ContextVar("holdfast_open_sagas", default=())
"""The sagas around the current code, innermost first. A task may outlive those in which it began."""
_NESTING_ADVICE = "Write saga(ctx, undo_with_outer=True) to undo it too, or False if this is intended"


class Saga:
    """The context manager that `saga` returns. Use ``async with``, or a plain ``with`` in a ``def`` handler."""

    def __init__(self, ctx: Context, *, undo_with_outer: bool | None = None) -> None:
        if undo_with_outer is not None and type(undo_with_outer) is not bool:
            raise UsageError(f"undo_with_outer must be True or False, got {undo_with_outer!r}, in {caller()}")
        self._ctx = ctx
        self._undo_with_outer = undo_with_outer
        self._enclosing: tuple[Saga, ...] = ()
        self._left_standing: set[str] = set()  # The locations of inner sagas that succeeded without `undo_with_outer`.
        self._registered: list[tuple[str, partial[Future[Any]]]] = []
        self._position = 0  # The number of commands that precede the block, or the end of its latest commit.
        self._has_committed = False
        self._commits: list[Commit] = []  # Those that may still run, including those of inner sagas.
        self._failures: list[str] = []
        self._started_steps: list[int] = []
        self._outer_steps: list[int] | None = None  # The started steps of the enclosing saga.
        self._block = SagaBlock(None)
        self._interruption: Cancelled | None = None  # The invocation's cancellation, if it came while the saga waited.
        self._has_left_steps = False  # A repeated cancellation has ended the wait for a step.
        self._handler: HandlerContext | None = None  # None in a unit test that calls a handler with its own context.

    @overload
    def undo(self, action: Handler[P, Any], /, *args: P.args, **kwargs: P.kwargs) -> None: ...
    @overload
    def undo(self, action: Callable[P, Any], /, *args: P.args, **kwargs: P.kwargs) -> None: ...
    def undo(self, action: Any, /, *args: Any, **kwargs: Any) -> None:
        """Run ``action`` with these arguments if the block fails: a function as with ``ctx.run``, a handler as with
        ``ctx.call``."""
        if kwargs and not isinstance(action, Handler):
            take_options(action, dict(kwargs))  # Its warning must not wait until a saga fails.
        self._registered.append(self._prepare(action, args, kwargs))
        self._block.has_undos = True
        self._block.unclaimed_undos += 1

    @overload
    def commit(self, action: Handler[P, R], /, *args: P.args, **kwargs: P.kwargs) -> Future[R]: ...
    @overload
    def commit(
        self, action: Callable[P, Coroutine[Any, Any, R]], /, *args: P.args, **kwargs: P.kwargs
    ) -> Future[R]: ...
    @overload
    def commit(self, action: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> Future[R]: ...
    @overload
    def commit(self, action: Callable[[], Awaitable[R] | R], /, **options: Unpack[StepOptions]) -> Future[R]: ...
    def commit(self, action: Any, /, *args: Any, **kwargs: Any) -> Future[Any]:
        """Run what can't be undone: a function as with ``ctx.run``, a handler as with ``ctx.call``, with their options.

        It is not interrupted, and is retried as usual. A cancellation, a deadline or a timeout takes effect at the next
        wait after it. If it succeeds, or raises `OutcomeUnknown`, the undos registered so far are discarded. So are
        those of the sagas around this one, unless it has ``undo_with_outer=False``.
        """
        name, start = self._prepare(action, args, kwargs)
        sagas = _OPEN_SAGAS.get()
        if self not in sagas and self._handler is not None:
            journal, runner, _ = self._handler.saga_parts()
            if journal.rules < VARIABLE_RULES and runner.task_serial == self._block.task:  # It has lost the variable.
                sagas = (*sagas, self, *self._enclosing)
        if self not in sagas or not self._block.is_open:
            raise UsageError(f"commit was called outside the block of its saga, in {caller()}")
        on_committed = partial(self._discard_undos, sagas)
        if self._handler is None:
            return cast("Future[Any]", _commit_without_journal(start(), on_committed))
        journal, runner, _ = self._handler.saga_parts()
        journal.check()
        commit = Commit(name, journal, runner, on_committed)
        if commit.begin(start):
            sagas[0]._block.steps_without_undo.pop(commit.completion_id, None)
            for each in sagas:
                each._commits = [*each._running_commits(), commit]
                each._block.has_undos = True
        return commit.future

    def _running_commits(self) -> list[Commit]:
        return [each for each in self._commits if not each.ended.done()]

    def _discard_undos(self, sagas: tuple[Saga, ...]) -> None:
        """Make the work so far final. ``sagas`` are those around the commit, innermost first."""
        is_final = True
        for depth, each in enumerate(sagas):
            if is_final:
                each._registered.clear()
                each._block.unclaimed_undos = 0
                each._has_committed = True
                if self._handler is not None:
                    each._position = self._handler.saga_parts()[0].command_index
                is_final = each._undo_with_outer is not False or depth < sagas.index(self)
            each._block.has_undos = bool(each._registered or each._running_commits())

    def _prepare(self, action: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> tuple[str, partial[Future[Any]]]:
        start: Callable[..., Future[Any]] = self._ctx.call if isinstance(action, Handler) else self._ctx.run
        name = describe(action.definition.function if isinstance(action, Handler) else action)
        return name, partial(start, action, *args, **kwargs)

    def _enter(self) -> None:
        invocation = current()[0]
        if invocation is not None and invocation.active_attempt is not None:
            invocation.active_attempt.check_saga_policy()
            self._handler = cast("HandlerContext | None", invocation.active_attempt.context)
        self._enclosing = _OPEN_SAGAS.get()
        _OPEN_SAGAS.set((self, *self._enclosing))
        self._outer_steps = STARTED_STEPS.get()
        STARTED_STEPS.set(self._started_steps)
        undos = self._registered
        self._block = SagaBlock(SAGA_BLOCK.get(), has_undos=bool(undos), undos=undos, unclaimed_undos=len(undos))
        SAGA_BLOCK.set(self._block)
        if self._handler is not None:
            journal, runner, open_calls = self._handler.saga_parts()
            self._position = journal.command_index
            self._block.task = runner.task_serial
            if open_calls.sagas is None:
                open_calls.sagas = []
            open_calls.sagas.append(self._block)

    def _exit(self, error: BaseException | None) -> Iterator[Future[Any]]:
        """Leave the block, and undo it if it has failed. Yield each future to wait for.

        A cancellation may end a wait early, so the same future may come again.
        """
        if error is None and (unawaited := self._running_commits()):
            yield from self._wait_for_commits()
            if (failed := next((each for each in unawaited if each.error is not None), None)) is not None:
                yield from self._leave(failed.error)
                failed.future.result()  # This raises its error.
        yield from self._leave(error)

    def _wait_for_commits(self) -> Iterator[Future[Any]]:
        while running := self._running_commits():
            yield running[-1].ended

    def _leave(self, error: BaseException | None) -> Iterator[Future[Any]]:
        _OPEN_SAGAS.set(self._enclosing)
        STARTED_STEPS.set(self._outer_steps)
        SAGA_BLOCK.set(self._block.outer)
        self._hand_steps_outwards()
        self._block.is_leaving = True
        try:
            if error is None:
                self._succeed()
                return
            if self._handler is None:
                if _is_final(error, CURRENT_RULES):
                    yield from self._compensate()
                    self._raise_failures(error, CURRENT_RULES)
                return
            journal = self._context.saga_parts()[0]
            if not _is_final(error, journal.rules) and not self._must_undo_for(error):
                return
            earlier_cancels = journal.cancels - journal.cancel_requested
            if journal.rules >= TASK_RULES:
                succeeded = self._watch_steps_without_undo()
                yield from self._stop_tasks()
                yield from self._wait_for_commits()
                self._hand_steps_outwards()  # The tasks may have begun more.
                yield from self._stop_calls_and_steps()
                if succeeded and self._registered:
                    self._report_step_without_undo(succeeded[0], error)
            else:
                yield from self._wait_for_commits()
                if self._registered and (steps := self._context.abandon_steps(self._started_steps)) is not None:
                    yield from _until_done(steps)
            for location in sorted(self._left_standing):
                self._context.log.warning(
                    "the saga in %s is not undone, although the saga around it has failed. %s",
                    location,
                    _NESTING_ADVICE,
                )
            yield from self._compensate()
        finally:
            self._block.is_open = False
            if self._handler is not None and self._block in (sagas := self._handler.saga_parts()[2].sagas or []):
                sagas.remove(self._block)
        interruption, self._interruption = self._interruption, None
        if self._has_left_steps:
            self._report_left_steps(error, interruption)
        cancels = journal.cancels - journal.cancel_requested
        self._raise_failures(error, journal.rules, journal.cancellation() if journal.cancels else None)
        is_final = _is_final(error, journal.rules)
        if journal.rules >= TASK_RULES and cancels > earlier_cancels and not isinstance(error, Cancelled):
            if interruption is not None:  # Code that catches the block's error must not miss it.
                raise interruption from error
            if not is_final:
                raise journal.cancellation() from error
        if cancels and not is_final:  # This makes the error final, since no retry could continue the undone block.
            causes_of(error)[-1].__cause__ = journal.cancellation()

    def _succeed(self) -> None:
        """Drop the undos, or pass them outwards. That is not the default, because the outer block may have its own undo
        for the same work, which would then be undone twice."""
        undos, self._registered = self._registered, []
        outer = next((each for each in self._enclosing if each._block.is_open), None)
        if outer is None or not undos:
            return
        if self._undo_with_outer:
            outer._registered += undos
            outer._block.has_undos = True
        elif self._undo_with_outer is None:
            outer._left_standing.add(location := caller())
            _warn_of_nesting(location)

    def _hand_steps_outwards(self) -> None:
        if self._outer_steps is not None:
            self._outer_steps += self._started_steps

    def _report_left_steps(self, *errors: BaseException | None) -> None:
        self._has_left_steps = False
        self._context.log.warning(STEP_MAY_ACT)
        for error in errors:
            if isinstance(error, Cancelled):
                extend_message(error, STEP_MAY_ACT)

    def _watch_steps_without_undo(self) -> list[str]:
        """Return a list that gets the names of those that are running now and go on to succeed."""
        journal = self._context.saga_parts()[0]
        succeeded: list[str] = []

        def note(name: str, failure: Failure | None) -> None:
            if failure is None:
                succeeded.append(name)

        for number, name in self._block.steps_without_undo.items():
            if (waiter := journal.waiter(number)) is not None:
                journal.wait(number, WatchedWaiter(waiter, partial(note, name), awaited=False))
        return succeeded

    def _report_step_without_undo(self, name: str, error: BaseException) -> None:
        if not isinstance(error, Cancelled | asyncio.CancelledError | TimeoutError):
            return
        note = (
            f"step {name!r} went on to succeed and seems to have no undo, but the rest of its saga is undone: "
            "if it can't be undone, run it with the saga's commit()"
        )
        journal = self._context.saga_parts()[0]
        # The marker keeps the message as it was for a journal of an earlier SDK, whose commands may contain it.
        if isinstance(error, Cancelled) and journal.patched(f"(undo without {journal.delivered})"):
            extend_message(error, note)
        self._context.log.warning("%s", note)

    def _raise_failures(self, error: BaseException, rules: int, cancellation: Cancelled | None = None) -> None:
        """Raise TerminalError if a compensation failed, because that needs a person's attention."""
        if self._failures:
            cause = final_cause(error, rules) or cancellation
            if cause is None:
                cause = Cancelled() if isinstance(error, asyncio.CancelledError) else TerminalError(format_error(error))
            message = f"{cause.message}; {UNDO_FAILED}: {'; '.join(self._failures)}"
            raise TerminalError(message, code=cause.code) from error

    @property
    def _context(self) -> HandlerContext:
        assert self._handler is not None, "the saga runs in an invocation"
        return self._handler

    def _must_undo_for(self, error: BaseException) -> bool:
        """Return whether to undo the block for an error that would be retried, because no retry will continue it.

        That is so if the invocation was cancelled. It is also so if a cancellation is queued, since the handler would
        fail here in each attempt before it could receive that, and if the handler catches the error and goes on. The
        last two depend on later events, so a marker records them.
        """
        journal = self._context.saga_parts()[0]
        if not isinstance(error, Exception) or journal.rules < TASK_RULES or journal.failure or journal.closed:
            return False
        marker = f"(undo {journal.delivered})"
        if journal.cancels > journal.cancel_requested or journal.has_marker(marker):
            return True
        if journal.cancel_pending and journal.patched(marker):
            return True
        if self._registered:
            journal.mark_later(marker)
        return False

    def _stop_tasks(self) -> Iterator[Future[Any]]:
        runner = self._context.saga_parts()[1]
        while isinstance(runner, AsyncRunner) and (tasks := runner.cancellation.cancel_block(self._block)):
            # A task that ends may leave others to cancel. If all are cancelled, they need not be looked at again.
            are_cancelled = all(task.is_cancelled for task in tasks)
            ended = runner.future(decode_none)
            count_down = _count_down(len(tasks) if are_cancelled else 1, ended)
            for task in tasks:
                task.add_done_callback(count_down)
            yield ended
            for task in tasks:
                task.remove_done_callback(count_down)

    def _stop_calls_and_steps(self) -> Iterator[Future[Any]]:
        journal, runner, open_calls = self._context.saga_parts()
        ends: list[Future[None]] = []
        for call in [each for each in open_calls.calls if each.block is not None and each.block.is_within(self._block)]:
            is_shielded = isinstance(runner, AsyncRunner) and runner.cancellation.is_shielded(call)
            if call.cancel_abandoned is not False and not is_shielded:
                open_calls.cancel(call)
                call.future.cancel()
            if call.ended is None:
                call.ended = runner.future(decode_none)
            ends.append(call.ended)
        steps = self._context.abandon_steps(self._started_steps) if self._registered else None
        cancels_max = max(journal.cancels, 1)
        yield from self._until_done_or_cancelled(steps, cancels_max)
        if self._registered and not self._has_given_up(cancels_max):
            threads = self._context.wait_for_threads(self._started_steps)
            yield from self._until_done_or_cancelled(threads, cancels_max)
            if threads is not None and not self._has_given_up(cancels_max) and not threads.result():
                self._failures.append("what a step that timed out may still do, as its thread has not ended")
        for end in ends:
            yield from _until_done(end)

    def _until_done_or_cancelled(self, future: Future[Any] | None, cancels_max: int) -> Iterator[Future[Any]]:
        if future is None:
            return
        journal = self._context.saga_parts()[0]
        while not future.done() and journal.cancels <= cancels_max:
            yield future
        if future.done():
            return
        if journal.rules >= GRACE_RULES:
            limit = self._context.cancel_after(GRACE_MS, future, name="(wait for running steps)")
            yield from _until_done(future)
            self._has_left_steps |= limit.has_cancelled
        else:
            self._has_left_steps = True
            future.cancel()

    def _has_given_up(self, cancels_max: int) -> bool:
        """Return whether a repeated cancellation has ended the wait for the block's steps."""
        journal = self._context.saga_parts()[0]
        return self._has_left_steps if journal.rules >= GRACE_RULES else journal.cancels > cancels_max

    def _compensate(self) -> Iterator[Future[Any]]:
        began = 0 if self._handler is None else self._handler.saga_parts()[0].position
        while self._registered:
            name, start = self._registered[-1]
            try:
                future = start() if self._handler is None else self._start_marked(start, began)
                if self._handler is None and inspect.iscoroutine(future):
                    future = cast("Future[Any]", asyncio.ensure_future(future))
                if self._handler is not None or asyncio.isfuture(future):
                    yield from _until_done(future)
                future.result()
            except Cancelled:
                continue  # Under `FUTURE_RULES` a cancellation interrupts a compensation, which then runs again.
            except TerminalError as problem:
                self._failures.append(f"{name}: {problem.message}")
            self._registered.pop()

    def _start_marked(self, start: partial[Future[Any]], began: int) -> Future[Any]:
        """Start an undo, and record in its command what it undoes, so that a reset does not keep that."""
        journal, (action, *args) = self._context.saga_parts()[0], start.args
        left = len(self._registered) - 1
        mark = Undo(block_after=self._position, began_after=began, left=left)
        drawn = self._context.references.undo(action, tuple(args), start.keywords, began)
        # To renew a reference from before a commit, a reset would have to repeat the commit.
        if drawn is not None and not self._block.task and not (self._has_committed and drawn < self._position):
            mark.drawn_after = drawn
        before = journal.annotation
        journal.annotation += IssuedAt(undo=mark).SerializeToString()
        try:
            return start()
        finally:
            journal.annotation = before

    # ---------------------------------------------------------------- in an ``async def`` handler

    async def __aenter__(self) -> Self:
        self._enter()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for future in self._exit(error):
            with anyio_shield():
                try:
                    await asyncio.shield(future)
                except (Exception, asyncio.CancelledError) as problem:  # noqa: BLE001 - `_exit` reads the future
                    if isinstance(problem, Cancelled):
                        self._interruption = problem

    # ---------------------------------------------------------------- in a ``def`` handler

    def __enter__(self) -> Self:
        self._enter()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for future in self._exit(error):
            runner = self._context.saga_parts()[1]
            if not isinstance(runner, ThreadRunner):
                raise UsageError(f"an `async def` handler enters a saga with `async with`, in {caller()}")
            try:
                runner.wait_shielded(cast("BlockingFuture[Any]", future))
            except Cancelled as cancelled:
                self._interruption = cancelled


def saga(ctx: Context, *, undo_with_outer: bool | None = None) -> Saga:
    """Return a context manager that undoes its block's steps if the block fails; see `holdfast.compensation`.

    With ``undo_with_outer=True``, a block that succeeds inside another saga passes its undos to that one. Otherwise it
    is final, and the app logs a warning unless you pass False.
    """
    return Saga(ctx, undo_with_outer=undo_with_outer)


@cache
def _warn_of_nesting(location: str) -> None:
    """Warn once for each location, and before anything fails, so that the first test shows it."""
    logger.warning("the saga in %s will not be undone if the saga around it fails. %s", location, _NESTING_ADVICE)


def _commit_without_journal(result: Any, on_committed: Callable[[], None]) -> Any:
    """Commit in a unit test, whose own context has returned ``result`` for the step."""

    async def wait() -> Any:
        value = await result
        on_committed()
        return value

    if inspect.iscoroutine(result) or asyncio.isfuture(result):
        return wait()
    result.result()
    on_committed()
    return result


def _count_down(count: int, future: DurableFuture[None]) -> Callable[[object], None]:
    """Return a callback that completes ``future`` when it has been called ``count`` times."""

    def callback(_: object) -> None:
        nonlocal count
        count -= 1
        if not count:
            future.resolve(None)

    return callback


def _is_final(error: BaseException, rules: int) -> bool:
    return isinstance(error, asyncio.CancelledError) or final_cause(error, rules) is not None


def _until_done(future: Future[Any]) -> Iterator[Future[Any]]:
    while not future.done():
        yield future
