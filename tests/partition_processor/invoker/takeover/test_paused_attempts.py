"""An attempt that is paused before it is sent runs no code, unless it has to adopt steps that are running already."""

from __future__ import annotations

import asyncio

import pytest
from msgspec.structs import replace

from holdfast_partition_processor.invoker.attempt.options import InvokerOptions
from holdfast_partition_processor.model.action import StartAttempt, SuspendAttempt
from holdfast_partition_processor.model.command import HttpEndpoint, WithdrawAttempt
from tests.partition_processor.endpoints import http_bench as http
from tests.partition_processor.invoker import played_app
from tests.partition_processor.invoker.played_app import Process

site, http_bench = played_app.site, http.bench


async def opened(site) -> list[list[bytes]]:
    """Exchange all pending messages, and return the invocations that each process was sent."""
    for process in site.processes * 6:
        process.exchange()
        await asyncio.sleep(0)
    return [[start.id for start, _ in process.opened] for process in site.processes]


@pytest.fixture(params=["under the previous leader", "in the queue", "with its service"])
def inherit_paused(request, site):
    def inherit():
        row = site.row()
        if request.param == "in the queue":
            site.make_invoker(InvokerOptions(concurrent_attempts_max=1))
            (ahead,) = site.start_many(1)
            site.invoker.start(StartAttempt(row, is_inherited=True))
            site.invoker.suspend(SuspendAttempt(row.id, row.attempt))
            site.processes[-1].exchange()
            site.processes[-1].opened.clear()
            site.invoker.abort(ahead)
        elif request.param == "with its service":
            site.host.is_stopped = lambda invocation: True
            site.invoker.start(StartAttempt(row, is_inherited=True))
        else:
            site.invoker.start(StartAttempt(replace(row, pause_requested=True), is_inherited=True))
        return row

    return inherit


@pytest.mark.parametrize("processes", [1, 2])
async def test_an_inherited_attempt_that_is_paused_does_not_start(site, inherit_paused, processes):
    site.processes = [Process() for _ in range(processes)]
    row = inherit_paused()
    assert await opened(site) == [[]] * processes
    assert site.host.submitted == [WithdrawAttempt(row.id, row.attempt, row.incarnation)]
    assert site.invoker.in_flight == 0
    assert not any(process.node.streams for process in site.processes)


@pytest.mark.parametrize("others", [0, 1])
async def test_an_inherited_attempt_that_is_paused_adopts_its_running_steps(site, inherit_paused, others):
    site.processes = [Process(has_steps=True), *(Process() for _ in range(others))]
    row = inherit_paused()
    assert (await opened(site), site.host.submitted) == ([[row.id]] + [[]] * others, [])


async def test_an_attempt_that_is_resumed_during_the_search_starts(site):
    site.processes, row = [Process()], replace(site.row(), pause_requested=True)
    site.invoker.start(StartAttempt(row, is_inherited=True))
    site.invoker.suspend(SuspendAttempt(row.id, row.attempt, wanted=False))
    assert (await opened(site), site.host.submitted) == ([[row.id]], [])


async def test_an_attempt_that_is_paused_while_its_app_connects_does_not_start(site):
    site.open = lambda address, user: None
    (paused,) = site.start_many(1)
    site.invoker.suspend(SuspendAttempt(paused, 1))
    site.processes[0].node.open(site.invoker.attempt(paused))
    assert (await opened(site), [type(each) for each in site.host.submitted]) == ([[]], [WithdrawAttempt])


@pytest.mark.parametrize("has_run", [False, True])
async def test_over_http_a_paused_attempt_is_sent_only_if_it_may_have_steps(http_bench, has_run):
    bench = http_bench
    bench.use(HttpEndpoint(native=True, bidirectional=False))
    bench.server.scripts["bad"] = http.refuses(500)
    row = replace(bench.row("bad"), pause_requested=True, commands=1 + has_run)
    bench.invoker.start(StartAttempt(row, is_inherited=True))
    (command,) = await bench.commands(row.id)
    assert (bool(bench.server.requests), isinstance(command, WithdrawAttempt)) == (has_run, not has_run)
