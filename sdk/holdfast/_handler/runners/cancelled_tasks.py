"""Decides which tasks of a cancelled ``async def`` handler may begin work; see `cleanup_only`.

Besides cleanup itself, those are the tasks that it creates, and shielded ones. A task that the cancellation has not
reached is left to its creator, whose cleanup may need it. It goes on until the creator has left that cleanup.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import Any
from weakref import WeakValueDictionary

from holdfast._handler.journal.journal import Journal
from holdfast._handler.runners.cleanup_code import is_leaving, running_frames, waiting_frames
from holdfast._handler.runners.cleanup_only import CleanupOnly, Notice
from holdfast._handler.runners.loop import InvocationLoop
from holdfast._handler.runners.task_cancellation import TaskCancellation
from holdfast._handler.runners.tasks import DurableTask

_RUN_TASKS = InvocationLoop.run.__code__

LATE_TASKS_MAX = 1_000
"""Most tasks that cancelled code may create before it is refused itself, since it may ignore their errors for ever."""


class CancelledTasks:
    """Create it when the first cancellation is raised."""

    def __init__(
        self, journal: Journal, loop: InvocationLoop, cancellation: TaskCancellation, rule: CleanupOnly
    ) -> None:
        self._rule = rule
        self._late_tasks = 0
        self._journal = journal
        self._loop = loop
        self._cancellation = cancellation
        self._tasks = WeakValueDictionary(loop.live_tasks())
        journal.cancellation.set_guard(self._check_work)
        loop.on_task = self._note_task

    def _note_task(self, task: DurableTask[Any], creator: DurableTask[Any]) -> None:
        self._tasks[task.serial] = task
        if creator.done() or _works_for_cleanup(creator) or self._rule.is_cleanup(running_frames(_RUN_TASKS)):
            task.follows_cancellation = True
        elif creator is asyncio.current_task(self._loop) and self._is_stopped(creator):
            task.note_cancellation()
            self._late_tasks += 1
            if self._late_tasks > LATE_TASKS_MAX:
                self._check_work()

    def _check_work(self) -> None:
        task = asyncio.current_task(self._loop)
        if not (isinstance(task, DurableTask) and self._is_stopped(task)):
            return
        if self._rule.is_cleanup(frames := running_frames(_RUN_TASKS)):
            return
        if task.serial:  # Its creator may never see the error.
            self._journal.cancellation.note_refused_work()
        frames += [frame for creator in self._creators(task) for frame in waiting_frames(creator.get_coro())]
        task.notice, error = self._rule.refuse(task.notice, self._cancellation.error(), frames)
        raise error

    def _is_stopped(self, task: DurableTask[Any]) -> bool:
        """Return whether only its own cleanup may begin work. `step_stop` decides that for a task that is owed."""
        owed = self._cancellation.owed
        if task.was_shielded or (owed is not None and owed.includes(task)):
            return False
        if _is_reached(task) or task.follows_cancellation:
            return _is_reached(task)
        creator = next((each for each in self._creators(task) if _is_reached(each) or each.follows_cancellation), None)
        if creator is None or creator.notice is Notice.NONE:
            return False
        return not is_leaving([*waiting_frames(creator.get_coro())])

    def _creators(self, task: DurableTask[Any]) -> Iterator[DurableTask[Any]]:
        """Yield the live ones, innermost first. The main task stands in for one that has ended."""
        while task.serial:
            creators = (self._tasks.get(task.creator), self._tasks.get(0))
            if (creator := next((each for each in creators if each is not None and not each.done()), None)) is None:
                return
            yield (task := creator)


def _is_reached(task: DurableTask[Any]) -> bool:
    return task.request is not None or task.notice is not Notice.NONE


def _works_for_cleanup(task: DurableTask[Any]) -> bool:
    return task.follows_cancellation and not _is_reached(task)
