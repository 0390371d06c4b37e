"""When an app leaves or returns, the partitions of a node move its long queues in small batches."""

from __future__ import annotations

import asyncio

import pytest

from holdfast_partition_processor.invoker.queue import app_capacity, move_budget, paced_lanes
from holdfast_partition_processor.invoker.queue.attempt_queue import UNCHECKED_STARTS
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model.invocation import Status
from holdfast_partition_processor.model.limits.flow import Limit, Use
from tests.partition_processor.invoker.queue.test_stored_queues import RESULT, Site
from tests.partition_processor.leader.fakes import loop_iterations
from tests.waiting import SECONDS_MAX

MOVES, HEAD, CALLS = 12, 40, 70


@pytest.fixture
async def sites(monkeypatch):
    """Three partitions of one node, each with a long queue for a full app."""
    monkeypatch.setattr(move_budget, "MOVES_PER_ROUND", MOVES)
    monkeypatch.setattr(move_budget, "ROUND_SECONDS_MAX", 3_600)
    monkeypatch.setattr(app_capacity, "POLL_SECONDS", 3_600)
    monkeypatch.setattr(paced_lanes, "PROBE_SECONDS", 3_600)
    first = Site(HEAD, slots=1_000)
    made = [first, *(Site(HEAD, slots=1_000, capacity=first.capacity) for _ in range(2))]
    for site in made:
        site.ids = await site.send(1)
        await site.app.hand_back()
        site.ids += await site.send(CALLS - 1, uses=(Use("database", Limit(1_000)),))
    yield made
    for site in made:
        site.log.depose()


def leave(sites, is_up=False):
    for site in sites:
        site.is_up = is_up
    sites[0].capacity._poll()


async def largest_commit(sites, kind):
    """Commit all logs together until they rest. Return the most commands of this kind that were applied at once."""
    counts = [0]
    while True:
        await loop_iterations(20)
        if not any(site.log.proposed for site in sites):
            return max(counts)
        for site in sites:
            site.log.commit()
        counts.append(sum(type(each) is kind for site in sites for each in site.log.commands()) - sum(counts))


async def test_the_calls_of_an_app_that_leaves_back_off_and_release_their_permits_in_small_batches(sites):
    leave(sites)
    assert await largest_commit(sites, c.AttemptFailed) <= MOVES + len(sites) * UNCHECKED_STARTS
    rows = [site.processor.invocation(each) for site in sites for each in site.ids]
    assert {(row.status, row.permits_held, row.is_spilled) for row in rows} == {(Status.BACKING_OFF, 0, True)}


async def test_the_calls_of_an_app_that_returns_start_in_small_batches(sites):
    leave(sites)
    await largest_commit(sites, c.AttemptFailed)
    for site in sites:
        site.is_up = True
        site.invoker.serve_stored_queues()
    await loop_iterations(20)
    assert sum(site.invoker.in_flight for site in sites) == 0
    for site in sites:
        site.log.commit()
    assert [site.invoker.in_flight for site in sites] == [MOVES // len(sites)] * len(sites)
    await largest_commit(sites, c.RecallInvocation)
    for site in sites:
        site.app.exchange()
        assert [start.id for start, _ in site.app.opened] == site.ids


async def test_few_attempts_wait_for_an_app_that_may_be_about_to_reconnect(sites):
    for site in sites:
        site.open = lambda address, user: None
    leave(sites, is_up=None)
    await sites[0].send(1, priority=1)
    await largest_commit(sites, c.RecallInvocation)
    assert [site.invoker.in_flight for site in sites] == [UNCHECKED_STARTS] * len(sites)


async def test_the_budget_does_not_slow_down_an_app_that_serves_its_calls(monkeypatch):
    monkeypatch.setattr(move_budget, "MOVES_PER_ROUND", 1)
    site = Site(HEAD, slots=HEAD)
    await site.send(3 * HEAD)
    for _, stream in site.app.opened:
        stream.finish(*RESULT)
    site.app.exchange()
    assert await largest_commit([site], c.RecallInvocation) == HEAD
    site.log.depose()


async def test_a_partition_that_cannot_commit_does_not_stop_the_others():
    budget, moved = move_budget.MoveBudget(), asyncio.Event()
    budget.request(lambda allowance, done: budget.request(lambda allowance, done: moved.set()))
    await asyncio.wait_for(moved.wait(), SECONDS_MAX)
