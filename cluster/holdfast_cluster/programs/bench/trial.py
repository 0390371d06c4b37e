"""Judges one load of a search: did completions keep up with its rate, and was the 99th percentile met?"""

from __future__ import annotations

import enum
from dataclasses import dataclass

from holdfast_cluster.programs.bench.result import Result

SLOPE_MAX = 0.02
"""Completions keep up if they are at most this share slower than the rate; see `trend`."""
JITTER_SECONDS = 0.05
"""A latency that grows by less than this in a whole trial shows no queue, however short the trial is."""
QUEUE_SECONDS_MIN = 0.5
"""Only a latency that grows by more than this proves a queue. On a busy machine, latencies drift by less."""
SLOPE_ERROR_MAX = 0.025
"""A slope with this standard error can pass. A less precise slope fails only by `CLEAR_ERRORS` errors."""
CLEAR_ERRORS, CLEAR_ERRORS_OF_FEW_CALLS = 4, 12
LATENCIES_PER_TRIAL = 3
"""A trial must last this many times its p99. A pool of connections fills only after a whole call, and a queue that
serves its newest calls first shows only in the slowest calls."""
CALLS_MIN = 8
"""Fewer calls say too little about how much their latencies vary."""
PASSING_CALLS_MIN = 40
"""If every tenth call is slow, fewer calls may by chance all be fast."""
SHORTFALL_MAX = 0.1
"""In a trial that is too short, varying latencies alone can lower the throughput by this share."""


class Outcome(enum.StrEnum):
    MET = enum.auto()
    MISSED = enum.auto()
    FELL_BEHIND = enum.auto()
    UNDECIDED = enum.auto()


@dataclass(frozen=True)
class Trial:
    per_second: float
    seconds: float
    is_longest: bool
    """Whether the search may run no longer trial. Then the likelier outcome stands, even if it is not certain."""
    p99_seconds_max: float
    result: Result
    is_confirming: bool = False
    """Whether it is one of the long trials that follow the search; see `confirmation`."""

    @property
    def p99_seconds(self) -> float:
        """Of all calls that were due. A call that failed or never began counts as infinitely slow."""
        return self.result.latencies.percentile(99, missing=self._lost)

    @property
    def passed(self) -> bool:
        return self.outcome is Outcome.MET

    @property
    def has_failed(self) -> bool:
        return self.outcome in (Outcome.MISSED, Outcome.FELL_BEHIND)

    @property
    def is_certain(self) -> bool:
        return self._certain_outcome() is not Outcome.UNDECIDED

    @property
    def is_shorter_than_a_call(self) -> bool:
        return self.result.succeeded > 0 and self.seconds < self.result.latencies.min

    @property
    def outcome(self) -> Outcome:
        if self.is_certain or not self.is_longest:
            return self._certain_outcome()
        if self.p99_seconds > self.p99_seconds_max or self.is_shorter_than_a_call:
            return Outcome.UNDECIDED
        slope, error = self.result.growth
        is_level = slope <= self._slope_max + min(error / 2, SHORTFALL_MAX)
        is_served = self.result.per_second * (1 + self._slope_max + SHORTFALL_MAX) >= self.per_second
        return Outcome.MET if is_level and is_served else Outcome.FELL_BEHIND

    def _certain_outcome(self) -> Outcome:
        slope, error = self.result.growth
        calls = self.result.succeeded
        has_enough_calls = calls >= CALLS_MIN
        is_precise = has_enough_calls and error <= SLOPE_ERROR_MAX
        errors_min = 1 if is_precise else CLEAR_ERRORS if has_enough_calls else CLEAR_ERRORS_OF_FEW_CALLS
        if slope - errors_min * error > max(SLOPE_MAX, QUEUE_SECONDS_MIN / self.seconds):
            return Outcome.FELL_BEHIND
        if self.p99_seconds > self.p99_seconds_max:
            return Outcome.UNDECIDED if self._has_one_slow_call() else Outcome.MISSED
        is_long_enough = self.seconds >= LATENCIES_PER_TRIAL * self.p99_seconds and calls >= PASSING_CALLS_MIN
        return Outcome.MET if is_precise and is_long_enough and slope <= self._slope_max else Outcome.UNDECIDED

    def _has_one_slow_call(self) -> bool:
        """The p99 of fewer than 100 calls is the slowest call, which may be a cold start or one in a thousand."""
        calls = self.result.succeeded + self._lost
        return self.result.latencies.percentile(100 * (calls - 1) / calls, missing=self._lost) <= self.p99_seconds_max

    @property
    def _lost(self) -> int:
        return self.result.failed + self.result.unsent

    @property
    def _slope_max(self) -> float:
        return max(SLOPE_MAX, JITTER_SECONDS / self.seconds)
