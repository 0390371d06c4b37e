"""Scenarios in which a cluster most easily departs from the reference queue. They find their mutants without luck."""

from __future__ import annotations

import pytest

from tests.simulation.starts.comparison import violations
from tests.simulation.starts.scenario import HIGH, LOW, NORMAL, Call, Disturbance, Rules, Scenario

pytestmark = pytest.mark.slow


def calls(count, at, *, every=0.002, partitions=(0, 1, 2), priority=NORMAL, tenant="", seconds=0.2):
    return tuple(Call(at + n * every, partitions[n % len(partitions)], priority, tenant, seconds) for n in range(count))


def test_busy_workers_save_up_no_starts(seed):
    fill = Disturbance("fill", at=0, until=6)
    assert not violations(Scenario(seed, calls(25, at=0.5, seconds=0.01), Rules(rate=5, burst=1), (fill,)))


def test_absent_workers_use_up_no_starts(seed):
    stop = Disturbance("stop", at=0, until=3, which=(0, 1))
    assert not violations(Scenario(seed, calls(12, at=0.5), Rules(rate=12, period=60), (stop,)))


def test_newcomers_pass_no_stored_calls(seed):
    """The newcomers arrive as fast as calls finish, while the head is more than half full."""
    arrivals = calls(30, at=0, partitions=(0,)) + calls(40, at=0.75, every=0.1, partitions=(0,))
    assert not violations(Scenario(seed, arrivals, Rules(), workers=(2,), head_calls_max=26))


def test_priority_holds_across_nodes(seed):
    arrivals = calls(40, at=0, partitions=(0, 1), priority=LOW) + calls(25, at=0.1, partitions=(2,), priority=HIGH)
    assert not violations(Scenario(seed, arrivals, Rules()))


def test_a_tenant_gets_its_turns_behind_a_stored_flood(seed):
    arrivals = calls(30, at=0, partitions=(0,), tenant="big") + calls(15, at=0.1, partitions=(0,), tenant="small")
    assert not violations(Scenario(seed, arrivals, Rules(), workers=(2,), head_calls_max=10))


def test_a_low_priority_gets_its_share_of_a_rate_that_the_workers_cannot_use_up(seed):
    arrivals = calls(220, at=0, partitions=(0,), priority=HIGH, seconds=0.3)
    arrivals += calls(25, at=0.3, partitions=(0,), priority=LOW, seconds=0.3)
    assert not violations(Scenario(seed, arrivals, Rules(rate=8, burst=1), workers=(2,)))


RESERVED_PERIOD = pytest.mark.xfail(
    strict=True,
    raises=AssertionError,
    reason="`apply` renews a queued call's grant ahead of waiters that should go first; a change needs a new format",
)


@pytest.mark.parametrize("latecomer", [{"priority": HIGH}, {"tenant": "small"}], ids=["priority", "fairness"])
@pytest.mark.parametrize(
    "rules",
    [
        pytest.param(Rules(rate=40, period=10, burst=1), id="burst"),
        pytest.param(Rules(limit=2, rate=40, period=10), id="concurrency"),
        pytest.param(Rules(rate=40, period=10), id="neither", marks=RESERVED_PERIOD),
    ],
)
@pytest.mark.sampled(5)
def test_latecomers_pass_a_flood_that_could_reserve_a_whole_period_of_a_rate(seed, rules, latecomer):
    arrivals = calls(40, at=0, partitions=(0,)) + calls(15, at=0.5, partitions=(0,), **latecomer)
    assert not violations(Scenario(seed, arrivals, rules, workers=(2,)))


def test_a_disturbance_that_comes_just_after_the_last_call_is_left_out(seed):
    """The cluster is closed by then, and has no leader to kill."""
    late = Disturbance("failover", at=0.28, until=9, which=(0,))
    assert not violations(Scenario(seed, calls(1, at=0, seconds=0.2), Rules(), (late,)))
