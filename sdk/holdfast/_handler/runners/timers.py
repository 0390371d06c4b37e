"""asyncio's timers as durable sleeps."""

from __future__ import annotations

import asyncio
from typing import Any, Protocol, cast

from holdfast._handler.journal.rules import STOP_RULES
from holdfast._handler.runners.clock import HandlerClock
from holdfast._handler.runners.late_timeouts import TaskLoop, defer_for_cleanup
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.system.asyncio_internals import run_timer, sleeping_future


class TimerLoop(TaskLoop, Protocol):
    """What a timer needs of the `InvocationLoop`."""

    last_number: int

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
                defer_for_cleanup(self._loop, self._clock, self._task, self._number, notification.completion_id)
        if self.awaited:
            self._loop.call_soon(run_timer, self._handle)

    def fail(self, error: BaseException) -> None:
        """Raise ``error`` in an ``asyncio.sleep``. Other timers, such as timeouts, have no future to fail."""
        future = sleeping_future(self._handle)
        if future is not None:
            self._handle.cancel()
            if not future.done():
                future.set_exception(error)
