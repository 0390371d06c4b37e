"""The unnamed limits of steps, which each process enforces by itself. The nodes enforce the named ones."""

from __future__ import annotations

import asyncio
from weakref import WeakKeyDictionary

from holdfast.limit import Limit


class LocalLimits:
    def __init__(self) -> None:
        self._semaphores: WeakKeyDictionary[Limit, asyncio.Semaphore] = WeakKeyDictionary()
        self.waiting = 0
        """The number of steps that wait for a permit."""

    async def acquire(self, limit: Limit) -> None:
        semaphore = self._semaphores.get(limit)
        if semaphore is None:
            semaphore = self._semaphores[limit] = asyncio.Semaphore(limit.at_once or 1)
        self.waiting += 1
        try:
            await semaphore.acquire()
        finally:
            self.waiting -= 1

    def release(self, limit: Limit) -> None:
        self._semaphores[limit].release()
