"""The unnamed limits of steps, which each process enforces by itself. The nodes enforce the named ones."""

from __future__ import annotations

import asyncio
from functools import lru_cache
from time import monotonic
from weakref import WeakKeyDictionary, WeakValueDictionary

from holdfast._sdk_logger import SdkLogger
from holdfast.limit import Limit, Origin, inline_origin, unused_span

logger = SdkLogger()


class LocalLimit:
    """The permits of one limit. Implements `Pool`."""

    def __init__(self, size: int, *, is_inline: bool = False) -> None:
        self.is_inline = is_inline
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


class _MergedLimit(LocalLimit):
    """The permits that the limits of one `inline_origin` share."""

    def __init__(self, size: int, origin: Origin) -> None:
        super().__init__(size, is_inline=True)
        self._origin = origin
        self._latest = range(0)  # the `unused_span` of the limit that has joined last

    def join(self, limit: Limit) -> None:
        """Warn if two of the limits existed before a step got either. They were probably meant to stay apart."""
        previous, span = self._latest, unused_span(limit)
        self._latest = span
        if span != previous and (span.start in previous or previous.start in span):
            _warn_of_merging(self._origin.file, self._origin.line, self.size)


@lru_cache(maxsize=1_000)
def _warn_of_merging(file: str, line: int, size: int) -> None:
    logger.warning(
        "the unnamed limits that are created in %(file)s:%(line)d count as a single Limit(%(size)d), because each is "
        'used by only one step. To keep them apart, name them, as in Limit(%(size)d, f"host:{host}"), or create them '
        "outside the handler. To share a limit, pass one object to all steps",
        {"file": file, "line": line, "size": size},
    )


class LocalLimits:
    def __init__(self) -> None:
        self._limits: WeakKeyDictionary[Limit, LocalLimit] = WeakKeyDictionary()
        self._inline: WeakValueDictionary[Origin, _MergedLimit] = WeakValueDictionary()

    @property
    def waiting(self) -> int:
        """The number of steps that wait for a permit."""
        return sum(each.waiting for each in (*self._limits.values(), *self._inline.values()))

    def of(self, limit: Limit) -> list[LocalLimit]:
        """Return the pools of which a step with this limit needs a permit, in the order in which to take them."""
        found = self._limits.get(limit)
        if found is None:
            found = self._limits[limit] = LocalLimit(limit.at_once or 1)
        if (origin := inline_origin(limit)) is None:
            return [found]
        merged = self._inline.setdefault(origin, _MergedLimit(found.size, origin))
        merged.join(limit)
        return [found, merged]
