"""Gives the tasks that a handler has left the results of their running steps, before those tasks are cancelled.

A task that took a lock would otherwise never reach the ``try`` whose ``finally`` releases it::

    the steps are asked to stop,  ──▶  the tasks get the results, or    ──▶  each gets CancelledError at its next
    and no task runs                   CancelledError if there is none       operation that is no cleanup

The wait is the step with which a cancellation waits; see `step_stop`. It delays the answer of a handler that has
returned, so it happens only if a task's code shows cleanup that the result could lead to.
"""

from __future__ import annotations

import asyncio
import sys
from collections import defaultdict
from collections.abc import Iterable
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
    """The futures of those that may have begun, and are no cleanup."""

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
            elif future.number <= loop.waited_at and not (future.done() or future.is_cleanup or future.is_wait):
                steps[future.step_id] = future
        return Reach(tasks, [steps[number] for number in sorted(steps)])

    @property
    def needs_results(self) -> bool:
        """Whether a task that has issued one of the steps, or a creator of that task, has cleanup that may need it."""
        serials = {future.task for future in self.steps}
        for serial in sorted(self.tasks, reverse=True):
            if serial in serials:
                if may_need_result(self.tasks[serial].get_coro()):
                    return True
                serials.add(self.tasks[serial].creator)
        return False


class LateResults:
    """Created for the first such wait. It is the `Cancellation.guard` from then on."""

    def __init__(self, loop: InvocationLoop) -> None:
        self._loop = loop
        self._steps: list[Any] = []
        self._ended: asyncio.Future[None] | None = None
        self.stopped: dict[int, object] = {}
        """By its serial, what each task that may only clean up was awaiting when its wait began."""
        self._refused: set[int] = set()  # the serials of tasks
        loop.invocation.cancellation.set_guard(self._check_work, None)
        loop.on_task = self._note_task

    def begin_wait(self, reach: Reach) -> None:
        invocation = self._loop.invocation
        self.stopped.update((serial, awaited_future(task)) for serial, task in reach.tasks.items())
        self._steps, self._loop.is_held = reach.steps, True
        for future in reach.steps:
            future.is_stopping = True
        invocation.cancellation.note_stopped_steps(reach.steps[-1].step_id + 1)
        if (attempt := invocation.active_attempt) is not None:
            self._ended = attempt.await_stopped(frozenset(future.step_id for future in reach.steps))

    def end_wait_if_due(self) -> None:
        """A cancellation would only do the same as this wait, so it is not raised. A second one ends the wait."""
        cancellation = self._loop.invocation.cancellation
        if cancellation.is_requested:
            cancellation.take_request()
        if self._ended is not None and (self._ended.done() or cancellation.delivered > 1):
            for future in (self._ended, *self._steps):
                future.cancel()
            self._loop.is_held = False
            self._loop.run()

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
