"""Stops the work that a failed saga's block or callee began, and waits for it, so that no undo overtakes its step.

The generators yield each future to wait for. A cancellation may end a wait early, so the same future may come again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any

from holdfast._calls.wire import decode_none
from holdfast._handler.attempt.core import Core
from holdfast._handler.features.sagas.block import SagaBlock
from holdfast._handler.journal.rules import GRACE_RULES
from holdfast._handler.journal.waiter import WatchedWaiter
from holdfast._handler.runners.async_runner import AsyncRunner
from holdfast._handler.runners.open_calls import OpenCall
from holdfast._handler.runners.runner import DurableFuture
from holdfast._handler.steps.process.abandoned_threads import THREAD_WAIT_SECONDS_MAX, AbandonedThreads
from holdfast.context import Future
from holdfast_proto.journal.journal_commands import WAIT_STEP_PREFIX
from holdfast_proto.protocol_pb2 import Failure, Notification

GRACE_MS = 5 * 60_000
"""How long a saga still waits for its running steps after a repeated cancellation, which may be a double click.
It outlasts the usual timeouts of HTTP clients."""
THREAD_MAY_ACT = "what a step that timed out may still do, as its thread has not ended"


class WorkStopper:
    """Stops calls, and the steps with these completion ids. ``name`` tells its markers from those of other stoppers."""

    def __init__(self, core: Core, steps: Sequence[int], name: str = "") -> None:
        self._core = core
        self._journal, self._runner, self._open_calls = core.journal, core.runner, core.calls
        self._name = name
        self._steps = steps
        self.has_left_steps = False
        """Whether a repeated cancellation has ended the wait for a step."""
        self.has_left_threads = False
        """Whether the thread of a step that timed out has outlasted the wait for it."""

    def end_call(self, call: OpenCall, *, may_cancel: bool) -> Future[None]:
        """Return a future for the end of a call, also of one that may not be cancelled."""
        runner = self._runner
        is_shielded = isinstance(runner, AsyncRunner) and runner.cancellation.is_shielded(call)
        if may_cancel and call.cancel_abandoned is not False and not is_shielded:
            self._open_calls.cancel(call)
            call.future.cancel()
        if call.ended is None:
            call.ended = runner.future(decode_none)
        return call.ended

    def wait_for_steps(self, cancels_max: int) -> Iterator[Future[Any]]:
        """Let the running steps end. A cancellation beyond ``cancels_max`` limits the wait."""
        yield from self._until_done_or_cancelled(self._core.steps.abandon_for_saga(self._steps), cancels_max)
        if not self._has_given_up(cancels_max):
            threads = self._wait_for_threads()
            yield from self._until_done_or_cancelled(threads, cancels_max)
            self.has_left_threads = threads is not None and not self._has_given_up(cancels_max) and not threads.result()

    def _wait_for_threads(self) -> Future[bool] | None:
        """Wait for the threads that timed-out executions of the steps have left in this process.

        Return None if there are none, or else a future that tells whether they have ended within
        `THREAD_WAIT_SECONDS_MAX`. A marker records the choice.
        """
        journal, threads, numbers = self._journal, self._core.environment.steps.abandoned, frozenset(self._steps)
        marker = f"(threads of {self._name or min(numbers, default=0)} at {journal.delivered})"
        has_threads = not journal.commands_left and threads.has_any(journal.invocation_id, numbers)
        if not (journal.markers.is_recorded(marker) or (has_threads and journal.patched(marker))):
            return None
        wait = partial(_have_threads_ended, threads, journal.invocation_id, numbers)
        name = f"{WAIT_STEP_PREFIX}timed-out steps)"
        ended = self._core.steps.start({"name": name, "type": bool}, wait, (), {}, after=numbers)
        self._core.steps.note_saga_wait(ended, numbers)
        return ended

    def _until_done_or_cancelled(self, future: Future[Any] | None, cancels_max: int) -> Iterator[Future[Any]]:
        if future is None:
            return
        while not future.done() and self._journal.cancellation.delivered <= cancels_max:
            yield future
        if future.done():
            return
        if self._journal.rules >= GRACE_RULES:
            limit = _TimeLimit(future)
            self._core.clock.sleep(GRACE_MS, limit, "(wait for running steps)")
            yield from until_done(future)
            self.has_left_steps |= limit.has_cancelled
        else:
            self.has_left_steps = True
            future.cancel()

    def _has_given_up(self, cancels_max: int) -> bool:
        """Return whether a repeated cancellation has ended the wait for the steps."""
        journal = self._journal
        return self.has_left_steps if journal.rules >= GRACE_RULES else journal.cancellation.delivered > cancels_max


class BlockStopper(WorkStopper):
    """Stops one block that is in the phase STOPPING. ``steps`` are the completion ids of those that it has begun."""

    def __init__(self, core: Core, block: SagaBlock, steps: Sequence[int]) -> None:
        super().__init__(core, steps)
        self._block = block
        self.succeeded_without_undo: list[str] = []
        """The names of the steps that were running when the block failed, have succeeded, and seem to have no undo."""

    def watch_steps_without_undo(self) -> None:
        def note(name: str, failure: Failure | None) -> None:
            if failure is None:
                self.succeeded_without_undo.append(name)

        for number, name in self._block.steps_without_undo.items():
            if (waiter := self._journal.completions.waiter(number)) is not None:
                self._journal.completions.wait(number, WatchedWaiter(waiter, partial(note, name), awaited=False))
            elif number in self._journal.cancellation.late_successes and not self._block.has_unclaimed_undo:
                note(name, None)

    def stop_tasks(self) -> Iterator[Future[Any]]:
        runner = self._runner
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

    def stop_calls_and_steps(self) -> Iterator[Future[Any]]:
        block = self._block
        calls = [each for each in self._open_calls.calls if each.block is not None and each.block.is_within(block)]
        ends = [self.end_call(call, may_cancel=True) for call in calls]
        if block.undos:
            cancellation = self._journal.cancellation
            repeated = cancellation.merged if block.is_cancelled else 0  # These have come while its steps were awaited.
            yield from self.wait_for_steps(cancels_max=max(cancellation.delivered - repeated, 1))
        for end in ends:
            yield from until_done(end)

    def stop_steps(self) -> Iterator[Future[Any]]:
        """Do all that a saga does before `TASK_RULES`."""
        if self._block.undos and (steps := self._core.steps.abandon_for_saga(self._steps)) is not None:
            yield from until_done(steps)


class _TimeLimit:
    """The `Waiter` of a timer that cancels a future."""

    def __init__(self, future: Future[Any]) -> None:
        self._future = future
        self.has_cancelled = False

    @property
    def awaited(self) -> bool:
        return not self._future.done()

    def complete(self, notification: Notification) -> None:
        self.has_cancelled = self._future.cancel()

    def fail(self, error: BaseException) -> None:
        """Do nothing, because whoever waits for the future gets the error too."""


async def _have_threads_ended(threads: AbandonedThreads, invocation_id: str, steps: frozenset[int]) -> bool:
    try:
        async with asyncio.timeout(THREAD_WAIT_SECONDS_MAX):
            await threads.wait(invocation_id, steps)
    except TimeoutError:
        return False
    return True


def until_done(future: Future[Any]) -> Iterator[Future[Any]]:
    while not future.done():
        yield future


def _count_down(count: int, future: DurableFuture[None]) -> Callable[[object], None]:
    """Return a callback that completes ``future`` when it has been called ``count`` times."""

    def callback(_: object) -> None:
        nonlocal count
        count -= 1
        if not count:
            future.resolve(None)

    return callback
