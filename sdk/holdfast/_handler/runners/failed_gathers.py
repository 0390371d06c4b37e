"""Stops the rest of a failed ``asyncio.gather`` when the cleanup of a run that must fail begins.

asyncio lets the other parts of a ``gather`` go on, so a charge among them could follow the refund in ``finally``. If
the cleanup only waited for their running steps, each coroutine would go on to its next step meanwhile. So they begin
nothing more. That is done only if no clause or ``with`` can catch the error: the end of the run would drop them anyway.

A task that the handler has created itself is left to the handler, which may await it in its cleanup. For the same
reason, a running step is not asked to stop: the cleanup may need its result, to undo it.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Iterable, Iterator
from typing import Any

from holdfast._handler.diagnostics.failure import final_cause
from holdfast._handler.journal.rules import GIVING_UP_RULES
from holdfast._handler.runners.cleanup_code import (
    CleanupTest,
    Place,
    leaves_frames,
    passing_places,
    running_cleanup,
    running_frames,
)
from holdfast._handler.runners.loop import InvocationLoop
from holdfast._handler.runners.tasks import DurableTask
from holdfast_proto.system.asyncio_internals import gathered_futures

_RUN_TASKS = InvocationLoop.run.__code__


def note_failed_gather(loop: InvocationLoop, unfinished: list[asyncio.Future[Any]]) -> None:
    """Once a cancellation has been raised, its own guard decides what may begin."""
    loop.note_left(unfinished)
    cancellation = loop.invocation.cancellation
    if loop.invocation.rules >= GIVING_UP_RULES and (rest := [*_steps_and_coroutines(unfinished)]):
        if cancellation.guard is None:
            gathers = FailedGathers(loop)
            cancellation.set_guard(gathers, None)
            loop.on_task = gathers.note_task
        if isinstance(cancellation.guard, FailedGathers):
            cancellation.guard.add(rest)


def _steps_and_coroutines(futures: Iterable[asyncio.Future[Any]]) -> Iterator[asyncio.Future[Any]]:
    for future in futures:
        if future.is_of_gather if isinstance(future, DurableTask) else hasattr(future, "step_id"):
            yield future
        yield from _steps_and_coroutines(each for each in gathered_futures(future) if not each.done())


class FailedGathers:
    """The `Cancellation.guard` of a handler that has had a failed ``gather``."""

    def __init__(self, loop: InvocationLoop) -> None:
        self._loop = loop
        self._rest: dict[Any, None] = {}  # the futures of steps, and the tasks, that are neither done nor stopped
        self._stopped: set[int] = set()  # the serials of tasks
        self._passing: set[Place] = set()  # as of the latest failure

    def add(self, rest: list[asyncio.Future[Any]]) -> None:
        self._passing = passing_places(self._loop.handler_coroutine)
        for future in rest:
            self._rest[future] = None
            future.add_done_callback(lambda done: self._rest.pop(done, None))

    def __call__(self) -> None:
        task = asyncio.current_task(self._loop)
        if isinstance(task, DurableTask):
            self._stop_if_run_fails(task)
            if self._is_refused(task):
                raise asyncio.CancelledError

    def note_task(self, task: DurableTask[Any], creator: DurableTask[Any]) -> None:
        self._stop_if_run_fails(creator)
        if self._is_refused(creator):
            self._stopped.add(task.serial)

    def _is_refused(self, running: DurableTask[Any]) -> bool:
        return running.serial in self._stopped and not CleanupTest(it := running_frames(_RUN_TASKS)).includes(it)

    def _stop_if_run_fails(self, running: DurableTask[Any]) -> None:
        error = sys.exception()
        if running.serial or not self._rest or not isinstance(error, Exception):
            return
        is_final = final_cause(error, self._loop.invocation.rules) is not None
        if is_final and running_cleanup(_RUN_TASKS) and leaves_frames(error, running_frames(_RUN_TASKS), self._passing):
            self._stop()

    def _stop(self) -> None:
        rest, self._rest, completions = self._rest, {}, self._loop.completions
        for serial, task in self._loop.live_tasks().items():
            if not task.is_cleanup and (task in rest or task.creator in self._stopped):
                self._stopped.add(serial)
        waiters: dict[int, Any] = completions.waiters
        for number in completions.open_steps():
            future = waiters[number].future_of_step()
            if not future.is_cleanup and (future in rest or future.task in self._stopped):
                future.is_of_failing_run = True
                completions.leave(number)
                self._loop.delayed_at = self._loop.last_number
