"""Chooses the partition of calls that may run in any: those without a key, an idempotency key or a tight limit.

A burst of consecutive calls goes to the same partition, so that they share log entries, table writes and messages to
the app. Bursts are assigned round-robin, which spreads the load evenly. With a random partition for each call, every
batch would be split among all of them.
"""

from __future__ import annotations

import os
import random
from collections.abc import Callable

from holdfast_cluster.core.routing.router import Router

BURST_CALLS_MAX = 256
"""Calls in one burst. It is well below the default number of attempts that a partition runs at once."""
BURST_BYTES_MAX = 256 * 1024
"""Body bytes in one burst. Large bodies gain nothing from a batch, and would fill one partition's queue."""
BURST_SECONDS_MAX = 0.25
"""Duration of a burst, so that a light load is spread too."""


class PartitionRotation:
    def __init__(self, router: Router, prefers_local: Callable[[], bool] = lambda: False) -> None:
        """While ``prefers_local`` returns True, partitions that other nodes lead are skipped, which saves a hop."""
        self._router = router
        self._prefers_local = prefers_local
        self._partition = random.randrange(router.partitions)  # so that nodes that start together are out of step
        self._key = b""
        self._calls_left = self._bytes_left = 0
        self._ends_at = 0.0

    def partition_key(self, body_bytes: int, now: float) -> bytes:
        """Return the partition key for the next call. ``now`` is the monotonic time."""
        if self._calls_left == 0 or self._bytes_left <= 0 or now >= self._ends_at:
            self._start_burst(now)
        self._calls_left -= 1
        self._bytes_left -= body_bytes
        return self._key

    def _start_burst(self, now: float) -> None:
        router, partitions = self._router, self._router.partitions
        following = [(self._partition + step) % partitions for step in range(1, partitions + 1)]
        local = [each for each in following if router.local(each)] if self._prefers_local() else []
        # Take the next partition that is led here, or else the next with a leader, or else simply the next.
        self._partition = (local or [each for each in following if router.is_led(each)] or following)[0]
        first = -(-(self._partition << 64) // partitions)  # rounded up, as `partition_of` rounds down
        offset = int.from_bytes(os.urandom(8), "big") % (2**64 // partitions)
        self._key = (first + offset).to_bytes(8, "big")
        self._calls_left, self._bytes_left, self._ends_at = BURST_CALLS_MAX, BURST_BYTES_MAX, now + BURST_SECONDS_MAX
