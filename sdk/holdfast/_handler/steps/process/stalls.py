"""Prepares for the times in which this process runs no event loop, and recovers from them.

A step that holds the GIL makes its process as silent as a frozen one. So before a step with a timeout begins, the nodes
are told for how long they must put up with silence.

After a stall, the nodes may have moved this process's attempts elsewhere. What they have said about that is still
unread, possibly behind an invitation to begin a step. So no step begins until the process has caught up.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from math import ceil, inf
from time import monotonic

TICK_SECONDS = 1.0
STALL_SECONDS_MIN = 3.0
"""A gap between two ticks that counts as a stall."""
CATCH_UP_SECONDS = 0.25
"""How long the event loop gets to read its connections after a stall."""


class Stalls:
    """Does nothing until `watch` is called, as in an app that is served over HTTP."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._announce: Callable[[int], None] | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._deadlines: dict[object, float] = {}  # by execution, when its timeout ends
        self._announced_seconds = 0.0
        self._ticked_at = inf
        self._caught_up_at = 0.0
        self.clear_until = inf
        """Before this monotonic time, `delay_seconds` certainly returns 0."""
        self._last_stall_seconds = 0.0

    def watch(self, announce: Callable[[int], None]) -> None:
        """``announce`` tells all nodes at once for how many milliseconds this process may be silent."""
        self._announce = announce
        self._tick()

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._announce, self._ticked_at, self.clear_until = None, inf, inf

    def expect(self, execution: object, timeout_seconds: float) -> None:
        """Announce an execution that is about to begin, unless an earlier announcement covers it."""
        self._deadlines[execution] = monotonic() + timeout_seconds
        if timeout_seconds > self._announced_seconds:
            self._send(timeout_seconds)

    @property
    def announced_ms(self) -> int:
        """The latest announcement, which a new session has missed."""
        return ceil(self._announced_seconds * 1000)

    def forget(self, execution: object) -> None:
        self._deadlines.pop(execution, None)

    def delay_seconds(self) -> float:
        """Return how long a step must wait before it begins. That is 0, except just after a stall."""
        now = monotonic()
        if now - self._ticked_at >= STALL_SECONDS_MIN:
            self._last_stall_seconds, self._ticked_at = now - self._ticked_at, now
            self._caught_up_at = now + CATCH_UP_SECONDS
        return self._caught_up_at - now if now < self._caught_up_at else 0.0

    def recent_stall_ms(self) -> int:
        """Return the length of the stall from which the process is catching up, or 0."""
        return int(self._last_stall_seconds * 1000) if self.delay_seconds() else 0

    def _tick(self) -> None:
        self._timer = self._loop.call_later(TICK_SECONDS, self._tick)
        is_catching_up = self.delay_seconds() > 0
        self._ticked_at = now = monotonic()
        self.clear_until = 0.0 if is_catching_up else now + STALL_SECONDS_MIN
        if self._deadlines or self._announced_seconds:
            self._send(max(0.0, max(self._deadlines.values(), default=0.0) - now))

    def _send(self, seconds: float) -> None:
        if self._announce is not None:
            self._announced_seconds = seconds
            self._announce(ceil(seconds * 1000))
