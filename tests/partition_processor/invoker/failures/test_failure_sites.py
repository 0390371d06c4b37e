"""A failure is attributed to the worker on which it happened, or to none."""

import asyncio

import pytest
from msgspec.structs import replace

from holdfast_partition_processor.invoker.failures.failure_sites import (
    INVOCATIONS_MAX,
    FailureSites,
    Site,
    worker_of_event,
    worker_of_failure,
)
from holdfast_partition_processor.machine.invocation.update import EVENTS_MAX
from holdfast_partition_processor.model.command import Failure
from holdfast_partition_processor.model.failures import KILLED
from holdfast_partition_processor.model.invocation import LastFailure, Status
from holdfast_partition_processor.model.tables import Event
from tests.partition_processor.invoker.conftest import INPUT, Bench

FAILURE = Failure(500, "wrong password")
SITE = Site("a", incarnation=0, attempt=1, code=500, first_event=0)
EVENT = Event(0, 1_000, 1, 1, Status.INVOKED, FAILURE)


def test_one_attempt_fails_under_an_earlier_leader_and_then_on_two_workers():
    sites = [SITE._replace(first_event=1), SITE._replace(worker="b", first_event=2)]
    assert [worker_of_event(sites, replace(EVENT, number=number)) for number in range(3)] == ["", "a", "b"]


@pytest.mark.parametrize("change", [{"attempt": 2}, {"failure": Failure(408, "expired")}, {"failure": None}])
def test_an_event_that_no_worker_has_caused_names_none(change):
    assert worker_of_event([SITE], replace(EVENT, **change)) == ""


async def test_only_the_failure_that_is_shown_names_its_worker(bench: Bench):
    row = replace(bench.row(), last_failure=LastFailure(FAILURE, EVENT.at_ms))
    ended, terminal = replace(row, status=Status.COMPLETED), SITE._replace(worker="b", first_event=None)
    assert worker_of_failure([SITE], row, [EVENT]) == "a"
    assert worker_of_failure([SITE], replace(row, last_failure=LastFailure(FAILURE, 2_000)), [EVENT]) == ""
    assert worker_of_failure([SITE], replace(ended, failure=FAILURE), [EVENT]) == "a"
    assert worker_of_failure([SITE, terminal], replace(ended, failure=FAILURE), [EVENT]) == "b"
    assert worker_of_failure([SITE], replace(ended, failure=Failure(408, "too late")), [EVENT]) == ""
    assert worker_of_failure([terminal._replace(code=KILLED.code)], replace(ended, failure=KILLED), []) == ""


async def test_sites_are_bounded_and_belong_to_one_run(bench: Bench):
    sites, row = FailureSites(), replace(bench.row(), incarnation=0)
    for _ in range(100):
        sites.add(row.id, SITE)
    assert len(sites.of(row)) == EVENTS_MAX + 1
    assert sites.of(replace(row, incarnation=7)) == ()
    for number in range(INVOCATIONS_MAX):
        sites.add(number.to_bytes(4), SITE)
    assert sites.of(row) == ()


async def test_a_lost_worker_is_named_until_the_term_ends(bench: Bench):
    async def hang(connection, seen):
        bench.invoker.attempt(row.id).session.worker_name = "a"
        has_begun.set()

    bench.endpoint.scripts["bad"], row, has_begun = hang, bench.row("bad"), asyncio.Event()
    bench.start(row, INPUT)
    await has_begun.wait()
    await bench.endpoint.stop()
    await bench.failure(row.id)
    assert [site.worker for site in bench.invoker.failure_sites(row)] == ["a"]
    bench.invoker.close()
    assert bench.invoker.failure_sites(row) == ()
