"""Finds the futures, tasks and calls that ``asyncio.shield`` protects.

asyncio needs no such list: it passes a cancellation along awaits, and a shield simply does not pass it on. But the SDK
also cancels tasks and calls that nothing awaits, and must leave out the same work. A shield protects::

    its future ─▶ what that awaits, through tasks and gathers ─▶ the tasks that those tasks create ─▶ all their calls

A shield *stands* until its outer future is done, and a cancellation ends that future at once. So whoever is about to
cancel something first notes the shields that stand, and their work stays protected afterwards.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from typing import Any

from holdfast._handler.runners.awaited_work import is_step_or_call
from holdfast._handler.runners.loop import InvocationLoop
from holdfast._handler.runners.open_calls import OpenCall
from holdfast._handler.runners.tasks import DurableTask
from holdfast_proto.system.asyncio_internals import awaited_future, gathered_futures

LiveTasks = Mapping[int, DurableTask[Any]]
"""Tasks that are not done, by their serial, oldest first."""


class ShieldedWork:
    """What the shields of one loop protected at the times when they were noted. It begins empty."""

    def __init__(self, loop: InvocationLoop) -> None:
        self._loop = loop
        self._futures: dict[int, asyncio.Future[Any]] = {}  # By id. Holding them keeps the ids from being reused.

    @staticmethod
    def now(loop: InvocationLoop) -> ShieldedWork:
        """Return only what the shields that stand now protect."""
        work = ShieldedWork(loop)
        work.note_standing_shields()
        return work

    def note_standing_shields(self) -> None:
        standing = (inner for outer, inner in self._loop.shields.items() if not outer.done())
        self._note([inner for inner in standing if not (isinstance(inner, DurableTask) and inner.ignores_shield)])

    def note_waits_of_tasks(self, tasks: LiveTasks) -> None:
        """Add what the protected tasks await, including those that the shields don't lead to along awaits."""
        self._note([task for serial, task in tasks.items() if self.has_task(serial, tasks)])

    def _note(self, pending: list[asyncio.Future[Any]]) -> None:
        found: dict[int, asyncio.Future[Any]] = {}
        while pending:
            future = pending.pop()
            if id(future) not in found:  # Tasks may await each other.
                found[id(future)] = future
                pending += _awaited_by(future)
        self._futures.update(found)

    def has_future(self, future: object) -> bool:
        return id(future) in self._futures

    def has_task(self, serial: int, tasks: LiveTasks) -> bool:
        """The main task is never protected, and a task inherits protection only through creators that still live."""
        while serial and (task := tasks.get(serial)) is not None:
            if id(task) in self._futures:
                return True
            serial = task.creator
        return False

    def has_call(self, call: OpenCall, tasks: LiveTasks) -> bool:
        return id(call.future) in self._futures or self.has_task(call.task, tasks)

    def await_steps_and_calls(self) -> bool:
        """Make the invocation wait for the protected steps and calls, and return whether any is unfinished."""
        self._futures = {key: future for key, future in self._futures.items() if not future.done()}
        unfinished = [future for future in self._futures.values() if is_step_or_call(future)]
        for future in unfinished:
            future.remove_done_callback(keep_awaited)  # That of the previous call.
            future.add_done_callback(keep_awaited)
        return bool(unfinished)


def _awaited_by(future: asyncio.Future[Any]) -> Iterable[asyncio.Future[Any]]:
    if not isinstance(future, asyncio.Task):
        return gathered_futures(future)
    awaited = awaited_future(future)
    return () if awaited is None else (awaited,)


def keep_awaited(future: asyncio.Future[Any]) -> None:
    """Do nothing. A future with a callback counts as awaited, so its result wakes a suspended invocation."""
