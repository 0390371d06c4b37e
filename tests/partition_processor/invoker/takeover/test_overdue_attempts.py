"""An overdue call that a new leader inherits continues where its steps are, and otherwise expires without running."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from holdfast_partition_processor.invoker.attempt.options import InvokerOptions
from holdfast_partition_processor.invoker.takeover import step_search
from holdfast_partition_processor.model.action import StartAttempt
from holdfast_partition_processor.model.command import GiveUp, HttpEndpoint
from holdfast_partition_processor.model.limits.flow import Flow
from tests.partition_processor.endpoints import http_bench as http
from tests.partition_processor.invoker import played_app
from tests.partition_processor.invoker.played_app import Process
from tests.partition_processor.invoker.takeover.test_paused_attempts import opened
from tests.waiting import until

site, http_bench = played_app.site, http.bench
EXPIRED = [(408, GiveUp())]


@pytest.fixture(params=[Flow(expires_ms=1), Flow(deadline_ms=1)], ids=["expiry", "deadline"])
def inherit(request):
    def inherit(bench, *handler):
        row = replace(bench.row(*handler), flow=request.param, created_ms=1)
        bench.invoker.start(StartAttempt(row, is_inherited=True))
        return row.id

    return inherit


def endings(commands):
    return [(each.failure.code, each.then) for each in commands]


@pytest.mark.parametrize("processes", [1, 2])
async def test_it_expires_if_no_process_has_its_steps(site, inherit, processes):
    site.processes = [Process() for _ in range(processes)]
    inherit(site)
    assert (await opened(site), endings(site.host.submitted)) == ([[]] * processes, EXPIRED)
    assert site.invoker.in_flight == 0


@pytest.mark.parametrize("others", [0, 1])
async def test_it_continues_in_the_process_with_its_steps(site, inherit, others):
    site.processes = [Process(has_steps=True), *(Process() for _ in range(others))]
    call = inherit(site)
    assert (await opened(site), site.host.submitted) == ([[call]] + [[]] * others, [])


async def test_it_continues_elsewhere_if_the_process_with_its_steps_is_leaving(site, inherit):
    site.processes = [Process(has_steps=True), Process()]
    site.processes[0].node.peer_is_draining = True
    call = inherit(site)
    assert (await opened(site), site.host.submitted) == ([[], [call]], [])


@pytest.mark.parametrize("has_steps", [False, True])
async def test_it_is_decided_although_no_slot_is_free(site, inherit, has_steps):
    site.processes = [Process(has_steps=has_steps)]
    site.make_invoker(InvokerOptions(concurrent_attempts_max=1, tick_seconds=0.01))
    (ahead,), call = site.start_many(1), inherit(site)
    assert site.invoker.queued == 1
    await until(lambda: not site.invoker.queued)
    expected = ([[ahead, call]], []) if has_steps else ([[ahead]], EXPIRED)
    assert (await opened(site), endings(site.host.submitted)) == expected


async def test_a_changed_limit_does_not_make_it_skip_the_search(site, inherit):
    site.processes = [Process(has_steps=True)]
    site.make_invoker(InvokerOptions(concurrent_attempts_max=1))
    (ahead,), call = site.start_many(1), inherit(site)
    site.host.has_other_limits = lambda row: True
    site.invoker.abort(ahead)
    assert ((await opened(site))[0][-1:], site.host.submitted) == ([call], [])


async def test_it_waits_for_a_missing_worker_only_as_long_as_any_search(site, inherit, monkeypatch):
    monkeypatch.setattr(step_search, "SEARCH_SECONDS_MAX", 0.1)
    given_up = []
    site.connected = lambda address: ([], True)
    site.open = lambda address, user: given_up.append(user.invocation.id)
    site.withdraw = lambda address, user: None
    site.make_invoker(InvokerOptions(tick_seconds=0.01))
    call = inherit(site)
    await until(lambda: site.host.submitted)
    assert (given_up, endings(site.host.submitted)) == ([call], EXPIRED)


async def test_over_http_it_expires_without_a_request(http_bench, inherit):
    http_bench.use(HttpEndpoint(native=True, bidirectional=False))
    commands = await http_bench.commands(inherit(http_bench, "bad"))
    assert (endings(commands), http_bench.server.requests) == (EXPIRED, [])
