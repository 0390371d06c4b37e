"""Decides which calls go to one worker together, as a *burst*.

A message costs a node several times what a short call in it does, so a batch that is scattered over many workers is
expensive. But the calls of a burst wait for each other. A burst therefore holds only a few milliseconds of work, by the
times that the workers have just measured. Every other call goes to the least busy worker.
"""

from __future__ import annotations

import asyncio
from collections import deque
from typing import Protocol

from holdfast_proto.features.workers import HEAVY_CALL_SECONDS
from holdfast_proto.sessions.session import StreamUser

BURST_MICROSECONDS = 5_000
"""The most work in one burst, and so the delay that it may add to a call."""
BURST_CALLS_MAX = 64
"""Longer bursts save little more. This also bounds a worker's excess at the moment when a handler turns heavy."""
REPORTS = 16
"""A handler's time is the lower quartile of this many reports, since a busy machine can only add to a measurement."""
HEAVY_SECONDS_MAX = 60.0
"""After a heavy call, its handler is spread for as long again, up to this time, however short its other calls are."""
TICK_SECONDS, VALID_TICKS = 0.05, 10
"""How long a short call counts. Only calls that end are measured, so a handler that has turned heavy falls silent.
The time is counted in ticks, or a node that lags would stop its bursts, and lag even more."""
HANDLERS_MAX = 10_000
"""Most handlers with a measurement, since the names come from the workers."""


class Call(StreamUser, Protocol):
    """An attempt that asks for a stream."""

    @property
    def handler(self) -> tuple[str, str]:
        """The names of its service and its handler."""


class CallTimes:
    """How long the calls of each handler occupy a worker of one version."""

    def __init__(self) -> None:
        self._reports: dict[tuple[str, str], deque[int]] = {}
        self._quartiles: dict[tuple[str, str], int] = {}
        self._ticks_left: dict[tuple[str, str], int] = {}  # For the handlers of which a short call has just ended.
        self._heavy_until: dict[tuple[str, str], float] = {}
        self._is_ticking = False

    def record(self, handler: tuple[str, str], microseconds: int) -> None:
        if (reports := self._reports.get(handler)) is None:
            if len(self._reports) >= HANDLERS_MAX:
                return
            reports = self._reports[handler] = deque([BURST_MICROSECONDS] * REPORTS, maxlen=REPORTS)
        reports.append(max(microseconds, BURST_MICROSECONDS // BURST_CALLS_MAX))
        self._quartiles[handler] = sorted(reports)[REPORTS // 4 - 1]
        now, heavy_until = asyncio.get_running_loop().time(), self._heavy_until.get(handler, 0.0)
        if (seconds := microseconds / 1e6) >= HEAVY_CALL_SECONDS:
            self._heavy_until[handler] = max(heavy_until, now + min(seconds, HEAVY_SECONDS_MAX))
            self._ticks_left.pop(handler, None)
        elif microseconds < BURST_MICROSECONDS and now >= heavy_until:
            self._ticks_left[handler] = VALID_TICKS
            if not self._is_ticking:
                self._tick()

    def microseconds_of(self, call: Call) -> int:
        """Return the expected time of a call. Without a recent measurement, it fills a whole burst."""
        handler = call.handler
        return self._quartiles[handler] if handler in self._ticks_left else BURST_MICROSECONDS

    def _tick(self) -> None:
        self._ticks_left = {handler: ticks - 1 for handler, ticks in self._ticks_left.items() if ticks}
        self._is_ticking = bool(self._ticks_left)
        if self._is_ticking:
            asyncio.get_running_loop().call_later(TICK_SECONDS, self._tick)
