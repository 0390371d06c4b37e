"""Decides which tasks of a cancelled ``async def`` handler may begin work; see `cleanup_only`.

Besides cleanup itself, those are the tasks that it creates, and shielded ones. A task that the cancellation has not
reached is left to its creator, whose cleanup may need it. It goes on until the creator has left that cleanup.
"""

from __future__ import annotations

import asyncio
from typing import Any
from weakref import WeakValueDictionary

from holdfast._handler.journal.journal import Journal
from holdfast._handler.runners.cleanup_code import is_leaving, running_frames, waiting_frames
from holdfast._handler.runners.cleanup_only import Notice, refusal, runs_cleanup
from holdfast._handler.runners.loop import InvocationLoop
from holdfast._handler.runners.task_cancellation import TaskCancellation
from holdfast._handler.runners.tasks import DurableTask

_RUN_TASKS = InvocationLoop.run.__code__


class CancelledTasks:
    """Create it when the first cancellation is raised."""

    def __init__(self, journal: Journal, loop: InvocationLoop, cancellation: TaskCancellation) -> None:
        self._journal = journal
        self._loop = loop
        self._cancellation = cancellation
        self._tasks = WeakValueDictionary(loop.live_tasks())
        journal.cancellation.set_guard(self._check_work)
        loop.on_task = self._note_task

    def _note_task(self, task: DurableTask[Any], creator: DurableTask[Any]) -> None:
        self._tasks[task.serial] = task
        if creator.done() or _works_for_cleanup(creator) or runs_cleanup(self._journal, running_frames(_RUN_TASKS)):
            task.follows_cancellation = True
        elif creator is asyncio.current_task(self._loop) and self._is_stopped(creator):
            task.note_cancellation()

    def _check_work(self) -> None:
        task = asyncio.current_task(self._loop)
        if isinstance(task, DurableTask) and self._is_stopped(task):
            frames = running_frames(_RUN_TASKS)
            if not runs_cleanup(self._journal, frames):
                invocation, cancelled = self._loop.invocation, self._cancellation.error()
                if task.notice is Notice.NONE and task.serial:  # Its creator may never see the error.
                    self._journal.cancellation.note_refused_work()
                task.notice, error = refusal(invocation, self._journal, task.notice, cancelled, frames)
                raise error

    def _is_stopped(self, task: DurableTask[Any]) -> bool:
        """Return whether only its own cleanup may begin work. `step_stop` decides that for a task that is owed."""
        owed = self._cancellation.owed
        if task.was_shielded or (owed is not None and owed.includes(task)):
            return False
        if _is_reached(task):
            return True
        while task.serial and not (task.follows_cancellation or _is_reached(task)):
            creator = self._tasks.get(task.creator)
            if creator is None or creator.done():
                creator = self._tasks.get(0)
            if creator is None or creator.done():  # The end of the handler cancels it.
                return False
            task = creator
        return task.notice is not Notice.NONE and not is_leaving([*waiting_frames(task.get_coro())])


def _is_reached(task: DurableTask[Any]) -> bool:
    return task.request is not None or task.notice is not Notice.NONE


def _works_for_cleanup(task: DurableTask[Any]) -> bool:
    return task.follows_cancellation and not _is_reached(task)
