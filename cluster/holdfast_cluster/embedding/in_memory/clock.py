"""The virtual clock of a test engine. It advances only when the test moves it, or waits for a result that needs time.

It combines two clocks. The wall clock, which handlers see and timers use, can jump like that of a machine that slept.
The scheduler's clock, which drives the node's periodic checks, runs only for the last seconds before something is due.
So three days cost a few events instead of a quarter of a million.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable

from holdfast_log.runtime.virtual_time import VirtualTime
from holdfast_partition_processor.leader.timing.timers import SLEEP_SECONDS_MAX

CLOCK_JUMP_DETECTION_MS = int(SLEEP_SECONDS_MAX * 1000) + 100
"""The time within which a node notices a jump of its wall clock."""


class AppTimer:
    """A callback scheduled by the app, and the handle to cancel it."""

    __slots__ = ("_number", "callback", "due_ms")

    def __init__(self, due_ms: int, number: int, callback: Callable[[], object]) -> None:
        self.due_ms = due_ms
        self.callback: Callable[[], object] | None = callback
        self._number = number

    def __lt__(self, other: AppTimer) -> bool:
        return (self.due_ms, self._number) < (other.due_ms, other._number)

    def cancel(self) -> None:
        self.callback = None


class VirtualClock:
    def __init__(self, started_ms: int) -> None:
        self.scheduler = VirtualTime()
        self._wall_ms = started_ms  # The wall time that corresponds to time 0 on the scheduler's clock.
        self._timers: list[AppTimer] = []
        self._timer_count = 0

    def now_ms(self) -> int:
        return self._wall_ms + int(self.scheduler.now() * 1000)

    def advance_to(self, at_ms: int) -> None:
        """Advance to ``at_ms`` and run the node's events until then. It must not be later than the next due timer."""
        ahead_ms = at_ms - self.now_ms()
        if ahead_ms > 2 * CLOCK_JUMP_DETECTION_MS:
            self._wall_ms += ahead_ms - CLOCK_JUMP_DETECTION_MS
            ahead_ms = CLOCK_JUMP_DETECTION_MS
        self.scheduler.run(max(1, ahead_ms) / 1000)  # At least 1 ms, because a timer due now may fire slightly later.

    # ------------------------------------------------------------ timers of the app

    def call_later(self, delay_ms: int, callback: Callable[[], object]) -> AppTimer:
        self._timer_count += 1
        timer = AppTimer(self.now_ms() + delay_ms, self._timer_count, callback)
        heapq.heappush(self._timers, timer)
        return timer

    def next_ms(self) -> int | None:
        """Return the due time of the app's next timer, if any."""
        while self._timers and self._timers[0].callback is None:
            heapq.heappop(self._timers)
        return self._timers[0].due_ms if self._timers else None

    def fire(self) -> None:
        """Run the app's due timers."""
        while (due_ms := self.next_ms()) is not None and due_ms <= self.now_ms():
            callback = heapq.heappop(self._timers).callback
            assert callback is not None, "next_ms removes cancelled timers"
            callback()
