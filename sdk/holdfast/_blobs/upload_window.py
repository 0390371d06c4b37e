"""Limits the bytes that a process's uploads have in flight to a bucket.

obstore can't see that a request's body is making progress, so each request must be sent within a fixed time. Requests
that share a narrow link would all miss it. So the window admits what the link has lately carried in a fraction of that
time. A fixed size would slow a fast link down, or be too much for several processes on a narrow one.

Requests that will never be answered look like a narrow link. One request beyond the limit, the probe, tells them apart.
"""

from __future__ import annotations

import math
import time
from _thread import LockType
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field

from holdfast_proto.system.native_threads import native_lock

FIRST_BYTES = 16 * 1024 * 1024
"""The window before a request has ended. With a part as the probe, it needs 1.7 Mbit/s."""
BYTES_MAX = 128 * 1024 * 1024
"""Bounds the memory. It allows a gigabyte per second if a request takes an eighth of a second."""
MARGIN = 6
"""The link may become this many times slower before a request times out."""
PROBE_SECONDS = 5.0
"""A probe is admitted when all requests in flight are this old."""


@dataclass(eq=False)
class Slot:
    """One request's share of the window. The last two fields are valid once it is admitted."""

    size: int
    undecided: LockType = field(default_factory=native_lock)
    admitted_at: float = 0.0
    delivered_before: int = 0


class UploadWindow:
    """Admits requests in their order, and always at least one. Any thread may call it, also those of obstore."""

    def __init__(self, timeout_seconds: float, clock: Callable[[], float] = time.monotonic) -> None:
        self._timeout_seconds = timeout_seconds
        self._clock = clock
        self._lock = native_lock()
        self._waiting: deque[Slot] = deque()
        self._in_flight: set[Slot] = set()
        self._limit_bytes: float = FIRST_BYTES
        self._delivered_bytes = 0
        self._probe: Slot | None = None  # The latest one, which may have ended.
        self._timed_out_at = math.inf  # The first timeout since the last delivery.

    def request(self, size: int) -> Slot:
        """Join the queue. The caller must `release` the slot, even if it stops waiting."""
        slot = Slot(size)
        slot.undecided.acquire()
        with self._lock:
            self._waiting.append(slot)
            self._admit()
        return slot

    def wait(self, slot: Slot) -> None:
        """Block until the request may be sent. Raises TimeoutError if the store stalls meanwhile."""
        while not slot.undecided.acquire(timeout=PROBE_SECONDS / 5):
            with self._lock:
                self._admit()
        if slot not in self._in_flight:
            raise TimeoutError("the uploads before this one have timed out")

    def release(self, slot: Slot, *, has_failed: bool) -> None:
        """End a request. Further calls for the same slot do nothing."""
        with self._lock:
            if slot in self._in_flight:
                self._in_flight.remove(slot)
                self._adapt(slot, has_failed=has_failed)
            elif slot in self._waiting:
                self._waiting.remove(slot)
            self._admit()

    def forget_speed(self) -> None:
        """Call this after an upload has failed, since a part that was refused at once looks like a fast one."""
        with self._lock:
            self._limit_bytes = min(self._limit_bytes, FIRST_BYTES)

    def _adapt(self, slot: Slot, *, has_failed: bool) -> None:
        seconds, target_seconds = self._clock() - slot.admitted_at, self._timeout_seconds / MARGIN
        if not has_failed and seconds < self._timeout_seconds:
            self._delivered_bytes += slot.size
            self._timed_out_at = math.inf
        elif seconds < self._timeout_seconds / 2:  # It was refused or cut off, which says nothing about the speed.
            return
        carried = self._delivered_bytes - slot.delivered_before
        self._limit_bytes = min(BYTES_MAX, carried * target_seconds / seconds) if seconds else BYTES_MAX
        if not carried:
            self._note_timeout(slot)

    def _note_timeout(self, slot: Slot) -> None:
        """The store has stalled if all requests that were sent after a timeout have timed out as well."""
        self._timed_out_at = min(self._timed_out_at, self._clock())
        if slot.admitted_at >= self._timed_out_at and not self._in_flight:
            while self._waiting:  # Otherwise each would add a timeout of its own.
                self._waiting.popleft().undecided.release()

    def _admit(self) -> None:
        used = sum(slot.size for slot in self._in_flight)
        while self._waiting:
            if used and used + self._waiting[0].size > self._limit_bytes:
                if not self._is_probe_due():
                    return
                self._probe = self._waiting[0]
            slot = self._waiting.popleft()
            slot.admitted_at, slot.delivered_before = self._clock(), self._delivered_bytes
            self._in_flight.add(slot)
            used += slot.size
            slot.undecided.release()

    def _is_probe_due(self) -> bool:
        newest = max(slot.admitted_at for slot in self._in_flight)
        return self._probe not in self._in_flight and self._clock() - newest >= PROBE_SECONDS
