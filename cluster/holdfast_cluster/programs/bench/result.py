"""What a load has measured. Its size is bounded, however long the load runs."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from typing import NamedTuple

from holdfast_cluster.programs.bench.caller import Failure
from holdfast_cluster.programs.bench.histogram import Histogram
from holdfast_cluster.programs.bench.trend import UNKNOWN_GROWTH, Growth

INTERVAL_SECONDS_MIN = 0.25
INTERVALS_MAX = 120
"""A series that would grow longer joins its intervals in pairs."""
ERROR_KINDS_MAX = 32
OTHER_ERRORS = "other"
EXAMPLE_CHARACTERS_MAX = 400


@dataclass
class Errors:
    """The failures of one kind."""

    count: int
    example: str


@dataclass
class Interval:
    """The calls that ended in one part of a load."""

    latencies: Histogram = field(default_factory=Histogram)
    failed: int = 0


class Throughput(NamedTuple):
    """A number of successful calls, and the time that it took to serve them."""

    calls: int = 0
    seconds: float = 0.0

    @property
    def per_second(self) -> float:
        return self.calls / self.seconds if self.seconds else 0.0


@dataclass
class Result:
    """Only the `Load` writes it. While that runs, the figures lag by a fraction of a second."""

    latencies: Histogram = field(default_factory=Histogram)
    """Of the calls that succeeded, in seconds."""
    errors: dict[str, Errors] = field(default_factory=dict)
    unsent: int = 0
    """Calls at a rate that were due, but never began: too many were outstanding, or the generator fell behind."""
    held_back: int = 0
    """Calls at a rate that began late or never, because too many others were outstanding."""
    seconds: float = 0.0
    """From the start until no more calls began, or until the last success if that was later."""
    throughput: Throughput = field(default_factory=Throughput)
    """It leaves out the wait for stragglers; see `load`."""
    growth: Growth = UNKNOWN_GROWTH
    """Of the latency during a load at a rate."""
    cpu_seconds: float = 0.0
    """Of the generator's whole process."""
    series: list[Interval] = field(default_factory=list)
    interval_seconds: float = INTERVAL_SECONDS_MIN

    @property
    def succeeded(self) -> int:
        return self.latencies.count

    @property
    def failed(self) -> int:
        return sum(errors.count for errors in self.errors.values())

    @property
    def per_second(self) -> float:
        """The rate of successful calls."""
        return self.throughput.per_second

    @property
    def standstill_seconds(self) -> float:
        """The longest time between two successes, to within an interval."""
        busy = (index for index, interval in enumerate(self.series) if interval.latencies.count)
        return self.interval_seconds * max((later - earlier for earlier, later in pairwise(busy)), default=0)

    def add_successes(self, at_seconds: float, latencies: Sequence[float]) -> None:
        added = Histogram()
        added.add(latencies)
        self.latencies.merge(added)
        self._interval(at_seconds).latencies.merge(added)

    def add_failures(self, at_seconds: float, failure: Failure, count: int = 1) -> None:
        kind = failure.kind if failure.kind in self.errors or len(self.errors) < ERROR_KINDS_MAX else OTHER_ERRORS
        if kind not in self.errors:
            self.errors[kind] = Errors(0, failure.message[:EXAMPLE_CHARACTERS_MAX])
        self.errors[kind].count += count
        self._interval(at_seconds).failed += count

    def _interval(self, at_seconds: float) -> Interval:
        while (index := int(at_seconds / self.interval_seconds)) >= INTERVALS_MAX:
            for first, second in zip(self.series[::2], self.series[1::2], strict=False):
                first.latencies.merge(second.latencies)
                first.failed += second.failed
            self.series = self.series[::2]
            self.interval_seconds *= 2
        while len(self.series) <= index:
            self.series.append(Interval())
        return self.series[index]
