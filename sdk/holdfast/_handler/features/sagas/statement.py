"""The ``with`` statement of a saga: it registers undos, runs commits, and undoes a block that has failed.

`holdfast.compensation` describes its behaviour, and `block` its phases.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Coroutine, Generator, Iterator
from contextlib import suppress
from functools import partial
from types import TracebackType
from typing import Any, ParamSpec, Protocol, Self, TypeVar, Unpack, cast, overload

from holdfast._calls.wire import decode_none, format_error, has_unknown_outcome
from holdfast._handler.attempt.invocation import current
from holdfast._handler.capacity.threads import describe
from holdfast._handler.diagnostics.failure import causes_of, final_cause
from holdfast._handler.diagnostics.location import caller
from holdfast._handler.features.sagas.actions import action_of, is_operation
from holdfast._handler.features.sagas.attempt_sagas import STARTED_STEPS, AttemptSagas
from holdfast._handler.features.sagas.block import NEW, SAGA_BLOCK, Action, ActionKind, SagaBlock
from holdfast._handler.features.sagas.commit import Commit
from holdfast._handler.features.sagas.commits import extend_message
from holdfast._handler.features.sagas.pair import PairedStep, check_arguments, check_pair
from holdfast._handler.features.sagas.stop import THREAD_MAY_ACT, BlockStopper, until_done
from holdfast._handler.journal.journal import Journal
from holdfast._handler.journal.rules import CANCELLED_SAGA_RULES, CURRENT_RULES, TASK_RULES, VARIABLE_RULES
from holdfast._handler.runners.runner import DurableFuture, Runner
from holdfast._handler.runners.thread_runner import BlockingFuture, ThreadRunner
from holdfast._handler.steps.model.options import take_options
from holdfast.context import Context, Future, StepOptions
from holdfast.errors import Cancelled, FinalError, OutcomeUnknown, TerminalError, UsageError
from holdfast.handler import Handler
from holdfast_proto.features.endings import STEP_MAY_ACT, UNDO_FAILED, StandingWork
from holdfast_proto.protocol_pb2 import IssuedAt, Undo
from holdfast_proto.system.asyncio_internals import anyio_shield

P = ParamSpec("P")
R = TypeVar("R")


class _HasSagas(Protocol):
    """The handler's context."""

    @property
    def sagas(self) -> AttemptSagas: ...


class SagaBase:
    """The implementation of `Saga`."""

    def __init__(self, ctx: Context, *, undo_with_outer: bool | None = None) -> None:
        if undo_with_outer is not None and type(undo_with_outer) is not bool:
            raise UsageError(f"undo_with_outer must be True or False, got {undo_with_outer!r}, in {caller()}")
        self._ctx = ctx
        self._block = SagaBlock(undo_with_outer)  # It has the phase. Each `with` statement gets a block of its own.
        self._host: AttemptSagas | None = None  # None in a unit test that calls a handler with its own context.
        self._started_steps: list[int] = []
        self._outer_steps: list[int] | None = None  # The started steps of the enclosing saga.
        self._interruption: Cancelled | None = None  # The invocation's cancellation, if it came while the saga waited.

    @overload
    def undo(self, action: Handler[P, Any], /, *args: P.args, **kwargs: P.kwargs) -> None: ...
    @overload
    def undo(self, action: Callable[P, Any], /, *args: P.args, **kwargs: P.kwargs) -> None: ...
    def undo(self, action: Any, /, *args: Any, **kwargs: Any) -> None:
        """Run ``action`` with these arguments if the block fails: a function as with ``ctx.run``, a handler as with
        ``ctx.call``. An operation of the context, such as ``ctx.set``, ``ctx.send`` or a list's ``append``, is simply
        called; one that changes state writes the value as it is now."""
        if kwargs and not isinstance(action, Handler) and not is_operation(action):
            take_options(action, dict(kwargs))  # Its warning must not wait until a saga fails.
        self._register(action_of(self._ctx, action, args, kwargs))

    def _register(self, undo: Action) -> None:
        if self._host is not None and undo.is_work:
            undo = undo._replace(registered_after=self._host.journal.position)
        self._block.add_undo(undo)

    @overload
    def pair(
        self, step: Callable[P, Coroutine[Any, Any, R]], undo: Callable[..., Any], /, **options: Unpack[StepOptions]
    ) -> Callable[P, Future[R]]: ...
    @overload
    def pair(
        self, step: Callable[P, R], undo: Callable[..., Any], /, **options: Unpack[StepOptions]
    ) -> Callable[P, Future[R]]: ...
    def pair(self, step: Any, undo: Any, /, **options: Unpack[StepOptions]) -> Callable[..., Future[Any]]:
        """Return a function that runs a transaction step, as in ``await steps.pair(take, put_back)("tea")``.

        If the block fails, ``undo`` runs with the same arguments, exactly if the step has committed. ``options`` are
        those of ``ctx.step``, and apply only to the step.
        """
        check_pair(step, undo, options)
        return partial(self._run_pair, step, undo, options)

    def _run_pair(self, step: Any, undo: Any, options: StepOptions, /, *args: Any, **kwargs: Any) -> Future[Any]:
        self._blocks_around("pair")
        for each in (step, undo):
            check_arguments(each, args, kwargs)
        if kwargs and not isinstance(undo, Handler):  # Otherwise ``ctx.run`` might take a keyword for an option.
            action = action_of(self._ctx, partial(undo, **kwargs), args, {})
        else:
            action = action_of(self._ctx, undo, args, kwargs)
        if self._host is None:
            result: Any = self._ctx.run(step, *args, **kwargs)
            return cast("Future[Any]", _commit_without_journal(result, partial(self._register, action)))
        self._host.journal.check()
        paired = PairedStep(self._host.core, step, args, kwargs)
        self._register(action._replace(paired_step=paired))
        return paired.start(options)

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

        It is not interrupted, and is retried as usual. A cancellation, a deadline or an ``asyncio.timeout`` takes
        effect at the next wait after it. If it succeeds, or raises `OutcomeUnknown`, the undos registered so far are
        discarded. So are those of the sagas around this one, unless it has ``undo_with_outer=False``. If a cancellation
        has already reached one of these sagas, or is waiting in the journal, it raises `Cancelled` instead of
        beginning.

        ``asyncio.timeout`` and ``task.cancel()`` wait for a commit too. The task gets the commit's outcome, and is
        cancelled at its next wait, unless it has left the timeout's block by then. Undos that you register after a
        commit work as usual. You can replace ``ctx.run`` or ``ctx.call`` by ``steps.commit`` without a patch, if the
        step keeps its name.

        A saga counts as cancelled once ``Cancelled`` was raised in its block, or in a task that the block has started.
        If your cleanup needs a commit of its own, put it into an inner saga with ``undo_with_outer=False``. A task that
        was already under ``asyncio.shield`` can still commit too. Don't retry a refused commit in a loop: the second
        try raises ``asyncio.CancelledError``.
        """
        work = action_of(self._ctx, action, args, kwargs)
        if work.kind is not ActionKind.WORK:
            raise UsageError(f"commit takes a step or a call, not {describe(action)}, in {caller()}")
        blocks, host = self._blocks_around("commit"), self._host
        made_final = self._made_final(blocks)
        on_committed = partial(self._discard_undos, blocks, made_final)
        if host is None:
            return cast("Future[Any]", _commit_without_journal(work.start(), on_committed))
        host.journal.check()
        _check_not_cancelled(made_final, host.runner)
        commit = Commit(work.name, host, on_committed)
        if commit.begin(work.start, is_cancel_ahead=host.is_cancel_ahead()):
            for each in blocks:
                each.add_commit(commit)
        else:
            self._block.note_waiting_commit()
        return commit.future

    def _blocks_around(self, method: str) -> list[SagaBlock]:
        """Return them innermost first. Raises UsageError unless this saga's is among them."""
        block, host, innermost = self._block, self._host, SAGA_BLOCK.get()
        blocks = [] if innermost is None else innermost.outwards()
        is_own_task = host is not None and host.runner.task_serial == block.task
        if block not in blocks and host is not None and is_own_task and host.journal.rules < VARIABLE_RULES:
            blocks += block.outwards()  # The task has lost the variable.
        if block not in blocks or not block.is_open:
            raise UsageError(f"{method} was called outside the block of its saga, in {caller()}")
        return blocks

    def _made_final(self, blocks: list[SagaBlock]) -> list[SagaBlock]:
        """Return those of the blocks around a commit whose undos it discards."""
        for depth in range(blocks.index(self._block), len(blocks)):
            if blocks[depth].undo_with_outer is False:
                return blocks[: depth + 1]
        return blocks

    def _discard_undos(self, blocks: list[SagaBlock], made_final: list[SagaBlock]) -> None:
        position = 0 if self._host is None else self._host.journal.command_index
        for each in blocks:
            each.note_committed(position, is_final=each in made_final)

    def _enter(self) -> None:
        if self._block.is_open:
            raise UsageError(f"this saga is open already, in {caller()}: call saga(ctx) for each block")
        if self._block.phase is not NEW:
            self._block = self._block.successor()
        host = self._host = _current_host()
        if host is None:
            self._block.enter(SAGA_BLOCK.get(), task=0, position=0)
        else:
            task, journal = host.runner.task_serial, host.journal
            self._block.enter(SAGA_BLOCK.get(), task=task, position=journal.command_index, rules=journal.rules)
            host.open_blocks.append(self._block)
        SAGA_BLOCK.set(self._block)
        self._outer_steps = STARTED_STEPS.get()
        STARTED_STEPS.set(self._started_steps)

    def _exit(self, error: BaseException | None) -> Iterator[Future[Any]]:
        """Leave the block, and undo it if it has failed. Yield each future to wait for.

        A cancellation may end a wait early, so the same future may come again.
        """
        if error is None and (unawaited := self._block.running_commits()):
            yield from self._wait_for_commits()
            if (failed := next((each for each in unawaited if each.error is not None), None)) is not None:
                yield from self._leave(failed.error)
                failed.future.result()  # This raises its error.
        block = self._block
        if error is None and self._host is not None and not block.is_cancelled:
            yield from self._receive_cancellation(self._host)
        is_refusal = block.refused_commits and type(error) is asyncio.CancelledError  # See `_check_not_cancelled`.
        if self._host is not None and block.is_cancelled and (error is None or is_refusal):
            cancelled = self._host.runner.cancellation_error()
            yield from self._leave(cancelled)
            raise cancelled from error
        yield from self._leave(error)

    def _receive_cancellation(self, host: AttemptSagas) -> Iterator[Future[Any]]:
        """At the block's end, wait for a cancellation that is ahead of its success, and cancel the block."""
        block, journal = self._block, host.journal
        if journal.rules < CANCELLED_SAGA_RULES or not (block.would_drop_undos or block.has_waiting_commit):
            return
        if not host.is_cancel_ahead(is_end=True):
            host.note_outcome()
            return
        raised = host.runner.future(decode_none)
        host.commits.refuse(raised)
        yield from until_done(raised)
        with suppress(Cancelled):
            raised.result()
        self._interruption = None
        if not host.runner.is_shielded:
            block.cancel()

    def _wait_for_commits(self) -> Iterator[Future[Any]]:
        while running := self._block.running_commits():
            yield running[-1].ended

    def _leave(self, error: BaseException | None) -> Iterator[Future[Any]]:
        block, host = self._block, self._host
        STARTED_STEPS.set(self._outer_steps)
        SAGA_BLOCK.set(block.outer)
        self._hand_steps_outwards()
        try:
            if error is None:
                self._succeed()
            elif host is None:
                if _is_final(error, CURRENT_RULES):
                    block.fail()
                    failures: list[str] = []
                    yield from self._compensate(failures)
                    _raise_failures(failures, error, CURRENT_RULES)
            elif _is_final(error, host.journal.rules) or self._must_undo_for(host.journal, error):
                yield from self._fail(host, error)
        finally:
            if block.is_open:
                block.leave()
            if host is not None:
                host.open_blocks.remove(block)

    def _succeed(self) -> None:
        """Pass the undos to the nearest open block around this one, or drop them."""
        undos = self._block.succeed()
        outer = next((each for each in self._block.outwards() if each.is_open), None)
        if outer is not None and self._block.passes_undos_on:
            outer.adopt_undos(undos)

    def _hand_steps_outwards(self) -> None:
        if self._outer_steps is not None:
            self._outer_steps += self._started_steps

    def _must_undo_for(self, journal: Journal, error: BaseException) -> bool:
        """Return whether to undo the block for an error that would be retried, because no retry will continue it.

        That is so if the invocation was cancelled. It is also so if a cancellation is queued, since the handler would
        fail here in each attempt before it could receive that, and if the handler catches the error and goes on. The
        last two depend on later events, so a marker records them.
        """
        if not isinstance(error, Exception) or journal.rules < TASK_RULES or journal.failure or journal.closed:
            return False
        marker = f"(undo {journal.delivered})"
        if journal.cancellation.raised or journal.markers.is_recorded(marker):
            return True
        if journal.cancellation.is_pending and journal.patched(marker):
            return True
        if self._block.undos:
            journal.mark_later(marker)
        return False

    def _fail(self, host: AttemptSagas, error: BaseException) -> Iterator[Future[Any]]:
        """Stop the block's work and undo it. Raise the error that replaces ``error``, if one does."""
        journal, log = host.journal, host.core.log
        earlier_cancels = journal.cancellation.raised
        self._block.fail()
        stopper = BlockStopper(host.core, self._block, self._started_steps)
        yield from self._stop(host, stopper, error)
        if stopper.has_left_steps or stopper.has_left_threads:
            host.core.invocation.add_standing_work(StandingWork.ABANDONED_STEP)
        failures = [THREAD_MAY_ACT] if stopper.has_left_threads else []
        if self._block.undos:
            host.core.invocation.error_origins.note_undone_saga(error, journal.position)
        yield from self._compensate(failures)
        interruption, self._interruption = self._interruption, None
        if stopper.has_left_steps:
            log.warning(STEP_MAY_ACT)
            for each in (error, interruption):
                if isinstance(each, Cancelled):
                    extend_message(each, STEP_MAY_ACT)
        cancellation = journal.cancellation
        cancels = cancellation.raised
        _raise_failures(failures, error, journal.rules, cancellation.error() if cancellation.delivered else None)
        is_final = _is_final(error, journal.rules)
        if journal.rules >= TASK_RULES and cancels > earlier_cancels and not isinstance(error, Cancelled):
            if interruption is not None:  # Code that catches the block's error must not miss it.
                raise interruption from error
            if not is_final:
                raise cancellation.error() from error
        if cancels and not is_final:  # This makes the error final, since no retry could continue the undone block.
            causes_of(error)[-1].__cause__ = cancellation.error()

    def _stop(self, host: AttemptSagas, stopper: BlockStopper, error: BaseException) -> Iterator[Future[Any]]:
        if host.journal.rules < TASK_RULES:
            yield from self._wait_for_commits()
            yield from stopper.stop_steps()
            return
        stopper.watch_steps_without_undo()
        yield from stopper.stop_tasks()
        yield from self._wait_for_commits()
        self._hand_steps_outwards()  # The tasks may have begun more.
        yield from stopper.stop_calls_and_steps()
        if stopper.succeeded_without_undo and self._block.undos:
            _report_step_without_undo(host, stopper.succeeded_without_undo[0], error)

    def _compensate(self, failures: list[str]) -> Iterator[Future[Any]]:
        """Run the undos, and add a description of each that fails to ``failures``."""
        block, host = self._block, self._host
        block.begin_undos()
        if host is not None and block.undos:
            host.note_outcome()
        began = 0 if host is None else host.journal.position
        while block.undos:
            undo = block.undos[-1]
            try:
                is_due = yield from _is_due(undo)
                futures = (
                    _start_without_journal(undo) if host is None else self._start_marked(host, undo, began, is_due)
                )
                for future in futures:
                    if host is not None or asyncio.isfuture(future):
                        yield from until_done(future)
                    future.result()
            except Cancelled:
                continue  # Under `FUTURE_RULES` a cancellation interrupts a compensation, which then runs again.
            except FinalError as problem:
                failures.append(f"{undo.name}: {problem.message}")
                if host is not None:
                    host.core.invocation.add_standing_work(StandingWork.FAILED_UNDO)
            block.end_undo()
        block.end_undos()

    def _start_marked(self, host: AttemptSagas, undo: Action, began: int, is_due: bool) -> list[Future[Any]]:
        """Start an undo, and record in its command what it undoes, so that a reset does not keep that. Return the
        futures to wait for."""
        block = self._block
        mark = Undo(block_after=block.position, began_after=began, left=len(block.undos) - 1)
        if undo.registered_after is not None:
            mark.registered_after = undo.registered_after
        drawn = host.first_reference_of(undo, began)
        # To renew a reference from before a commit, a reset would have to repeat the commit.
        if drawn is not None and not block.task and not (block.has_committed and drawn < block.position):
            mark.drawn_after = drawn
        elif undo.kind is ActionKind.STATE:
            mark.drawn_after = block.position  # No provider could take the repeated change for a duplicate.
        with host.journal.annotated(IssuedAt(undo=mark)):
            if not is_due:  # This tells a reset that nothing of the step stands.
                return [host.core.steps.start_empty(f"(skip {undo.name})")]
            # A reset does not read the commands of other operations, so an empty step stands for them.
            futures: list[Future[Any]] = [] if undo.is_work else [host.core.steps.start_empty(undo.name)]
            result = undo.start()
        return [*futures, result] if isinstance(result, DurableFuture) else futures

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
            runner = None if self._host is None else self._host.runner
            if not isinstance(runner, ThreadRunner):
                raise UsageError(f"an `async def` handler enters a saga with `async with`, in {caller()}")
            try:
                runner.wait_shielded(cast("BlockingFuture[Any]", future))
            except Cancelled as cancelled:
                self._interruption = cancelled


def _is_due(undo: Action) -> Generator[Future[Any], None, bool]:
    """Return False if the undo is paired with a step that has not committed, and no longer can."""
    if undo.paired_step is None:
        return True
    if (has_committed := undo.paired_step.seal()) is None:
        return undo.paired_step.has_succeeded
    yield from until_done(has_committed)
    return has_committed.result()


def _start_without_journal(undo: Action) -> list[Future[Any]]:
    """Start an undo in a unit test, whose own context may return a coroutine."""
    result = undo.start()
    return [cast("Future[Any]", asyncio.ensure_future(result)) if inspect.iscoroutine(result) else result]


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


def _check_not_cancelled(blocks: list[SagaBlock], runner: Runner) -> None:
    """Raise if a commit would make one of these blocks final although it is cancelled.

    A loop that retries the commit in ``except Exception`` would never end. So a block that tries again gets a plain
    CancelledError, which it raises as `Cancelled` once it is undone.
    """
    block = next((each for each in blocks if each.is_cancelled), None)
    if block is not None and not runner.is_shielded:
        block.refuse_commit()
        raise runner.cancellation_error() if block.refused_commits == 1 else asyncio.CancelledError()


def _current_host() -> AttemptSagas | None:
    """Return the sagas of the attempt that runs the calling code."""
    invocation = current()[0]
    attempt = None if invocation is None else invocation.active_attempt
    context = None if attempt is None else attempt.context
    return None if context is None else cast("_HasSagas", context).sagas


def _report_step_without_undo(host: AttemptSagas, name: str, error: BaseException) -> None:
    if not isinstance(error, Cancelled | asyncio.CancelledError | TimeoutError):
        return
    note = (
        f"step {name!r} went on to succeed and seems to have no undo, but the rest of its saga is undone: "
        "if it can't be undone, run it with the saga's commit()"
    )
    # The marker keeps the message as it was for a journal of an earlier SDK, whose commands may contain it.
    if isinstance(error, Cancelled) and host.journal.patched(f"(undo without {host.journal.delivered})"):
        extend_message(error, note)
    host.core.log.warning("%s", note)


def _raise_failures(
    failures: list[str], error: BaseException, rules: int, cancellation: Cancelled | None = None
) -> None:
    """Raise if a compensation failed, because that needs a person's attention. An unknown outcome stays one."""
    if failures:
        cause = final_cause(error, rules) or cancellation
        if cause is None:
            cause = Cancelled() if isinstance(error, asyncio.CancelledError) else TerminalError(format_error(error))
        kind = OutcomeUnknown if has_unknown_outcome(error) else TerminalError
        raise kind(f"{cause.message}; {UNDO_FAILED}: {'; '.join(failures)}", code=cause.code) from error


def _is_final(error: BaseException, rules: int) -> bool:
    return isinstance(error, asyncio.CancelledError) or final_cause(error, rules) is not None
