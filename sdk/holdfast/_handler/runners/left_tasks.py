"""Lets the tasks that a handler leaves behind clean up, as ``asyncio.run`` does.

Most such tasks have no cleanup, and are simply dropped with the handler. If one has, all are cancelled, since the
others would go on working meanwhile. The handler then ends when no task cleans up any more, so one that swallows its
cancellation delays nothing.

The handler has not given their work up. So a step's success still counts (see `late_results`), and a callee is
cancelled only if the cleanup around its call waits for something, such as a step that releases a lock.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from types import FrameType
from typing import Any

from holdfast._handler.runners.awaited_work import awaits_step_or_call, is_cleaning_up
from holdfast._handler.runners.cleanup_code import cleanup_under_way, has_cleanup_ahead
from holdfast._handler.runners.late_results import LateResults, needs_results
from holdfast._handler.runners.loop import InvocationLoop
from holdfast._handler.runners.open_calls import OpenCalls
from holdfast._handler.runners.shields import LiveTasks, keep_awaited
from holdfast._handler.runners.tasks import DurableTask
from holdfast._sdk_logger import SdkLogger

logger = SdkLogger()


class LeftTasks:
    """Created when a handler has ended for good, and `has_cleanup` is true."""

    def __init__(self, loop: InvocationLoop, calls: OpenCalls, *, has_failed: bool) -> None:
        self._loop = loop
        self._has_failed = has_failed
        self._calls = calls
        self._last_serial = loop.newest_serial
        """Later tasks are neither cancelled nor awaited, since a task may start its own successor when it ends."""
        self._cancelled: set[int] = set()  # the serials of tasks
        self._results: LateResults | None = None
        self._under_way: dict[int, FrameType] = {}  # the cleanup that had begun, by the serial of its task
        for serial, task in loop.live_tasks().items():
            task.add_done_callback(self._report_failure)
            if (frame := cleanup_under_way(task.get_coro())) is not None:
                self._under_way[serial] = frame
        for future in _open_steps(loop):
            future.is_of_left_task = not future.done()

    def wind_down(self) -> bool:
        """Cancel what is due now, and return whether the handler may end. Call it again after each notification.

        A task is left to its creator as long as that lives, whose cleanup may need it."""
        loop, cancellation = self._loop, self._loop.invocation.cancellation
        if self._results is not None and loop.is_held and self._results.is_wait_over():
            self._cancel(self._results.end_wait(), loop.live_tasks())
        while not (loop.paused or loop.is_held):
            tasks, busy = self._tasks()
            orphans = (task for task in tasks.values() if task.creator not in tasks and task.serial not in busy)
            if not (due := [task for task in orphans if not self._is_spared(task)]):
                return not any(map(is_cleaning_up, tasks.values()))
            # A second cancellation ends all waits.
            if cancellation.delivered > 1 or not needs_results(loop, due, has_failed=self._has_failed):
                self._cancel(due, tasks)
            elif cancellation.is_requested:  # It has a wait of its own, after which the tasks get their results.
                break
            else:
                self._results = self._results or LateResults(loop)
                self._results.begin_wait(due)
        return False

    def _tasks(self) -> tuple[LiveTasks, set[int]]:
        """Return the live tasks that count as left, and the serials of those that a late result has led to cleanup."""
        live, stopped = self._loop.live_tasks(), () if self._results is None else self._results.stopped
        tasks = {serial: task for serial, task in live.items() if serial <= self._last_serial or serial in stopped}
        return tasks, set() if self._results is None else self._results.in_cleanup(tasks)

    def _is_spared(self, task: DurableTask[Any]) -> bool:
        """A task is cancelled once, also by its creator, and only after the work of the cleanup that it was in."""
        if task.serial in self._cancelled or (task.is_cancelled and is_cleaning_up(task)):
            return True
        frame = self._under_way.get(task.serial)
        return frame is not None and frame is cleanup_under_way(task.get_coro()) and awaits_step_or_call(task)

    def _cancel(self, due: list[DurableTask[Any]], tasks: LiveTasks) -> None:
        self._calls.cancel_given_up()
        for task in due:
            self._cancelled.add(task.serial)
            task.cancel()
        self._loop.run()
        cleaning = set[int]()
        for serial, task in tasks.items():
            if task.creator in cleaning or (not task.done() and is_cleaning_up(task)):
                cleaning.add(serial)
        self._calls.keep_given_up(lambda call: call.task not in cleaning)

    def _report_failure(self, task: asyncio.Future[Any]) -> None:
        """A ``gather`` that has failed would drop the error."""
        invocation = self._loop.invocation
        if not task.cancelled() and (error := task.exception()) is not None and not invocation.replaying:
            extra = {"holdfast": (invocation, True)}
            logger.error("%s has ended, and a task that it left failed: %s", invocation.path, error, extra=extra)


def has_cleanup(loop: InvocationLoop, *, has_failed: bool) -> bool:
    """Return whether a live task is cleaning up, or would do so if it were cancelled, now or after its step."""
    generators = set[Any]() if loop.cleanups is None else loop.cleanups.tasks_with_generators()
    tasks = loop.live_tasks().values()
    is_ahead = any(task in generators or has_cleanup_ahead(task.get_coro()) for task in tasks)
    return is_ahead or needs_results(loop, tasks, has_failed=has_failed)


def has_unawaited_step(loop: InvocationLoop) -> bool:
    """Return whether a step was issued after the handler's last wait. `unawaited_steps` reports that mistake."""
    steps = (future for future in _open_steps(loop) if not (future.done() or future.is_cleanup or future.is_wait))
    return any((future.task or future.number) > loop.waited_at for future in steps)


def keep_new_cleanup(loop: InvocationLoop) -> list[Any]:
    """Return the steps that cleanup has issued since the last wait, which begin only if the handler waits for them.

    The handler may have failed beside them, as when another part of their ``gather`` was cancelled."""
    steps = [it for it in _open_steps(loop) if it.is_cleanup and not (it.done() or it.is_wait)]
    steps = [future for future in steps if future.number > loop.waited_at]
    for future in steps:
        future.add_done_callback(keep_awaited)
    return steps


def _open_steps(loop: InvocationLoop) -> Iterator[Any]:
    waiters: dict[int, Any] = loop.completions.waiters
    return (waiters[number].future_of_step() for number in loop.completions.open_steps())
