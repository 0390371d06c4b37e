"""Latency histograms that are cheap enough to update on every request, and are read when metrics are scraped."""

from __future__ import annotations

from bisect import bisect_left

BUCKETS_SECONDS = (
    0.0001, 0.0002, 0.0005, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0, 60.0, 900.0,
)  # fmt: skip
"""Bucket bounds, from a write to a fast disk up to a handler that runs for minutes."""


class LatencyCounts:
    """A histogram that one thread updates. A concurrent reader may miss the latest observations."""

    __slots__ = ("counts", "sum_seconds")

    def __init__(self) -> None:
        self.counts = [0] * (len(BUCKETS_SECONDS) + 1)  # the last count is for values above all bounds
        self.sum_seconds = 0.0

    def observe(self, seconds: float, times: int = 1) -> None:
        self.counts[bisect_left(BUCKETS_SECONDS, seconds)] += times
        self.sum_seconds += seconds * times
