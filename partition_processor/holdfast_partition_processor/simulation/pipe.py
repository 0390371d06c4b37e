"""One direction of a simulated connection, which delivers callbacks in order after a delay."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from holdfast_log.runtime.virtual_time import VirtualTime


class Pipe:
    """Models one direction of a TCP connection: each delivery is delayed, and none overtakes another."""

    def __init__(self, time: VirtualTime, seconds: Callable[[], float]) -> None:
        """``seconds`` returns the latency of the next delivery."""
        self._time = time
        self._seconds = seconds
        self._last_arrival = 0.0
        self._in_flight: deque[Callable[[], object]] = deque()

    def put(self, arrive: Callable[[], object]) -> None:
        """Call ``arrive`` after a delay, and after all earlier deliveries."""
        now = self._time.now()
        self._last_arrival = max(self._last_arrival, now + self._seconds())
        self._in_flight.append(arrive)
        # Scheduling `arrive` itself could reorder deliveries whose times differ only by rounding.
        self._time.call_later(self._last_arrival - now, lambda: self._in_flight.popleft()())
