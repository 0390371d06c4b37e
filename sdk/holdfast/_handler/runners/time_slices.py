"""Shares the process's event loop between replays and everything else.

All replays together get one time slice in each iteration of the loop. A replay that finds the slice used up joins a
queue, which the following iterations work through in order. So neither one long replay nor many short ones hold up
other calls or the session's heartbeats.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

SLICE_MS = 10
"""The replay of a single journal entry is never interrupted, so it may overrun the slice."""


class TimeSlices:
    """The replay budget of the current loop iteration, and the queue of replays that wait for the next."""

    __slots__ = ("_deadline_ms", "_loop", "_monotonic_ms", "_waiting")

    def __init__(self, loop: asyncio.AbstractEventLoop, monotonic_ms: Callable[[], int]) -> None:
        self._loop = loop
        self._monotonic_ms = monotonic_ms
        self._deadline_ms: int | None = None  # None until this iteration's slice has started.
        self._waiting: dict[Callable[[], None], None] = {}

    def must_yield(self, resume: Callable[[], None]) -> bool:
        """Return whether the slice is used up. If so, ``resume`` is called once in a later iteration."""
        if self._has_time():
            return False
        self._waiting[resume] = None
        return True

    def _has_time(self) -> bool:
        if self._deadline_ms is None:
            self._deadline_ms = self._monotonic_ms() + SLICE_MS
            self._loop.call_soon(self._next_slice)
            return True
        return self._monotonic_ms() < self._deadline_ms

    def _next_slice(self) -> None:
        self._deadline_ms = None
        while self._waiting and self._has_time():
            resume = next(iter(self._waiting))
            del self._waiting[resume]
            resume()
