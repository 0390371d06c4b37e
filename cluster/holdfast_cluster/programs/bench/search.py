"""The search for the highest rate with which completions keep up, and whose 99th percentile stays within a limit.

It climbs from a low rate, by default one call a second, until a trial fails. Each trial waits for its queued calls, so
a slow handler would need minutes for one fast trial. Then the search narrows the rate. Only from then on does it repeat
an undecided trial for longer, so it spends its time near the answer. The module `confirmation` then checks that answer.

Under a rate limit, short trials measure only the burst, and each costs minutes of waiting. So the first trial that a
limit has held up ends them, and `confirmation` narrows the rate.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from holdfast_cluster.programs.bench.caller import OF_OVERLOAD, UNANSWERED
from holdfast_cluster.programs.bench.load import DRAIN_SECONDS_MAX
from holdfast_cluster.programs.bench.result import Result
from holdfast_cluster.programs.bench.trial import CALLS_MIN, LATENCIES_PER_TRIAL, PASSING_CALLS_MIN, Outcome, Trial

TRIAL_SECONDS_MIN, TRIAL_SECONDS_MAX = 5.0, 300.0
"""These apply unless the user has chosen a duration."""
PERIOD_SECONDS = 60.0
"""The longest period of a rate limit that a confirmation is sure to reveal."""
LIMITED_SECONDS_MIN = PERIOD_SECONDS / 4
"""If a short trial uses up such a limit, calls wait for much of its period. Faster searches need no pauses."""
STANDSTILL_LATENCIES_MIN = 20
"""A time without responses shows a limit only if it is this many usual latencies long. Otherwise a call was slow."""
CONFIRMING_SECONDS = 2 * PERIOD_SECONDS
FIRST_CALLS = 5
LOW_PER_SECOND = 1.0
"""The search goes below this rate only for calls that overlap."""
PER_SECOND_MIN = 0.01
STEP_MAX = 4
"""The largest factor between two rates, which bounds the backlog that a trial leaves."""
CLIMBING_SHARE_MIN = 0.6
"""The search climbs past an uncertain trial only if its throughput was at least this share of its rate."""
REPEAT_FACTOR = 3
TRIALS_MAX = 40
"""Enough to climb to 100,000 a second, to close in on the limit, to repeat some trials, and to confirm the answer."""
PRECISION = 1.1
"""The search ends when the lowest rate that failed is within this factor of the highest that passed."""


@dataclass(frozen=True)
class Goal:
    p99_seconds: float
    per_second_max: float = math.inf
    seconds_min: float = TRIAL_SECONDS_MIN
    seconds_max: float = TRIAL_SECONDS_MAX

    def drain_seconds(self, seconds: float) -> float:
        """Return how long to wait for the backlog of a trial of this length. A rate limit may hold it for periods."""
        seconds = max(seconds, min(PERIOD_SECONDS, self.seconds_max))
        return max(DRAIN_SECONDS_MAX, self.p99_seconds) + STEP_MAX * seconds

    @property
    def has_long_trials(self) -> bool:
        """Whether trials may be long enough to confirm a rate."""
        return self.seconds_max >= CONFIRMING_SECONDS

    @property
    def search_seconds_max(self) -> float:
        """The time that all trials take if each is the longest, follows a pause, and leaves the longest backlog."""
        rest_seconds = PERIOD_SECONDS if self.has_long_trials or self.seconds_max > self.seconds_min else 0.0
        return TRIALS_MAX * (rest_seconds + self.seconds_max + self.drain_seconds(self.seconds_max))


class NextTrial(NamedTuple):
    per_second: float
    seconds: float


def highest_passed(trials: Sequence[Trial]) -> Trial | None:
    """Return the trial with the answer. Confirming trials, if there are any, overrule the others."""
    counted = [trial for trial in trials if trial.is_confirming] or trials
    return max((trial for trial in counted if trial.passed), key=lambda trial: trial.per_second, default=None)


def lowest_failed(trials: Sequence[Trial]) -> Trial | None:
    """Return the lowest trial above the answer that has failed, or that stayed undecided at its longest."""
    passed = highest_passed(trials)
    above = [trial for trial in trials if passed is None or trial.per_second > passed.per_second]
    return min((trial for trial in above if not _is_open(trial)), key=lambda trial: trial.per_second, default=None)


def uncertain_trial(trials: Sequence[Trial]) -> Trial | None:
    """Return a trial on which the answer rests, and which was too short to be sure."""
    bounds = (highest_passed(trials), lowest_failed(trials))
    return next((trial for trial in bounds if trial is not None and not trial.is_certain), None)


def held_trial(trials: Sequence[Trial]) -> Trial | None:
    """Return the last trial before the confirmation if it was short, and failed as under a rate limit that is used up:
    no call ended for a long time, although calls were waiting."""
    searched = [trial for trial in trials if not trial.is_confirming]
    last = searched[-1]
    waited_seconds = min(last.result.standstill_seconds, last.result.latencies.max)
    is_held = waited_seconds > max(LIMITED_SECONDS_MIN, STANDSTILL_LATENCIES_MIN * _usual_latency(searched))
    return last if is_held and last.has_failed and last.seconds < CONFIRMING_SECONDS else None


def _is_open(trial: Trial) -> bool:
    return trial.outcome is Outcome.UNDECIDED and not trial.is_longest


def next_trial(trials: Sequence[Trial], goal: Goal) -> NextTrial | None:
    """Return what to try next, or None at the end."""
    if not trials:
        rate = max(LOW_PER_SECOND, FIRST_CALLS / goal.seconds_min)
        return NextTrial(min(rate, goal.per_second_max), goal.seconds_min)
    if reason_to_end(trials) or (goal.has_long_trials and held_trial(trials) is not None):
        return None
    last = trials[-1]
    if _is_climbing(trials, goal):
        is_mostly_idle = last.per_second * last.result.latencies.mean < 1 / STEP_MAX
        return _at(min((STEP_MAX if is_mostly_idle else 2) * last.per_second, goal.per_second_max), trials, goal)
    if _is_open(last):
        return _repeat(last, goal)
    if (high := lowest_failed(trials)) is None:
        return None
    below = [trial for trial in trials if trial.per_second < high.per_second]
    low = max(below, key=lambda trial: (trial.per_second, trial.seconds), default=None)
    if low is None:
        lower = _rate_below(high, goal)
        return None if lower is None else _at(lower, trials, goal)
    if _is_open(low) and (_likely_answer(high) or high.per_second) <= low.per_second * PRECISION:
        return _repeat(low, goal)
    return _at(_rate_between(low, high), trials, goal) if high.per_second > low.per_second * PRECISION else None


def _is_climbing(trials: Sequence[Trial], goal: Goal) -> bool:
    """Return whether every rate so far, judged by its latest trial, leaves room for a higher rate."""
    latest = {trial.per_second: trial for trial in trials}
    return max(latest) == trials[-1].per_second < goal.per_second_max and all(
        trial.passed or (not trial.is_certain and trial.result.per_second >= CLIMBING_SHARE_MIN * trial.per_second)
        for trial in latest.values()
    )


def _at(per_second: float, trials: Sequence[Trial], goal: Goal) -> NextTrial:
    """Choose a length that shows a queue, and that is not far below what the previous trial needed."""
    seconds = max(goal.seconds_min, CALLS_MIN / per_second, (LATENCIES_PER_TRIAL + 1) * _usual_latency(trials))
    seconds = max(seconds, trials[-1].seconds / REPEAT_FACTOR)
    return NextTrial(per_second, min(math.ceil(seconds), goal.seconds_max))


def _usual_latency(trials: Sequence[Trial]) -> float:
    return min((each.result.latencies.mean for each in trials if each.result.succeeded), default=0.0)


def _repeat(trial: Trial, goal: Goal) -> NextTrial:
    seconds = max(REPEAT_FACTOR * trial.seconds, math.ceil(PASSING_CALLS_MIN / trial.per_second))
    return NextTrial(trial.per_second, min(seconds, goal.seconds_max))


def _likely_answer(failed: Trial) -> float | None:
    """Return a rate just below the capacity, if the trial has measured that by falling behind."""
    return failed.result.per_second / math.sqrt(PRECISION) if failed.outcome is Outcome.FELL_BEHIND else None


def _rate_below(high: Trial, goal: Goal) -> float | None:
    latencies = high.result.latencies
    has_queued = latencies.min <= goal.p99_seconds and high.per_second * latencies.max > 1
    floor = PER_SECOND_MIN if has_queued else LOW_PER_SECOND
    rate = min(_likely_answer(high) or high.per_second / STEP_MAX, high.per_second / PRECISION)
    return max(floor, rate) if high.per_second > floor else None


def _rate_between(low: Trial, high: Trial) -> float:
    likely = _likely_answer(high)
    if likely is None or likely < low.per_second / PRECISION:  # Overload can lower the capacity.
        return math.sqrt(low.per_second * high.per_second)
    return max(low.per_second * PRECISION, min(likely, high.per_second / math.sqrt(PRECISION)))


def _may_have_used_up_a_limit(trials: Sequence[Trial]) -> bool:
    """Return whether the last trial may have failed on a rate limit, which would hold up the next trial too."""
    return trials[-1].has_failed and any(trial.result.latencies.max > LIMITED_SECONDS_MIN for trial in trials)


def reason_to_end(trials: Sequence[Trial]) -> str:
    """Return why no trial may follow these, or an empty string."""
    last, result = trials[-1], trials[-1].result
    if UNANSWERED in result.errors:  # That backlog would spoil the next trial.
        return "calls stayed unanswered"
    if result.errors and not result.succeeded and OF_OVERLOAD.isdisjoint(result.errors):
        return "every call failed, and not from overload"
    if last.is_longest and last.is_shorter_than_a_call and last.outcome is Outcome.UNDECIDED:
        return "one call takes longer than a trial"
    return f"it had run {TRIALS_MAX} trials" if len(trials) >= TRIALS_MAX else ""


async def highest_rate(
    run: Callable[[float, float], Awaitable[Result | None]],
    goal: Goal,
    rest: Callable[[float], Awaitable[None]] = asyncio.sleep,
) -> list[Trial]:
    """Return the trials in their order; `highest_passed` picks the answer.

    ``run`` runs a load at the given rate for the given seconds, or returns None to end the search. ``rest`` pauses.
    """
    trials: list[Trial] = []
    while (planned := next_trial(trials, goal)) is not None:
        if trials and goal.seconds_max > goal.seconds_min and _may_have_used_up_a_limit(trials):
            await rest(PERIOD_SECONDS)
        if (result := await run(*planned)) is None:
            break
        is_longest = planned.seconds >= goal.seconds_max
        trials.append(Trial(*planned, is_longest=is_longest, p99_seconds_max=goal.p99_seconds, result=result))
    return trials
