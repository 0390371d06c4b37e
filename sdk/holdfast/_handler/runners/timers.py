"""asyncio's timers as durable sleeps.

A timeout may pass while Holdfast holds the handler back: in a cancellation's wait for a step, or when no worker runs
it. The handler then comes to its cleanup with the timeout already due, which would withdraw that cleanup before it
begins. So the tasks that clean up are *sheltered*: they are cancelled only when their cleanup has ended.

Only the attempt knows whether a step has begun. So the sleep that limits a shelter also records that decision.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Protocol, TypeGuard, cast

from holdfast._handler.attempt.invocation import Invocation
from holdfast._handler.journal.rules import STOP_RULES
from holdfast._handler.runners.cleanup_code import waits_in_cleanup
from holdfast._handler.runners.clock import HandlerClock
from holdfast._handler.runners.tasks import DurableTask
from holdfast.errors import AttemptStopped
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.journal_commands import WAIT_STEP_PREFIX
from holdfast_proto.system.asyncio_internals import awaited_future, gathered_futures, run_timer, sleeping_future

SHELTER_MS = 300_000
"""After an outage, cleanup may queue behind much other work. The limit is for cleanup that hangs."""


class TimerLoop(Protocol):
    """What a timer needs of the `InvocationLoop`."""

    invocation: Invocation
    last_number: int
    blocked_at: int
    shields: dict[asyncio.Future[Any], asyncio.Future[Any]]

    def tasks_after(self, serial: int) -> Mapping[int, DurableTask[Any]]: ...

    def call_soon(self, callback: Any, *args: Any) -> object: ...


class Timer:
    """A callback that waits for a durable sleep."""

    __slots__ = ("_clock", "_handle", "_loop", "_number", "_task", "due_ms")

    def __init__(self, handle: asyncio.TimerHandle, loop: TimerLoop, clock: HandlerClock) -> None:
        self._handle = handle
        self._loop = loop
        self._clock = clock
        self._task = asyncio.current_task(cast("Any", loop))
        self._number = loop.last_number
        self.due_ms = 0

    @property
    def awaited(self) -> bool:
        return not self._handle.cancelled()

    @property
    def future(self) -> asyncio.Future[Any] | None:
        return None if self._handle.cancelled() else sleeping_future(self._handle)

    @property
    def is_timeout(self) -> bool:
        return self.awaited and self.future is None

    def complete(self, notification: pb.Notification) -> None:
        self._clock.slept(self.due_ms)
        if self.is_timeout:
            self._loop.invocation.error_origins.setbacks += 1
            if self._loop.invocation.rules >= STOP_RULES:
                self._shelter_cleanup(notification.completion_id)
        if self.awaited:
            self._loop.call_soon(run_timer, self._handle)

    def fail(self, error: BaseException) -> None:
        """Raise ``error`` in an ``asyncio.sleep``. Other timers, such as timeouts, have no future to fail."""
        future = sleeping_future(self._handle)
        if future is not None:
            self._handle.cancel()
            if not future.done():
                future.set_exception(error)

    def _shelter_cleanup(self, completion_id: int) -> None:
        tasks = [task for task in self._tasks_within() if not task.is_sheltered]
        cleanup = {task: work for task in tasks if (work := _cleanup_of(task, self._loop))}
        if not cleanup:
            return
        name = f"{WAIT_STEP_PREFIX}cleanup under timeout {completion_id})"
        has_begun = all(self._has_begun(future) for work in cleanup.values() for future in work)
        with suppress(AttemptStopped):  # The journal keeps the reason, and the attempt ends with it.
            if self._clock.is_next_sleep(name, if_new=not has_begun):
                readers = {id(awaited_future(task)): task for task in tasks}
                shelter = _Shelter(self._loop, {task: readers.get(id(task)) for task in cleanup})
                self._clock.start_limit(SHELTER_MS, shelter, name)

    def _has_begun(self, future: Any) -> bool:
        """A step begins when the handler is blocked, and a call when the node has given its callee an id."""
        if not _is_step(future):
            return bool(future.invocation_id.done())
        attempt = self._loop.invocation.active_attempt
        return future.number <= self._loop.blocked_at or (attempt is not None and attempt.has_failed(future.step_id))

    def _tasks_within(self) -> Iterator[DurableTask[Any]]:
        """Yield its own task, and those that this waits for. A plain future may stand for the tasks that have begun
        under the timeout, as those of a task group."""
        pending: list[Any] = [self._task]
        seen: set[int] = set()  # Tasks may await each other.
        children: defaultdict[int, list[DurableTask[Any]]] | None = None
        while pending:
            if not _is_task(future := pending.pop()):
                pending += gathered_futures(future)
            elif not (future.serial in seen or future.done()):
                seen.add(future.serial)
                yield future
                pending.append(awaited := awaited_future(future))
                if type(awaited) is asyncio.Future:
                    children = self._later_tasks() if children is None else children
                    pending += children[future.serial]

    def _later_tasks(self) -> defaultdict[int, list[DurableTask[Any]]]:
        by_creator = defaultdict[int, list[DurableTask[Any]]](list)
        for task in self._loop.tasks_after(self._number).values():
            by_creator[task.creator].append(task)
        return by_creator


class _Shelter:
    """The tasks that one timeout has found in their cleanup, as the `Waiter` of the sleep that limits their shelter."""

    def __init__(self, loop: TimerLoop, tasks: dict[DurableTask[Any], DurableTask[Any] | None]) -> None:
        """``tasks`` has for each the task that awaits it, if any."""
        self._loop = loop
        self._tasks = tasks
        for task in [*tasks]:
            task.is_sheltered = True
            self._follow(task)

    @property
    def awaited(self) -> bool:
        return bool(self._tasks)

    def complete(self, notification: pb.Notification) -> None:
        for task in [*self._tasks]:
            self._end(task, is_overdue=True)

    def fail(self, error: BaseException) -> None:
        """Do nothing, because no code of the handler waits for the sleep."""

    def _follow(self, task: DurableTask[Any], _: object = None) -> None:
        """The task is woken before this, so it has issued the next part of its cleanup."""
        if task not in self._tasks:
            return
        awaited = awaited_future(task)
        if awaited is not None and (_cleanup_of(task, self._loop) or waits_in_cleanup(task.get_coro())):
            awaited.add_done_callback(partial(self._follow, task))
        else:
            self._end(task, is_overdue=False)

    def _end(self, task: DurableTask[Any], *, is_overdue: bool) -> None:
        reader = self._tasks.pop(task)
        if task.leave_shelter(is_overdue=is_overdue) and task.done() and reader is not None and not reader.is_sheltered:
            reader.uncancel()  # Its cancellation went to a task that has ended without it.
            reader.cancel()


def _cleanup_of(task: DurableTask[Any], loop: TimerLoop) -> list[Any]:
    """Return the steps and calls of cleanup that a task awaits, also through gathers, shields and its own tasks."""
    is_cancelled, found = loop.invocation.cancellation.delivered > 0, list[Any]()
    pending: list[Any] = [awaited_future(task)]
    seen: set[int] = set()
    while pending:
        if (future := pending.pop()) is None or id(future) in seen or _is_done(future):
            continue
        seen.add(id(future))
        if _is_task(future):
            pending.append(awaited_future(future) if future.is_cleanup or future.follows_cancellation else None)
        elif _is_step(future) or hasattr(future, "invocation_id_future"):
            if (future.is_cleanup or is_cancelled) and not future.is_stopping:
                found.append(future)
        else:
            pending += (loop.shields.get(future), *gathered_futures(future))
    return found


_is_done = asyncio.Future[Any].done
"""Unlike the method of a signal's future, this takes no signal."""


def _is_task(future: object) -> TypeGuard[DurableTask[Any]]:
    return isinstance(future, DurableTask)


def _is_step(future: object) -> bool:
    return getattr(future, "is_step", False)
