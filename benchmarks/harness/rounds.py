"""Chooses the length of rounds and the number of runs in flight, so that a comparison is fair to a slow system.

A round that lasts for only a few runs in a row measures mostly the start and the end of the load. And a number in
flight that suits one system may leave another idle, or overload it.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass

from benchmarks.harness.measuring import Row

IN_FLIGHT_TRIED = (4, 16, 64, 256, 1_024)
GAIN_MIN = 1.05
"""A larger number in flight is better only if it completes this many times the runs. Less than that is noise."""
MARGIN = 1.25
"""Rounds are planned this much longer than required, so that a slightly higher median does not void them."""

Load = Callable[[str, int, float], Awaitable[Row]]
"""Loads the named system with a number in flight, for some seconds."""


@dataclass(frozen=True)
class Method:
    load: Load
    seconds_min: float
    medians_min: float
    """A round lasts for at least this many times the median latency of its slowest system."""

    def seconds_for(self, median_ms: float) -> float:
        return max(self.seconds_min, MARGIN * self.medians_min * median_ms / 1e3)

    async def run_round(self, in_flight: Mapping[str, int], expected_ms: float = 0.0) -> dict[str, Row]:
        """Load each system in turn for the same time. A round that proves too short is replaced by a longer one."""
        while True:
            seconds = self.seconds_for(expected_ms)
            rows = {system: await self.load(system, number, seconds) for system, number in in_flight.items()}
            expected_ms = slowest_ms(rows)
            if seconds >= self.medians_min * expected_ms / 1e3:
                return rows

    async def find_best(self, system: str) -> Row:
        """Raise the number in flight until that gains nothing, and return the trial of the best number."""
        best = (await self.run_round({system: IN_FLIGHT_TRIED[0]}))[system]
        for number in IN_FLIGHT_TRIED[1:]:
            row = (await self.run_round({system: number}, best.p50_ms))[system]
            if row.calls_per_s < GAIN_MIN * best.calls_per_s:
                break
            best = row
        return best


def slowest_ms(rows: Mapping[str, Row]) -> float:
    return max((row.p50_ms for row in rows.values()), default=0.0)
