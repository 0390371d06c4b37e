"""Rates as the workers of a simulated cluster see them, in shapes that the reference queue does not have."""

from __future__ import annotations

import asyncio

import pytest

from holdfast import Context, Limit, Service
from holdfast_partition_processor.simulation import courier
from tests.simulation.starts import processes, run
from tests.simulation.starts.scenario import Call, Disturbance, Rules, Scenario

pytestmark = [pytest.mark.slow, pytest.mark.long]
CALLS = 24
SPACED = Limit(name="api", rate="2/s", burst=1)


@pytest.fixture
def play(monkeypatch):
    """Return the start times of calls from all partitions, with these limits on their handler or their step."""

    def play(*disturbances, limit=(), step=None, places=8):
        def services(self):
            jobs = Service("jobs")

            async def work(number: int) -> None:
                self._starts.append(run.Start(self._scenario.calls[number], self._now()))
                self._finished.add(number)
                await asyncio.sleep(0.01)

            @jobs.handler(name="run", limit=list(limit))
            async def job(ctx: Context, number: int) -> None:
                await ctx.step(**step or {})(work, number)

            return [jobs, *usual_services(self)[1:]]

        usual_services = run._Run._services
        monkeypatch.setattr(run._Run, "_services", services)
        calls = tuple(Call(1 + number / 100, partition=number % 3) for number in range(CALLS))
        starts = run.play(Scenario(1, calls, Rules(), disturbances, workers=(places,)), seconds_max=90)
        assert {each.call for each in starts} == set(calls)
        return [each.at for each in sorted(starts, key=lambda each: each.call)]

    return play


def most_within(times, seconds):
    return max(sum(first <= each < first + seconds for each in times) for first in times)


@pytest.mark.parametrize(
    "step",
    [{"limit": SPACED}, {"limit": Limit(name="api", rate="200/s", burst=100), "weight": 100, "at_most_once": True}],
    ids=["plain", "weighted"],
)
def test_steps_that_wait_for_a_full_worker_with_their_permits_keep_their_spacing(play, step):
    times = play(Disturbance("fill", 2, 6.2), step=step)
    assert most_within(times, 0.9) <= 3
    assert max(times) < 20


def test_a_step_that_is_handed_back_with_its_permit_has_used_up_nothing(play):
    times = play(Disturbance("fill", 2, 40), step={"limit": Limit(name="api", rate=f"{CALLS // 2}/30s")})
    assert max(times) < 42


def test_two_rates_of_one_handler_both_hold(play):
    times = play(Disturbance("fill", 0, 8), limit=[Limit(name="tenant:a", rate="5/s", burst=1), SPACED])
    assert most_within(times, 0.9) <= 3
    assert max(times) < 24


def test_calls_of_all_nodes_return_to_their_places(play):
    times = play(Disturbance("fill", 0, 14), limit=[SPACED])
    assert times[3:] == sorted(times[3:])  # The first start goes to whichever node asks first.


@pytest.mark.parametrize("partition", range(3))
def test_a_new_leader_renews_the_grants_that_it_inherits(play, partition):
    times = play(Disturbance("fill", 0, 14), Disturbance("failover", 8, 12, (partition,)), limit=[SPACED])
    assert most_within(times, 0.9) <= 3
    assert max(times) < 28


@pytest.mark.parametrize("kind", ["fill", "stop"])
def test_a_failover_costs_waiting_calls_none_of_their_starts(play, kind):
    hourly = Limit(name="api", rate=f"{CALLS}/h")
    assert max(play(Disturbance(kind, 0, 14, (0,)), Disturbance("failover", 8, 12, (1,)), limit=[hourly])) < 20


def test_calls_start_although_every_grant_from_another_partition_is_late(play, monkeypatch):
    def slow_courier(process, leader, delay):
        return courier.SimulatedCourier(process, leader, lambda: 0.7)

    monkeypatch.setattr(courier, "RESPONSE_TIMEOUT_SECONDS", 10)
    monkeypatch.setattr(processes, "SimulatedCourier", slow_courier)
    assert most_within(play(limit=[SPACED]), 0.9) <= 4


def most_passed(times):
    """Return by how many later calls a call was passed, at most."""
    return max(sum(later < each for later in times[number:]) for number, each in enumerate(times))


@pytest.mark.parametrize("kind", ["fill", "stop", "kill"])
def test_steps_keep_their_age_when_they_leave_their_worker(play, kind):
    assert most_passed(play(Disturbance(kind, 2, 14, (0,)), step={"limit": SPACED}, places=2)) <= 2


@pytest.mark.parametrize("limit", [SPACED, Limit(1, "api")], ids=["rate", "concurrency"])
def test_calls_of_all_nodes_keep_their_age_while_no_worker_runs(play, limit):
    assert most_passed(play(Disturbance("stop", 0, 8, (0,)), limit=[limit])) <= 2
