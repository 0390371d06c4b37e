"""The unnamed limits of steps, which each process enforces by itself. The nodes enforce the named ones.

A limit counts the steps that get the same object. That would limit nothing in ``ctx.step(limit=Limit(2))``, where each
step gets a new one. So a step that is alone under a limit that its own invocation has created also takes a permit that
it shares with all such steps of its function. Steps that join it under the object don't, so a handler can still create
a limit for each host, or for its own fan-out.
"""

from __future__ import annotations

import asyncio
from time import monotonic
from typing import Any
from weakref import WeakKeyDictionary, WeakValueDictionary

from holdfast._handler.capacity.threads import describe
from holdfast._values.hints import plain_function
from holdfast.limit import Limit, creator_of


class LocalLimit:
    """The permits of one limit. Implements `Pool`."""

    def __init__(self, size: int) -> None:
        self.size = self.free = size
        self.waiting = 0
        self.ended = 0
        self.held_seconds = 0.0
        self._semaphore = asyncio.Semaphore(size)

    @property
    def shortage(self) -> str:
        return f"a step's Limit({self.size}) is used up"

    @property
    def is_used_up(self) -> bool:
        return self._semaphore.locked()

    async def acquire(self) -> float:
        """Wait for a permit, and return the time to pass to `release`."""
        self.waiting += 1
        try:
            await self._semaphore.acquire()
        finally:
            self.waiting -= 1
        self.free -= 1
        return monotonic()

    def release(self, acquired_at: float) -> None:
        self.held_seconds += monotonic() - acquired_at
        self.free += 1
        self.ended += 1
        self._semaphore.release()


class LocalLimits:
    def __init__(self) -> None:
        self._limits: WeakKeyDictionary[Limit, LocalLimit] = WeakKeyDictionary()
        self._by_function: WeakValueDictionary[tuple[object, ...], LocalLimit] = WeakValueDictionary()

    @property
    def waiting(self) -> int:
        """The number of steps that wait for a permit."""
        return sum(each.waiting for each in (*self._limits.values(), *self._by_function.values()))

    def of(self, limit: Limit, invocation_id: str, function: Any) -> tuple[LocalLimit, ...]:
        """Return the limits that a step must pass, in this order."""
        found = self._limits.get(limit)
        if found is None:
            found = self._limits[limit] = LocalLimit(limit.at_once or 1)
        if creator_of(limit) != invocation_id or found.free < found.size or found.waiting:
            return (found,)
        plain = plain_function(function)  # Its names are compared, because each call creates its closures anew.
        key = getattr(plain, "__module__", ""), getattr(plain, "__qualname__", ""), describe(function), found.size
        return found, self._by_function.setdefault(key, LocalLimit(found.size))
