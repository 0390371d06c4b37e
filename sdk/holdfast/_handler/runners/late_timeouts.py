"""Keeps a timeout from withdrawing cleanup that has not begun.

A timeout may pass while Holdfast holds the handler back: in a cancellation's wait for a step, or when no worker runs
it. The handler then comes to its cleanup with the timeout already due. So the tasks that clean up defer their
cancellation until that cleanup has ended. That also applies if a wait for steps has used up only part of the time.

Only the attempt knows whether a step has begun. So the sleep that limits the deferral also records that decision.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Protocol

from holdfast._handler.attempt.invocation import Invocation
from holdfast._handler.runners.awaited_work import awaited_work, is_task
from holdfast._handler.runners.cleanup_code import waits_in_cleanup
from holdfast._handler.runners.clock import HandlerClock
from holdfast._handler.runners.tasks import DurableTask
from holdfast.errors import AttemptStopped
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.journal_commands import WAIT_STEP_PREFIX
from holdfast_proto.system.asyncio_internals import awaited_future, gathered_futures

DEFERRAL_MS_MAX = 300_000
"""After an outage, cleanup may queue behind much other work. The limit is for cleanup that hangs."""


class TaskLoop(Protocol):
    """What this module needs of the `InvocationLoop`, which imports it."""

    invocation: Invocation
    blocked_at: int
    delayed_at: int

    def tasks_after(self, serial: int) -> Mapping[int, DurableTask[Any]]: ...


def defer_for_cleanup(loop: TaskLoop, clock: HandlerClock, owner: object, set_at: int, completion_id: int) -> None:
    """Call this just before a timeout takes effect.

    The task ``owner`` has set it when the loop's `last_number` was ``set_at``. ``completion_id`` is its sleep's."""
    tasks = [task for task in _tasks_within(owner, set_at, loop) if not task.defers_cancel]
    cleanup = {task: work for task in tasks if (work := _cleanup_of(task, loop))}
    if not cleanup:
        return
    name = f"{WAIT_STEP_PREFIX}cleanup under timeout {completion_id})"
    cancellation = loop.invocation.cancellation
    has_lost_time = set_at < loop.delayed_at or (
        cancellation.stop is not None and completion_id < cancellation.cleanup_from
    )
    has_begun = all(_has_begun(future, loop) for work in cleanup.values() for future in work)
    with suppress(AttemptStopped):  # The journal keeps the reason, and the attempt ends with it.
        if clock.is_next_sleep(name, if_new=has_lost_time or not has_begun):
            readers = {id(awaited_future(task)): task for task in tasks}
            clock.start_limit(DEFERRAL_MS_MAX, _Deferral(loop, {it: readers.get(id(it)) for it in cleanup}), name)


def _tasks_within(owner: object, set_at: int, loop: TaskLoop) -> Iterator[DurableTask[Any]]:
    """Yield the owner of a timeout, and the tasks that it waits for. A plain future may stand for the tasks that have
    begun under the timeout, as those of a task group."""
    pending: list[Any] = [owner]
    seen: set[int] = set()  # Tasks may await each other.
    children: defaultdict[int, list[DurableTask[Any]]] | None = None
    while pending:
        if not is_task(future := pending.pop()):
            pending += gathered_futures(future)
        elif not (future.serial in seen or future.done()):
            seen.add(future.serial)
            yield future
            pending.append(awaited := awaited_future(future))
            if type(awaited) is asyncio.Future:
                children = _by_creator(loop.tasks_after(set_at)) if children is None else children
                pending += children[future.serial]


def _by_creator(tasks: Mapping[int, DurableTask[Any]]) -> defaultdict[int, list[DurableTask[Any]]]:
    by_creator = defaultdict[int, list[DurableTask[Any]]](list)
    for task in tasks.values():
        by_creator[task.creator].append(task)
    return by_creator


def _cleanup_of(task: DurableTask[Any], loop: TaskLoop) -> list[Any]:
    """Return the steps and calls of cleanup that a task awaits. After a cancellation, any that go on are cleanup."""
    is_cancelled = loop.invocation.cancellation.delivered > 0
    work = awaited_work(task, through=lambda inner: inner.is_cleanup or inner.follows_cancellation)
    return [future for future in work if (future.is_cleanup or is_cancelled) and not future.is_stopping]


def _has_begun(future: Any, loop: TaskLoop) -> bool:
    """A step begins when the handler is blocked, and a call when the node has given its callee an id."""
    if not hasattr(future, "step_id"):
        return bool(future.invocation_id.done())
    attempt = loop.invocation.active_attempt
    return future.number <= loop.blocked_at or (attempt is not None and attempt.has_failed(future.step_id))


class _Deferral:
    """The tasks that one timeout has found in their cleanup, as the `Waiter` of the sleep that limits the deferral."""

    def __init__(self, loop: TaskLoop, tasks: dict[DurableTask[Any], DurableTask[Any] | None]) -> None:
        """``tasks`` has for each the task that awaits it, if any."""
        self._loop = loop
        self._tasks = tasks
        for task in [*tasks]:
            task.defers_cancel = True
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
        if (
            task.stop_deferring(is_overdue=is_overdue)
            and task.done()
            and reader is not None
            and not reader.defers_cancel
        ):
            reader.uncancel()  # Its cancellation went to a task that has ended without it.
            reader.cancel()
