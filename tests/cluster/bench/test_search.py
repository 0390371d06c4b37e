"""The search and the throughput, for handlers whose capacity is known by construction. Time is virtual."""

from __future__ import annotations

import asyncio
import itertools
import math

import pytest

from holdfast_cluster.programs.bench.caller import CallFailed, Failure, FunctionCaller
from holdfast_cluster.programs.bench.confirmation import is_confirmed
from holdfast_cluster.programs.bench.load import Rate
from holdfast_cluster.programs.bench.result import Result
from holdfast_cluster.programs.bench.search import (
    TRIAL_SECONDS_MAX,
    TRIALS_MAX,
    Goal,
    highest_passed,
    highest_rate,
    reason_to_end,
    uncertain_trial,
)
from holdfast_cluster.programs.bench.trend import Growth
from holdfast_cluster.programs.bench.trial import Trial
from tests.cluster.bench.pool import SPREADS, Pool, RateLimited, load, search

POOLS = [(1, 0.005), (1, 0.1), (4, 0.1), (1, 0.5), (5, 0.5), (1, 3), (4, 2), (20, 2), (50, 8)]
"""The number of connections, and the mean seconds of a call."""


def answer(trials: list[Trial]) -> Trial:
    best = highest_passed(trials)
    assert best is not None, [(trial.per_second, trial.seconds, trial.outcome) for trial in trials]
    return best


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 4))])
@pytest.mark.parametrize("spread", SPREADS)
@pytest.mark.parametrize(("connections", "seconds"), POOLS)
@pytest.mark.sampled(5)
def test_the_answer_is_within_15_percent_of_the_capacity(connections: int, seconds: float, spread: str, seed: int):
    """The p99 is so generous that only falling behind limits the rate."""
    pool = Pool(connections, seconds, spread, seed=seed)
    trials = search(pool, Goal(max(10, 30 * seconds)), confirms=seed == 1)
    # The mean of 100 calls that vary widely is itself off by 10 %. Then the report must warn.
    is_warned = pool.capacity * TRIAL_SECONDS_MAX <= 100 and uncertain_trial(trials) is not None
    assert answer(trials).per_second == pytest.approx(pool.capacity, rel=0.25 if is_warned else 0.15)
    assert not reason_to_end(trials)


@pytest.mark.parametrize("newest_first", [False, True])
@pytest.mark.parametrize("seconds_max", [5, 300])
def test_a_rate_whose_queue_grows_does_not_pass_though_it_meets_the_p99(seconds_max: float, newest_first: bool):
    trials = search(Pool(1, 0.1, newest_first=newest_first), Goal(10, seconds_max=seconds_max))
    assert answer(trials).per_second == pytest.approx(10, rel=0.15)
    assert any(trial.per_second > 15 and trial.p99_seconds < 10 for trial in trials)


@pytest.mark.parametrize(
    ("per_minute", "p99_seconds", "ceiling"),
    [
        pytest.param(300, 3, 16, marks=pytest.mark.slow),
        *(
            pytest.param(*each, marks=pytest.mark.long)
            for each in itertools.product((30, 300, 1_000), (0.1, 30), (20, math.inf))
        ),
    ],
)
def test_the_burst_of_a_rate_limit_is_not_promised(per_minute: int, p99_seconds: float, ceiling: float):
    best = answer(search(RateLimited(per_minute), Goal(p99_seconds, ceiling), confirms=True))
    assert 0.85 * per_minute <= 60 * best.per_second <= 1.05 * per_minute
    assert is_confirmed(best)


@pytest.mark.parametrize(
    ("per_minute", "trials_max"),
    [(30, 7), *(pytest.param(*each, marks=pytest.mark.long) for each in ((6, 10), (300, 7)))],
)
def test_only_long_trials_follow_one_that_a_rate_limit_has_held_up(per_minute: int, trials_max: int):
    trials = search(RateLimited(per_minute), Goal(1), confirms=True)
    assert sum(trial.has_failed and not trial.is_confirming for trial in trials) == 1
    assert len(trials) <= trials_max
    assert 0.8 * per_minute <= 60 * answer(trials).per_second <= 1.05 * per_minute


def test_stragglers_that_look_like_a_rate_limit_do_not_lower_the_answer():
    caller = FunctionCaller(lambda number: asyncio.sleep(30 if number in (10, 11) else 0.01))
    assert answer(search(caller, Goal(1, 4), confirms=True)).per_second == pytest.approx(4, rel=0.1)


@pytest.mark.parametrize(("seconds_max", "confirming"), [(300, [(10, 120)]), (5, [])])
def test_one_trial_confirms_a_sustained_rate_unless_the_duration_is_chosen(seconds_max: float, confirming: list):
    trials = search(Pool(1, 0.01), Goal(1, 10, seconds_max=seconds_max), confirms=True)
    assert [(trial.per_second, trial.seconds) for trial in trials if trial.is_confirming] == confirming
    assert (answer(trials).per_second, is_confirmed(answer(trials))) == (10, bool(confirming))


def test_no_rate_is_promised_if_a_quota_runs_out_during_the_confirmation():
    async def call(number: int) -> None:
        if number >= 200:
            raise CallFailed("failed 402")

    trials = search(FunctionCaller(call), Goal(1, 10), confirms=True)
    assert any(trial.passed for trial in trials)
    assert highest_passed(trials) is None


def test_a_tight_p99_limits_the_rate_below_the_capacity():
    """With even arrivals and exponential calls of 10 ms, queueing theory gives a p99 of 86 ms at 70 a second."""
    assert answer(search(Pool(1, 0.01, "exponential"), Goal(0.086))).per_second == pytest.approx(70, rel=0.15)


@pytest.mark.parametrize("spread", SPREADS)
def test_a_slow_handler_that_keeps_up_passes_the_ceiling(spread: str):
    trials = search(Pool(10_000, 2, spread), Goal(60, per_second_max=20))
    assert answer(trials).per_second == max(trial.per_second for trial in trials) == 20


@pytest.mark.parametrize("seconds_max", [5, 300])
def test_a_cold_start_does_not_end_the_search(seconds_max: float):
    caller = FunctionCaller(lambda number: asyncio.sleep(0.01 if number else 0.8))
    assert answer(search(caller, Goal(0.1, 30, seconds_max=seconds_max))).per_second == 30


@pytest.mark.parametrize("seconds_max", [5, 300])
def test_a_passing_slowdown_is_not_taken_for_the_limit(seconds_max: float):
    """The latency rises by 0.3 s during the second trial, as when other work takes the machine."""
    caller = FunctionCaller(lambda number: asyncio.sleep(0.01 + (0.015 * (number - 5) if 5 <= number < 25 else 0)))
    assert answer(search(caller, Goal(10, 30, seconds_max=seconds_max))).per_second == 30


def test_a_chosen_duration_is_kept_and_passes_nothing_if_a_call_takes_longer():
    goal = Goal(60, seconds_min=2.5, seconds_max=2.5)
    assert {trial.seconds for trial in search(Pool(5, 0.5, "uniform"), goal)} == {2.5}
    assert [trial.outcome for trial in search(Pool(100, 8), goal)] == ["undecided"]


def test_no_lower_rate_is_tried_if_every_call_is_too_slow():
    assert [trial.outcome for trial in search(Pool(100, 2), Goal(1))] == ["missed"]


@pytest.mark.parametrize(("kind", "has_answer"), [("refused 400", False), ("failed 500", False), ("refused 429", True)])
def test_the_search_ends_when_all_calls_fail_unless_a_lower_rate_may_help(kind: str, has_answer: bool):
    async def call(number: int) -> None:
        if number < 5:
            raise CallFailed(kind)

    trials = search(FunctionCaller(call), Goal(1, seconds_min=1, seconds_max=1))
    assert (highest_passed(trials) is not None, len(trials) > 1) == (has_answer, has_answer)


@pytest.mark.parametrize("symptom", ["slow", "failed", "unsent"])
@pytest.mark.parametrize("capacity", [0.5, 3, 70, 1_234, 90_000])
async def test_the_search_finds_the_rate_at_which_the_p99_is_missed(capacity: float, symptom: str):
    async def run(rate: float, seconds: float) -> Result:
        result = Result(growth=Growth(0, 0))
        result.add_successes(0, [0.01] * 98)
        if rate > capacity and symptom == "slow":
            result.add_successes(0, [0.2] * 2)
        elif rate > capacity and symptom == "failed":
            result.add_failures(0, Failure("refused 429", ""), 2)
        elif rate > capacity:
            result.unsent = 2
        return result

    trials = await highest_rate(run, Goal(0.1))
    best = highest_passed(trials)
    assert len(trials) < TRIALS_MAX
    assert best is None if capacity < 1 else capacity / 1.1 <= best.per_second <= capacity


@pytest.mark.parametrize(
    ("seconds", "spread"), [(0.005, "constant"), (3, "constant"), (8, "constant"), *((1.5, each) for each in SPREADS)]
)
def test_the_throughput_of_a_handler_that_keeps_up_is_the_rate(seconds: float, spread: str):
    result = load(Pool(1_000, seconds, spread), Rate(5), seconds=10)
    assert result.per_second == pytest.approx(5, rel=0.01 if spread == "constant" else 0.1)


@pytest.mark.parametrize("newest_first", [False, True])
@pytest.mark.parametrize("rate", [12, 19, 35])
@pytest.mark.parametrize(("connections", "seconds"), [(1, 0.1), (5, 0.5), (20, 2)])
def test_the_throughput_under_overload_is_the_capacity(connections: int, seconds: float, rate: int, newest_first: bool):
    result = load(Pool(connections, seconds, newest_first=newest_first), Rate(rate), seconds=10)
    assert result.per_second == pytest.approx(10, rel=0.15)
