"""Runs the durable cleanup of adapters after a handler's main task has ended for good.

An asynchronous generator needs this, because a handler that drops one never closes it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from contextvars import Context, copy_context
from typing import Any

Cleanup = Callable[[], Coroutine[Any, Any, None]]


class Cleanups:
    """The cleanups of one attempt. They run one at a time, the latest first."""

    def __init__(self) -> None:
        self._due: dict[object, tuple[Cleanup, Context]] = {}
        self._task: asyncio.Task[None] | None = None

    @property
    def is_running(self) -> bool:
        return self._task is not None and not self._task.done()

    def add(self, cleanup: Cleanup) -> Callable[[], bool]:
        """Return a function that withdraws the cleanup, and tells whether it had not begun."""
        key = object()
        self._due[key] = cleanup, copy_context()
        return lambda: self._due.pop(key, None) is not None

    def start_next(self, loop: asyncio.AbstractEventLoop) -> bool:
        """Return whether a cleanup was started. The loop reports its error like that of any task that nobody awaits."""
        if self.is_running or not self._due:
            return False
        cleanup, context = self._due.popitem()[1]
        self._task = loop.create_task(cleanup(), context=context)
        return True
