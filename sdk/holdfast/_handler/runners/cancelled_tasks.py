"""Decides which tasks of a cancelled ``async def`` handler may begin work; see `cleanup_only`.

Besides cleanup itself, those are the tasks that it creates, and shielded ones. A task that the cancellation has not
reached is left to its creator, whose cleanup may need it. It is held back during that cleanup's own steps and
calls, and goes on when the cleanup waits for other tasks.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from functools import partial
from typing import Any
from weakref import WeakValueDictionary

from holdfast._handler.diagnostics.location import await_location, caller
from holdfast._handler.journal.journal import Journal
from holdfast._handler.runners.awaited_work import awaits_step_or_call, is_cleaning_up
from holdfast._handler.runners.cleanup_code import is_handling, running_frames, waiting_frames
from holdfast._handler.runners.cleanup_only import CleanupOnly
from holdfast._handler.runners.loop import InvocationLoop
from holdfast._handler.runners.runner import DurableFuture
from holdfast._handler.runners.task_cancellation import TaskCancellation
from holdfast._handler.runners.tasks import DurableTask
from holdfast_proto.system.asyncio_internals import awaited_future, gathered_futures

_RUN_TASKS = InvocationLoop.run.__code__

LATE_TASKS_MAX = 1_000
"""Most tasks that cancelled code may create before it is refused itself, since it may ignore their errors for ever."""


class CancelledTasks:
    """Create it when the first cancellation is raised."""

    def __init__(self, journal: Journal, loop: InvocationLoop, cancellation: TaskCancellation) -> None:
        self._rule = CleanupOnly(loop.invocation, journal, _RUN_TASKS, self._serial_unless_late)
        self._late_tasks: set[int] = set()  # The serials of those that cancelled code has created.
        self._journal = journal
        self._loop = loop
        self._cancellation = cancellation
        self._tasks = WeakValueDictionary(loop.live_tasks())
        journal.cancellation.set_guard(self._check_work, self._rule.enter_handler)
        loop.on_task = self._note_task
        self._held: dict[DurableTask[Any], asyncio.Future[None]] = {}
        for serial, task in loop.live_tasks().items():
            if serial:
                task.hold_back(self._gate_of)

    def _gate_of(self, task: DurableTask[Any]) -> asyncio.Future[None] | None:
        if not self._must_wait(task):
            return None
        gate = self._held[task] = asyncio.Future(loop=self._loop)
        gate.add_done_callback(partial(self._report_if_cancelled, await_location(task.get_coro())))
        return gate

    def _report_if_cancelled(self, place: str, gate: asyncio.Future[None]) -> None:
        if gate.cancelled():
            self._rule.note_stopped_task(place)

    def _must_wait(self, task: DurableTask[Any]) -> bool:
        """Cleanup that sleeps may be polling the task, which is therefore refused instead."""
        if _is_reached(task) or task.follows_cancellation or not self._is_stopped(task):
            return False
        keeper = self._keeper_of(task)
        return (
            keeper is not None and is_cleaning_up(keeper) and awaits_step_or_call(keeper) and not is_cleaning_up(task)
        )

    def release_held(self) -> bool:
        """Wake the tasks that need wait no longer, and return whether there were any."""
        due = [task for task, gate in self._held.items() if gate.done() or not self._must_wait(task)]
        for task in due:
            if not (gate := self._held.pop(task)).done():
                gate.set_result(None)
        return bool(due)

    def _serial_unless_late(self) -> int | None:
        task = asyncio.current_task(self._loop)
        return task.serial if isinstance(task, DurableTask) and task.serial not in self._late_tasks else None

    def _note_task(self, task: DurableTask[Any], creator: DurableTask[Any]) -> None:
        self._tasks[task.serial] = task
        if _works_for_cleanup(creator) or self._rule.is_cleanup(running_frames(_RUN_TASKS)):
            task.follows_cancellation = True
        elif creator is asyncio.current_task(self._loop) and self._is_stopped(creator):
            task.note_cancellation()
            self._late_tasks.add(task.serial)
            if len(self._late_tasks) > LATE_TASKS_MAX:
                self._check_work()

    def _check_work(self) -> None:
        task = asyncio.current_task(self._loop)
        if not (isinstance(task, DurableTask) and self._is_stopped(task)):
            return
        if self._rule.is_cleanup(frames := running_frames(_RUN_TASKS)):
            return
        if task.is_told:
            raise self._rule.refuse(task.serial, self._cancellation.error(), frames)
        creators = (waiting_frames(each.get_coro()) for each in self._creators(task))
        if task.serial and not any(is_handling([*frames]) for frames in creators):  # They may never see the error.
            self._journal.cancellation.note_refused_work()
        elif task.serial:
            self._rule.note_stopped_task(caller())
        task.note_cancellation()
        raise self._cancellation.error()

    def _is_stopped(self, task: DurableTask[Any]) -> bool:
        """Return whether only its own cleanup may begin work. `step_stop` decides that for a task that is owed."""
        owed = self._cancellation.owed
        if task.was_shielded or (owed is not None and owed.includes(task)):
            return False
        if _is_reached(task) or task.follows_cancellation:
            return _is_reached(task)
        keeper = self._keeper_of(task)
        if keeper is None or _is_passing_on(keeper):
            return False
        return not is_cleaning_up(keeper) or self._awaits_own_work(keeper)

    def _keeper_of(self, task: DurableTask[Any]) -> DurableTask[Any] | None:
        return next((each for each in self._creators(task) if _is_reached(each) or each.follows_cancellation), None)

    def _awaits_own_work(self, task: DurableTask[Any]) -> bool:
        """Return whether it waits for an operation of the context, or for a task of its cleanup that does."""
        awaited = awaited_future(task)
        while awaited is not None and not isinstance(awaited, DurableFuture):
            if isinstance(awaited, DurableTask):
                awaited = awaited_future(awaited) if awaited.follows_cancellation else None
            else:
                unfinished = (each for each in gathered_futures(awaited) if not each.done())
                awaited = next(unfinished, self._loop.shields.get(awaited))
        return awaited is not None

    def _creators(self, task: DurableTask[Any]) -> Iterator[DurableTask[Any]]:
        """Yield the live ones, innermost first. The main task stands in for one that has ended."""
        while task.serial:
            creators = (self._tasks.get(task.creator), self._tasks.get(0))
            if (creator := next((each for each in creators if each is not None and not each.done()), None)) is None:
                return
            yield (task := creator)


def _is_reached(task: DurableTask[Any]) -> bool:
    return task.request is not None or task.is_told


def _is_passing_on(task: DurableTask[Any]) -> bool:
    """Return whether it has yet to get the cancellation, because what it waits for is still cleaning up."""
    awaited = awaited_future(task)
    is_resuming = task.request is not None and awaited is not None and awaited.done()
    return not (task.is_told or task.has_missed or is_resuming)


def _works_for_cleanup(task: DurableTask[Any]) -> bool:
    return task.follows_cancellation and not _is_reached(task)
