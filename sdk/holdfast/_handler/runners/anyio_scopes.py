"""Adapts the cancel scopes of anyio to a loop that must replay, and that blocks instead of polling.

A cancelled scope cancels its tasks in the order of a set of objects, which differs between attempts. It then schedules
itself again without pause until they have ended, although they may be waiting for a step that undoes their work.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from contextvars import Context
from typing import Any

from holdfast._handler.runners.tasks import CancelRequest, DurableTask, cancel_task
from holdfast_proto.system.asyncio_internals import is_anyio_delivery


class AnyioScopes:
    """The cancellations that anyio has asked one loop for."""

    def __init__(self, loop: Any, ready: deque[Any], is_ordered: bool) -> None:
        self._loop = loop
        self._ready = ready
        self._call_soon: Callable[..., Any] = loop.call_soon
        self._defers = is_ordered  # False under `FUTURE_RULES`, and while the deferred ones are carried out.
        self._deferred: list[tuple[DurableTask[Any], str, CancelRequest | None]] = []
        self._parked: list[Any] = []

    def defer(self, task: DurableTask[Any], reason: str, request: CancelRequest | None) -> bool:
        """Cancel the task after the running callback, in the order of the tasks. Return False to cancel now."""
        if not self._defers:
            return False
        if not self._deferred:
            self._call_soon(self._cancel_deferred)
            self._ready.rotate(1)
        self._deferred.append((task, reason, request))
        return True

    def _cancel_deferred(self) -> None:
        deferred, self._deferred, self._defers = self._deferred, [], False
        try:
            for task, reason, request in sorted(deferred, key=lambda each: each[0].serial):
                if request is None:
                    task.cancel(reason)
                else:
                    cancel_task(task, request, reason)
        finally:
            self._defers = True

    def stop_spinning(self) -> None:
        """From now on, a scope that could only repeat itself waits for the next notification; see `resume`."""
        self._loop.call_soon = self._call_soon_or_park

    def _call_soon_or_park(self, callback: Any, *args: Any, context: Context | None = None) -> Any:
        handle = self._call_soon(callback, *args, context=context)
        if is_anyio_delivery(callback) and all(is_anyio_delivery(each.call[0]) for each in self._ready):
            self._parked.append(self._ready.pop())
        return handle

    def resume(self) -> None:
        self._ready += self._parked
        self._parked.clear()

    def close(self) -> None:
        """Break the reference cycle with the loop."""
        attributes: dict[str, Any] = self._loop.__dict__
        attributes.pop("call_soon", None)
