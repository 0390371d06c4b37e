"""asyncio's timers as durable sleeps.

A timeout may pass while Holdfast holds the handler back: in a cancellation's wait for a step, or when no worker runs
it. The handler then comes to its cleanup with the timeout already due, which would withdraw that cleanup before it
begins. So such a timeout *starts over*, and takes effect when the cleanup has ended, or after its length again.

Only the attempt knows whether a step has begun. So the second sleep, which is named, also records that decision.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any, Protocol, cast

from holdfast._handler.attempt.invocation import Invocation
from holdfast._handler.journal.rules import STOP_RULES
from holdfast._handler.runners.clock import HandlerClock
from holdfast._handler.runners.tasks import DurableTask
from holdfast.errors import AttemptStopped
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.journal_commands import WAIT_STEP_PREFIX
from holdfast_proto.system.asyncio_internals import awaited_future, gathered_futures, run_timer, sleeping_future


class TimerLoop(Protocol):
    """What a timer needs of the `InvocationLoop`."""

    invocation: Invocation
    last_number: int
    blocked_at: int

    def tasks_after(self, serial: int) -> Mapping[int, DurableTask[Any]]: ...

    def call_soon(self, callback: Any, *args: Any) -> object: ...


class Timer:
    """A callback that waits for a durable sleep."""

    __slots__ = ("_clock", "_handle", "_has_started_over", "_length_ms", "_loop", "_number", "_task", "due_ms")

    def __init__(self, handle: asyncio.TimerHandle, loop: TimerLoop, clock: HandlerClock, length_ms: int) -> None:
        self._handle = handle
        self._loop = loop
        self._clock = clock
        self._task = asyncio.current_task(cast("Any", loop))
        self._length_ms = length_ms
        self._number = loop.last_number
        self._has_started_over = False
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
        if self.is_timeout and self._starts_over(notification.completion_id):
            self._follow_cleanup()
        else:
            self._fire()

    def fail(self, error: BaseException) -> None:
        """Raise ``error`` in an ``asyncio.sleep``. Other timers, such as timeouts, have no future to fail."""
        future = sleeping_future(self._handle)
        if future is not None:
            self._handle.cancel()
            if not future.done():
                future.set_exception(error)

    def _fire(self) -> None:
        if self.is_timeout:
            self._loop.invocation.error_origins.setbacks += 1
        if self.awaited:
            self._loop.call_soon(run_timer, self._handle)
            if self._has_started_over:  # Both its second sleep and the end of the cleanup lead here.
                self._loop.call_soon(self._handle.cancel)

    def _starts_over(self, completion_id: int) -> bool:
        if self._has_started_over or self._loop.invocation.rules < STOP_RULES or not (cleanup := self._cleanup()):
            return False
        name = f"{WAIT_STEP_PREFIX}cleanup under timeout {completion_id})"
        with suppress(AttemptStopped):  # The journal keeps the reason, and the attempt ends with it.
            if self._clock.is_next_sleep(name, if_new=not all(map(self._has_begun, cleanup))):
                self._has_started_over = True
                self._clock.start_limit(self._length_ms, self, name)
        return self._has_started_over

    def _has_begun(self, future: Any) -> bool:
        """A step begins when the handler is blocked, and a call when the node has given its callee an id."""
        return bool(future.number <= self._loop.blocked_at if _is_step(future) else future.invocation_id.done())

    def _follow_cleanup(self, _: object = None) -> None:
        """The task that awaits a future has run before this, so it has issued the next part of its cleanup."""
        if self.awaited and (cleanup := self._cleanup()):
            cleanup[-1].add_done_callback(self._follow_cleanup)
        else:
            self._fire()

    def _cleanup(self) -> list[Any]:
        """Return the futures of the steps and calls of the cleanup that the timeout would interrupt."""
        is_cancelled = self._loop.invocation.cancellation.delivered > 0
        work = (future for future in self._awaited_futures() if _is_step(future) or _is_call(future))
        return [future for future in work if (future.is_cleanup or is_cancelled) and not future.is_stopping]

    def _awaited_futures(self) -> Iterator[Any]:
        """Yield what its task waits for, through gathers and other tasks. A plain future may stand for the tasks that
        have begun under the timeout, as those of a task group."""
        pending: list[Any] = [self._task]
        seen: set[int] = set()  # Tasks may await each other.
        children: defaultdict[int, list[DurableTask[Any]]] | None = None
        while pending:
            future = pending.pop()
            if future is None or id(future) in seen or _is_done(future):
                continue
            seen.add(id(future))
            if not isinstance(future, DurableTask):
                yield future
                pending += gathered_futures(future)
                continue
            pending.append(awaited := awaited_future(future))
            if type(awaited) is asyncio.Future:
                children = self._later_tasks() if children is None else children
                pending += children[future.serial]

    def _later_tasks(self) -> defaultdict[int, list[DurableTask[Any]]]:
        by_creator = defaultdict[int, list[DurableTask[Any]]](list)
        for task in self._loop.tasks_after(self._number).values():
            by_creator[task.creator].append(task)
        return by_creator


_is_done = asyncio.Future[Any].done
"""Unlike the method of a signal's future, this takes no signal."""


def _is_step(future: object) -> bool:
    return getattr(future, "is_step", False)


def _is_call(future: object) -> bool:
    return hasattr(future, "invocation_id_future")
