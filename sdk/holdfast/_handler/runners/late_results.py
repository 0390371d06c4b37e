"""Gives the tasks that a handler has left the results of their running steps, before those tasks are cancelled.

A task that took a lock would otherwise never reach the ``try`` whose ``finally`` releases it::

    the steps are asked to stop,  ──▶  the tasks get the results, or    ──▶  each gets CancelledError at its next
    and no task runs                   CancelledError if there is none       operation that is no cleanup

The wait is the step with which a cancellation waits; see `step_stop`. It happens only if a task's code shows cleanup
that the result could lead to. A handler that returns has given its tasks up, as the losers of a race, so its answer
waits only for the rest of a failed ``gather``. A write of state counts as an operation, or it would overwrite the
handler's last one.
"""

from __future__ import annotations

import asyncio
import sys
from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

from holdfast._handler.runners.awaited_work import is_task
from holdfast._handler.runners.cleanup_code import is_handling, may_need_result, running_cleanup, waiting_frames
from holdfast._handler.runners.loop import InvocationLoop
from holdfast._handler.runners.shields import LiveTasks
from holdfast._handler.runners.tasks import DurableTask
from holdfast_proto.system.asyncio_internals import awaited_future, gathered_futures

_RUN_TASKS = InvocationLoop.run.__code__


class Reach(NamedTuple):
    """What the cancellation of some tasks would reach."""

    tasks: LiveTasks
    steps: list[Any]
    """The futures of those that are no cleanup."""

    @staticmethod
    def of(loop: InvocationLoop, roots: Iterable[DurableTask[Any]]) -> Reach:
        members = defaultdict[int, list[DurableTask[Any]]](list)
        for task in loop.live_tasks().values():
            if task.is_of_group:
                members[task.creator].append(task)
        tasks: dict[int, DurableTask[Any]] = {}
        steps: dict[int, Any] = {}
        pending: list[Any] = [*roots]
        while pending:
            if is_task(future := pending.pop()):
                if not (future.done() or future.serial in tasks):
                    tasks[future.serial] = future
                    pending += (awaited_future(future), *members[future.serial])
            elif not hasattr(future, "step_id"):
                pending += gathered_futures(future)
            elif not (future.done() or future.is_cleanup or future.is_wait):
                steps[future.step_id] = future
        return Reach(tasks, [steps[number] for number in sorted(steps)])

    def tasks_for(self, steps: Iterable[Any]) -> Iterator[DurableTask[Any]]:
        """Yield the tasks that have issued these steps, and their creators."""
        serials = {future.task for future in steps}
        for serial in sorted(self.tasks, reverse=True):
            if serial in serials:
                serials.add(self.tasks[serial].creator)
                yield self.tasks[serial]


def needs_results(loop: InvocationLoop, tasks: Iterable[DurableTask[Any]], *, has_failed: bool) -> bool:
    """Return whether these tasks await a step that may have begun, and have cleanup that may need its result."""
    reach = Reach.of(loop, (task for task in tasks if has_failed or task.is_of_failed_gather))
    begun = (future for future in reach.steps if future.number <= loop.waited_at)
    return any(may_need_result(task.get_coro()) for task in reach.tasks_for(begun))


class LateResults:
    """Created for the first such wait. It is the `Cancellation.guard` from then on."""

    def __init__(self, loop: InvocationLoop) -> None:
        self._loop = loop
        self._reach = Reach({}, [])
        self._ended: asyncio.Future[None] | None = None
        self.stopped: dict[int, object] = {}
        """By its serial, what each task that may only clean up was awaiting when its wait began."""
        self._refused: set[int] = set()  # the serials of tasks
        loop.invocation.cancellation.set_guard(self._check_work, None)
        loop.invocation.cancellation.guard_writes()
        loop.on_task = self._note_task

    def begin_wait(self, tasks: Iterable[DurableTask[Any]]) -> None:
        invocation, reach = self._loop.invocation, Reach.of(self._loop, tasks)
        self.stopped.update((serial, awaited_future(task)) for serial, task in reach.tasks.items())
        self._reach, self._loop.is_held = reach, True
        for future in reach.steps:
            future.is_stopping = True
        invocation.cancellation.note_stopped_steps(reach.steps[-1].step_id + 1)
        if (attempt := invocation.active_attempt) is not None:
            self._ended = attempt.await_stopped(frozenset(future.step_id for future in reach.steps))

    def is_wait_over(self) -> bool:
        """A cancellation would only do the same as this wait, so it is not raised. A second one ends the wait."""
        cancellation = self._loop.invocation.cancellation
        if cancellation.is_requested:
            cancellation.take_request()
        return self._ended is not None and (self._ended.done() or cancellation.delivered > 1)

    def end_wait(self) -> list[DurableTask[Any]]:
        """Return the outermost tasks that get no result. Cancel them before the loop runs, or one might take the place
        that another frees in a semaphore, and clean up after work that never began."""
        reach, self._loop.is_held = self._reach, False
        served = {task.serial for task in reach.tasks_for(future for future in reach.steps if future.done())}
        assert self._ended is not None, "the wait is over"
        for future in (self._ended, *reach.steps):
            future.cancel()
        others = {serial: task for serial, task in sorted(reach.tasks.items()) if serial not in served}
        return [task for task in others.values() if task.creator not in others]

    def in_cleanup(self, tasks: LiveTasks) -> set[int]:
        """Return the serials of the tasks that have come to cleanup since their wait, and of their creators."""
        found = set[int]()
        for serial, task in reversed([*tasks.items()]):
            has_moved = serial in self.stopped and awaited_future(task) is not self.stopped[serial]
            if serial in found or (has_moved and is_handling([*waiting_frames(task.get_coro())])):
                found.update((serial, task.creator))
        return found

    def _note_task(self, task: DurableTask[Any], creator: DurableTask[Any]) -> None:
        if creator.serial in self.stopped and not _runs_cleanup():
            self.stopped[task.serial] = None

    def _check_work(self) -> None:
        """A task is refused once, since one that swallows the error in a loop would otherwise never wait."""
        task = asyncio.current_task(self._loop)
        if is_task(task) and task.serial in self.stopped and not (task.serial in self._refused or _runs_cleanup()):
            self._refused.add(task.serial)
            raise asyncio.CancelledError


def _runs_cleanup() -> bool:
    return isinstance(sys.exception(), asyncio.CancelledError) or running_cleanup(_RUN_TASKS) is not None
