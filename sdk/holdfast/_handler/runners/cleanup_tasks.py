"""Finds the tasks of an ``async def`` handler that clean up while a cancellation is due; see `step_stop`."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from types import FrameType
from typing import Any

from holdfast._handler.runners.cleanup_code import is_in_exit, is_in_finally, running_frames, waiting_frames
from holdfast._handler.runners.loop import InvocationLoop
from holdfast._handler.runners.shields import LiveTasks
from holdfast._handler.runners.tasks import DurableTask
from holdfast_proto.system.asyncio_internals import awaited_future


class CleanupTasks:
    """A task cleans up if its own code does, or that of its creator, which may be waiting for it."""

    def __init__(self, loop: InvocationLoop) -> None:
        self._loop = loop
        self._awaited: dict[int, object] = {}  # At `note_positions`, by the serial of each task.

    def note_positions(self) -> None:
        self._awaited = {serial: awaited_future(task) for serial, task in self._loop.live_tasks().items()}

    def is_running(self) -> bool:
        task, frames = asyncio.current_task(self._loop), running_frames(InvocationLoop.run.__code__)
        if _is_cleanup(frames, has_moved=True):
            return True
        return isinstance(task, DurableTask) and self._works_for_cleanup(task, self._loop.live_tasks())

    def is_waiting(self) -> bool:
        tasks = self._loop.live_tasks()
        moved = filter(self._has_moved, tasks.values())
        return any(self._waits_in_cleanup(task) or self._works_for_cleanup(task, tasks) for task in moved)

    def _works_for_cleanup(self, task: DurableTask[Any], tasks: LiveTasks) -> bool:
        while task.serial and (creator := tasks.get(task.creator)) is not None:
            if self._waits_in_cleanup(task := creator):
                return True
        return False

    def _waits_in_cleanup(self, task: DurableTask[Any]) -> bool:
        return _is_cleanup([*waiting_frames(task.get_coro())], has_moved=self._has_moved(task))

    def _has_moved(self, task: DurableTask[Any]) -> bool:
        return self._awaited.get(task.serial) is not awaited_future(task)


def _is_cleanup(frames: Sequence[FrameType], *, has_moved: bool) -> bool:
    """An exit in which a task has waited since before the cancellation may be joining ordinary tasks."""
    return any(map(is_in_finally, frames)) or (has_moved and is_in_exit(frames))
