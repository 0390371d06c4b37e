"""Puts a cancellation off for each task that cleans up, or that a late success leads into cleanup; see `step_stop`.

The tasks first run on with the successes, and all are *owed* the cancellation. It is then passed along their awaits as
usual, but stops at a task that cleans up. That one stays owed, until it waits outside of cleanup.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Collection, Iterator
from functools import partial
from typing import Any

from holdfast._handler.journal.journal import Journal
from holdfast._handler.runners.cleanup_code import CleanupTest, waiting_frames, waits_in_cleanup
from holdfast._handler.runners.loop import InvocationLoop
from holdfast._handler.runners.open_calls import OpenCall
from holdfast._handler.runners.runner import DurableFuture
from holdfast._handler.runners.shields import LiveTasks
from holdfast._handler.runners.tasks import DurableTask
from holdfast_proto.system.asyncio_internals import awaited_future


def cleanup_tasks(tasks: LiveTasks) -> set[int]:
    """Return the serials of the tasks that were created by cleanup which is still under way, and of their offspring."""
    found = set[int]()
    for serial, task in tasks.items():
        creator = tasks.get(task.creator) if serial else None
        if creator is not None and (
            creator.serial in found or (task.is_cleanup and waits_in_cleanup(creator.get_coro()))
        ):
            found.add(serial)
    return found


class _CleanupWork:
    """The steps, calls and tasks that each task has begun as cleanup. Each is read once, however many tasks ask."""

    def __init__(self, loop: InvocationLoop, journal: Journal) -> None:
        self._loop = loop
        self._journal = journal
        self._by_task: defaultdict[int, list[Any]] = defaultdict(list)
        self._last_serial = self._last_completion_id = 0

    def is_open_in(self, task: DurableTask[Any]) -> bool:
        self._read_new()
        work = self._by_task[task.serial]
        while work and work[-1].done():
            work.pop()
        return bool(work)

    def _read_new(self) -> None:
        for serial, task in self._loop.tasks_after(self._last_serial).items():
            self._last_serial = max(self._last_serial, serial)
            if task.is_cleanup:
                self._by_task[task.creator].append(task)
        first, self._last_completion_id = self._last_completion_id + 1, self._journal.last_completion_id
        for number in range(first, self._last_completion_id + 1):
            waiter: Any = self._journal.completions.waiter(number)
            future = waiter.future_of_step() if hasattr(waiter, "is_step") else getattr(waiter, "future", None)
            if isinstance(future, DurableFuture) and future.is_cleanup:
                self._by_task[waiter.task if isinstance(waiter, OpenCall) else future.task].append(future)


class OwedTasks:
    """Create it just before the successes are delivered."""

    def __init__(self, loop: InvocationLoop, journal: Journal, spared: Collection[DurableFuture[Any]]) -> None:
        """``spared`` are the steps and calls of cleanup."""
        self._loop = loop
        self._work = _CleanupWork(loop, journal)
        tasks = self._tasks = loop.live_tasks()
        self._newest = loop.newest_serial  # of `_tasks`
        self._awaited = {serial: awaited_future(task) for serial, task in tasks.items()}
        frames = (frame for task in tasks.values() for frame in waiting_frames(task.get_coro()))
        self._cleanup = CleanupTest(frames, (future.cleanup_call for future in spared))
        self._cleaning = {future.task for future in spared}  # and the tasks for whose cleanup those work
        helpers = cleanup_tasks(tasks) if self._cleaning else ()
        for serial in reversed(tasks):
            if serial in self._cleaning and serial in helpers:
                self._cleaning.add(tasks[serial].creator)
        self._told: set[int] = set()  # The serials of those that the SDK has given the error before it was passed on.
        self._owed: dict[int, DurableTask[Any]] = {}
        self._due: set[int] = set()  # The serials of those that `take_due` has returned.
        self._unchecked: set[int] = set()  # The serials of those that may have left their cleanup.
        self.is_passed_on = False

    def pass_on(self) -> None:
        """Note that from now on only the tasks are owed the cancellation for which it is put off."""
        self.is_passed_on = True

    def includes(self, task: DurableTask[Any]) -> bool:
        """A task that an owed one has created since is owed it too."""
        if not self.is_passed_on:
            return task.serial not in self._told
        return task.serial in self._owed or any(each.serial in self._owed for each in self._creators_since(task))

    def note_told(self, task: DurableTask[Any]) -> None:
        """Note that the running task raises the cancellation itself."""
        if self._owed.pop(task.serial, None) is None and not self.is_passed_on:
            self._told.add(task.serial)

    def puts_off(self, task: DurableTask[Any], *, is_first: bool) -> bool:
        """Return whether the cancellation must not be raised in a task that it is about to reach."""
        if task.serial in self._told:
            self._told.remove(task.serial)
            return True
        if asyncio.current_task(self._loop) is not None and not self._waits_in_cleanup(task):
            self._owed.pop(task.serial, None)  # Code that cancels a task does not need its work.
        elif (
            is_first
            and task.serial not in self._due
            and self._may_clean_up(task)
            and self._task_in_cleanup(task) is not None
        ):
            self._owed[task.serial] = task
            self._unchecked.add(task.serial)
        return task.serial in self._owed

    def note_missed(self, task: DurableTask[Any], awaited: object) -> None:
        """Note that a task goes on without the cancellation. It is owed that if the task that it has awaited was."""
        if isinstance(awaited, DurableTask) and awaited.serial in self._owed:
            self._owed[task.serial] = task
            self._unchecked.add(task.serial)

    def take_due(self) -> list[DurableTask[Any]]:
        """Remove and return the owed tasks that have left their cleanup."""
        due: list[DurableTask[Any]] = []
        serials, self._unchecked = self._unchecked, set()
        for serial in sorted(serials):
            if (task := self._owed.get(serial)) is None or task.done():
                continue
            if (cleaning := self._task_in_cleanup(task)) is None or self._only_waits(cleaning):
                due.append(self._owed.pop(serial))
                self._due.add(serial)
            elif (awaited := awaited_future(cleaning)) is None:
                self._unchecked.add(serial)
            else:
                awaited.add_done_callback(partial(self._check_again, serial))
        return due

    def runs_cleanup(self) -> bool:
        if self._cleanup.includes_running(InvocationLoop.run.__code__):
            return True
        task = asyncio.current_task(self._loop)
        return isinstance(task, DurableTask) and self._creator_in_cleanup(task) is not None

    def _only_waits(self, task: DurableTask[Any]) -> bool:
        """Return whether cleanup that was under way has come to a sleep or another wait, which is not spared."""
        if task.serial not in self._cleaning or (awaited := awaited_future(task)) is None:
            return False
        return not awaited.is_cleanup if isinstance(awaited, DurableFuture) else not self._work.is_open_in(task)

    def _check_again(self, serial: int, _: object) -> None:
        self._unchecked.add(serial)

    def _task_in_cleanup(self, task: DurableTask[Any]) -> DurableTask[Any] | None:
        """Return the task, or the creator for which it works, if that waits in cleanup."""
        return task if self._waits_in_cleanup(task) else self._creator_in_cleanup(task)

    def _creator_in_cleanup(self, task: DurableTask[Any]) -> DurableTask[Any] | None:
        """Ordinary work from before the cancellation serves only cleanup that waits for tasks, not for its own work."""
        child = task
        for creator in self._creators(task):
            if self._may_clean_up(creator) and self._waits_in_cleanup(creator):
                is_ordinary = child.serial in self._awaited and not child.is_cleanup
                if not (is_ordinary and self._work.is_open_in(creator)):
                    return creator
            child = creator
        return None

    def _waits_in_cleanup(self, task: DurableTask[Any]) -> bool:
        """An exit may return the future of its step, and then has no frame."""
        is_flagged = getattr(awaited_future(task), "is_cleanup", False)
        return is_flagged or self._cleanup.includes([*waiting_frames(task.get_coro())])

    def _may_clean_up(self, task: DurableTask[Any]) -> bool:
        """Any other task that has waited in cleanup since before the cancellation sleeps, or joins ordinary work."""
        return task.serial in self._cleaning or self._awaited.get(task.serial) is not awaited_future(task)

    def _creators(self, task: DurableTask[Any]) -> Iterator[DurableTask[Any]]:
        if task.serial > self._newest:
            self._tasks.update(self._loop.tasks_after(self._newest))
            self._newest = task.serial
        while task.serial and (creator := self._tasks.get(task.creator)) is not None and not creator.done():
            yield (task := creator)

    def _creators_since(self, task: DurableTask[Any]) -> Iterator[DurableTask[Any]]:
        for creator in self._creators(task):
            if task.serial in self._awaited:
                return
            yield (task := creator)
