"""Limits the share of the time that background work on many invocations takes from calls, on any machine."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager, nullcontext
from typing import Any, TypeVar
from weakref import WeakValueDictionary

T = TypeVar("T")

STEP_WAIT_SECONDS = 0.2
"""How long a step keeps other steps waiting, so that a partition without a leader does not block the others."""


class Pace:
    """Runs its users' steps one at a time, and rests after each for as long as it took, to leave time to calls."""

    def __init__(self, parent: Pace | None = None) -> None:
        self._parent = parent
        self._lock = asyncio.Lock()
        self._shares = WeakValueDictionary[str, Pace]()

    def share(self, name: str) -> Pace:
        """Return a pace whose users together get as many turns as one user of this one."""
        return self._shares.setdefault(name, Pace(self))

    @asynccontextmanager
    async def _turn(self) -> AsyncIterator[None]:
        async with self._lock, nullcontext() if self._parent is None else self._parent._turn():
            yield

    async def run(self, step: Callable[[], Coroutine[Any, Any, T]]) -> T:
        loop = asyncio.get_running_loop()
        task: asyncio.Task[T] | None = None
        try:
            async with self._turn():
                started, task = loop.time(), loop.create_task(step())
                await asyncio.wait([task], timeout=STEP_WAIT_SECONDS)
                await asyncio.sleep(min(loop.time() - started, STEP_WAIT_SECONDS))
            return await task
        finally:
            if task is not None and not task.cancel() and not task.cancelled():
                task.exception()  # After a cancellation during the rest, the step's error is of no interest.
