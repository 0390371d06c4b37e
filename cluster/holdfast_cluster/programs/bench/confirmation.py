"""Confirms the rate that a search has found with a long trial, and lowers the rate until such a trial passes.

A short trial can live on a reserve: under a limit of 300 calls a minute, 60 a second pass for five seconds. So once a
long trial has failed, the short trials prove nothing, and only long trials follow. After a trial that did not pass,
the next one waits for a minute, so that the limit recovers.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Sequence
from typing import NamedTuple

from holdfast_cluster.programs.bench.result import Result
from holdfast_cluster.programs.bench.search import (
    CONFIRMING_SECONDS,
    PERIOD_SECONDS,
    PRECISION,
    STEP_MAX,
    Goal,
    held_trial,
    highest_passed,
    reason_to_end,
)
from holdfast_cluster.programs.bench.trial import CALLS_MIN, Outcome, Trial

SLOW_SHARE_MAX = 0.01
"""The share of the calls that may take longer than the p99."""


class Confirmation(NamedTuple):
    per_second: float
    seconds: float
    rest_seconds: float
    """The pause before the trial, in which a limit forgets the calls of a trial that has exceeded it."""
    outstanding_max: int
    """With this many calls outstanding, the p99 is missed already. Further calls would only lengthen the backlog."""


def is_confirmed(trial: Trial) -> bool:
    return trial.passed and trial.seconds >= CONFIRMING_SECONDS


def next_confirmation(trials: Sequence[Trial], goal: Goal) -> Confirmation | None:
    """Return the long trial that follows these, or None at the end. A duration that the user has chosen is kept."""
    if not trials or reason_to_end(trials) or not goal.has_long_trials:
        return None
    last = trials[-1]
    if last.is_confirming and last.outcome is Outcome.UNDECIDED and not last.is_longest:
        per_second, seconds = last.per_second, goal.seconds_max
    elif (rate := _next_rate(trials)) is not None:
        per_second, seconds = rate, CONFIRMING_SECONDS
    else:
        return None
    return Confirmation(
        per_second,
        seconds,
        rest_seconds=0.0 if last.passed else PERIOD_SECONDS,
        outstanding_max=math.ceil(per_second * (goal.p99_seconds + SLOW_SHARE_MAX * seconds)) + CALLS_MIN,
    )


def _next_rate(trials: Sequence[Trial]) -> float | None:
    latest = {trial.per_second: trial for trial in trials if trial.is_confirming}
    failed, low = [trial for trial in latest.values() if not trial.passed], highest_passed(trials)
    high = min(failed, key=lambda trial: trial.per_second, default=held_trial(trials))
    if high is None:
        return None if low is None or is_confirmed(low) else low.per_second
    if not latest:
        lower_rates = (trial.per_second for trial in trials if trial.per_second < high.per_second)
        return max(lower_rates, default=high.per_second)
    if low is not None:
        is_precise = low.per_second >= high.per_second / PRECISION
        return None if is_precise else _rate_between(low, high)
    # The answer is usually just below the rate that failed, or near its throughput. The steps grow in case it is not.
    step = min(STEP_MAX, PRECISION ** (2 ** (len(failed) - 1)))
    rate = min(high.per_second / step, high.result.per_second / math.sqrt(PRECISION))
    return rate if rate * CONFIRMING_SECONDS >= CALLS_MIN else None


def _rate_between(low: Trial, high: Trial) -> float:
    """A long trial that has failed was served at about the capacity, unless a higher rate than that has passed."""
    middle, served = math.sqrt(low.per_second * high.per_second), high.result.per_second
    return min(middle, served * PRECISION**0.25) if high.is_confirming and low.per_second <= served else middle


async def confirm(
    run: Callable[[Confirmation], Awaitable[Result | None]], goal: Goal, searched: Sequence[Trial]
) -> list[Trial]:
    """Return the trials of a search, followed by the confirming trials. ``run`` returns None to end them."""
    trials = list(searched)
    while (planned := next_confirmation(trials, goal)) is not None and (result := await run(planned)) is not None:
        trials.append(
            Trial(
                planned.per_second,
                planned.seconds,
                is_longest=planned.seconds >= goal.seconds_max,
                p99_seconds_max=goal.p99_seconds,
                result=result,
                is_confirming=True,
            )
        )
    return trials
