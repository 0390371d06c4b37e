"""Decides when Python's cycle collector runs in a process that `serve` owns.

`serve` raises the collector's threshold to save CPU time. But the cycles that steps leave may hold connections and
files, so Python's own threshold applies again for a moment when a step ends.

That happens in the step's thread. A timer would run all finalizers on the event loop, where those that call
``asyncio.run`` fail. And ``gc.collect`` would need a generation, which Python chooses by figures that it does not show.
"""

from __future__ import annotations

import gc
from collections.abc import Callable
from math import inf
from time import monotonic, thread_time

GC_THRESHOLDS_OF_PYTHON = (700, 2_000)
"""The default thresholds of Python's releases. Any other value was set by the user and is left alone."""
GC_THRESHOLD = 50_000
"""With Python's default threshold, the cycle collector takes a quarter of the CPU time of short calls with steps. A
waiting call holds about a hundred objects and leaves no cycles, so a few hundred calls must not set off a collection.
"""
INTERVAL_SECONDS_MIN = 0.1
"""The least time between two collections after steps, each of which also scans the calls in flight."""
WASTED_SHARE_MAX = 0.003
"""The share of a core for collections that find no garbage. At the least interval, they would take 7 to 9 % of the CPU
time of a worker with 256 short calls in flight."""
INTERVAL_SECONDS_MAX = 0.6
"""The longest pause after such a collection, since steps may begin to leave garbage at any time."""
THREAD_PRECEDENCE_SECONDS = 0.3
"""For this long after a plain ``def`` step, the event loop leaves collecting to the next such step, because the
finalizers of their objects may block."""


class _Allocation:
    """Creating one starts a collection if that is due. A list might be recycled, which the collector does not count."""


class Collector:
    """Any thread may call this. It has no lock, because a race costs at most one further collection."""

    def __init__(self, clock: Callable[[], float] = monotonic, cpu_clock: Callable[[], float] = thread_time) -> None:
        self._clock = clock
        self._cpu_clock = cpu_clock
        self._usual_threshold = 0
        self._next_at = inf  # until `raise_threshold` has replaced the usual one
        self._thread_ended_at = -inf

    def raise_threshold(self) -> None:
        """Make automatic collections rare, unless the user has chosen a threshold."""
        if (threshold := gc.get_threshold()[0]) in GC_THRESHOLDS_OF_PYTHON:
            self._usual_threshold, self._next_at = threshold, -inf
            gc.set_threshold(GC_THRESHOLD)

    def after_step_in_thread(self) -> None:
        self._thread_ended_at = now = self._clock()
        if now >= self._next_at:
            self._collect_if_due(now)

    def after_step_on_loop(self) -> None:
        now = self._clock()
        if now >= self._next_at and now - self._thread_ended_at >= THREAD_PRECEDENCE_SECONDS:
            self._collect_if_due(now)

    def _collect_if_due(self, now: float) -> None:
        if gc.get_count()[0] <= self._usual_threshold or gc.get_threshold()[0] != GC_THRESHOLD:
            return
        self._next_at = now + INTERVAL_SECONDS_MIN
        collected, started = _count_collected(), self._cpu_clock()
        gc.set_threshold(self._usual_threshold)
        _Allocation()
        if gc.get_threshold()[0] == self._usual_threshold:  # The user's code may have set its own meanwhile.
            gc.set_threshold(GC_THRESHOLD)
        if _count_collected() == collected:
            seconds = (self._cpu_clock() - started) / WASTED_SHARE_MAX
            self._next_at = now + min(max(seconds, INTERVAL_SECONDS_MIN), INTERVAL_SECONDS_MAX)


def _count_collected() -> int:
    return sum(generation["collected"] for generation in gc.get_stats())


COLLECTOR = Collector()
