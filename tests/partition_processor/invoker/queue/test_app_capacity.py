"""Attempts that an app hands back, and the invitations with which it gets them, over sessions in memory."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from holdfast_cluster.admin.deployments.queues import NO_PROCESS, local_queues
from holdfast_partition_processor.catalog.catalog import Catalog
from holdfast_partition_processor.invoker.attempt.attempt import Phase
from holdfast_partition_processor.invoker.attempt.options import InvokerOptions
from holdfast_partition_processor.model.action import StartAttempt, SuspendAttempt
from holdfast_partition_processor.model.command import Effects, HttpEndpoint, Pause, WithdrawAttempt
from holdfast_partition_processor.model.limits.flow import Flow
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import MessageType as M
from holdfast_proto.sessions.session import STREAM_ID_MAX
from tests.partition_processor.endpoints import http_bench as http
from tests.partition_processor.invoker.conftest import INPUT, SETTINGS, deployment
from tests.partition_processor.invoker.fake_endpoint import frame, propose, run
from tests.partition_processor.invoker.played_app import ADDRESS, Process
from tests.partition_processor.invoker.played_app import site as site
from tests.waiting import until

http_bench = http.bench


async def test_attempts_return_to_their_places_without_a_command(site):
    (app,), ids = site.processes, site.start_many(3)
    await app.hand_back()
    ids += site.start_many(2)
    app.exchange()
    assert (len(app.waiting), app.opened, site.host.submitted, site.invoker.in_flight) == (1, [], [], 0)
    assert app.invite(4) == ids[:4]
    assert app.invite(4) == ids[4:]
    assert [(each.count, list(each.handlers)) for each in app.answers] == [(4, ["greet"]), (1, [])]
    assert not site.capacity.gates
    site.start_many(1)
    app.exchange()
    assert len(app.opened) == 6, "once the queue is empty, attempts need no invitation"


async def test_an_invitation_with_priorities_gets_strictly_those(site):
    (app,), low = site.processes, site.start_many(3, Flow((), priority=5))
    await app.hand_back()
    normal, high = site.start_many(2), site.start_many(12, Flow((), priority=1))
    await until(lambda: (app.exchange(), app.waiting[-1].counts)[1] == [0, 12, 0, 2, 0, 3])
    assert app.invite(1, priorities=[5]) == low[:1]
    assert app.invite(20, priorities=[0, 1, 2, 3]) == high + normal
    assert app.waiting[-1].counts == [0, 0, 0, 0, 0, 2]
    assert (app.invite(1, priorities=[1, 99]), app.answers[-1].handlers) == ([], ["greet"])
    assert app.invite(5) == low[1:], "an older process names no priorities"


async def test_a_queue_without_priorities_is_announced_once(site):
    (app,), _ = site.processes, site.start_many(3)
    await app.hand_back()
    for _ in range(5):
        site.start_many(2)
        app.invite(1)
    assert len(app.waiting) == 1


async def test_an_attempt_is_sent_again_only_with_all_that_it_has_stored(site):
    (app,), (invocation,) = site.processes, site.start_many(1)
    await app.hand_back(run(1) + propose(1))
    (command,) = site.host.submitted
    assert (type(command), site.invoker.attempt(invocation).phase) == (Effects, Phase.RETURNING)
    site.host.journals[invocation] = INPUT + run(1) + frame(M.RUN_COMPLETION)
    site.host.rows[invocation] = replace(site.host.rows[invocation], journal_length=3, commands=2)
    site.stored(command)
    await asyncio.sleep(0)
    assert app.invite(1) == [invocation]
    assert app.opened[0][0].known_entries == 3


async def test_a_step_whose_policy_is_used_up_fails_the_attempt_that_is_handed_back(site):
    (app,), (invocation,) = site.processes, site.start_many(1)
    error = pb.ErrorMessage(message="broken").SerializeToString()
    report = ep.StepReport(step=1, failures=SETTINGS.retry_max_attempts, error=error, others_run=True)
    await app.hand_back(run(1) + run(2) + frame(M.STEP_REPORT, report))
    assert site.host.of(invocation)[-1].then == Pause()


async def test_an_attempt_that_is_handed_back_during_a_pause_does_not_start_again(site):
    (app,), (invocation,) = site.processes, site.start_many(1)
    site.invoker.suspend(SuspendAttempt(invocation, 1))
    await app.hand_back()
    assert ([type(each) for each in site.host.submitted], app.invite(1)) == ([WithdrawAttempt], [])


async def test_a_queued_attempt_that_is_paused_does_not_start(site):
    (app,), (paused, other) = site.processes, site.start_many(2)
    await app.hand_back()
    site.invoker.suspend(SuspendAttempt(paused, 1))
    site.invoker.suspend(SuspendAttempt(other, 1, wanted=False))
    assert ([type(each) for each in site.host.submitted], app.invite(2)) == ([WithdrawAttempt], [other])


async def test_a_node_sends_no_more_than_the_concurrency_without_an_invitation(site):
    app = site.processes[0] = Process(concurrency=2)
    ids = site.start_many(5)
    await asyncio.sleep(0)
    app.exchange()
    assert ([start.id for start, _ in app.opened], app.invite(2)) == (ids[:2], ids[2:4])


async def test_an_attempt_whose_steps_may_still_run_passes_the_gate(site):
    (app,), _ = site.processes, site.start_many(2)
    await app.hand_back()
    row, app.has_steps = site.row(), True
    site.invoker.start(StartAttempt(row, is_inherited=True))
    app.exchange()
    assert [start.id for start, _ in app.opened] == [row.id]


async def test_an_invitation_takes_no_more_than_the_free_slots(site):
    site.make_invoker(InvokerOptions(concurrent_attempts_max=2))
    (app,), ids = site.processes, site.start_many(5)
    await app.hand_back()
    assert app.invite(5) == ids[:2]


@pytest.mark.parametrize("change", ["no stream ids", "new deployment"])
async def test_a_gate_opens_for_an_app_that_will_not_invite(site, change):
    ids = site.start_many(3)
    await site.processes[0].hand_back()
    if change == "no stream ids":
        site.processes.insert(0, exhausted := Process())
        exhausted.node.last_id = STREAM_ID_MAX
    else:
        newer = replace(deployment("new.test:9080", deployment_id="dp_2"), created_at_ms=1, revisions=(2, 2, 2))
        site.catalog = Catalog.of([deployment(ADDRESS), newer])
    await until(lambda: site.invoker.in_flight == len(ids))
    assert site.addresses[-1] == (ADDRESS if change == "no stream ids" else "new.test:9080")


async def test_each_service_has_a_slot_however_few_there_are(site):
    site.make_invoker(InvokerOptions(concurrent_attempts_max=3))
    site.start_many(5)
    other = site.start(site.row("run", "flow", "k"), INPUT)
    assert site.invoker.attempt(other).phase is Phase.OPEN


async def test_a_throttled_request_keeps_its_place_and_is_no_failure(http_bench):
    bench = http_bench
    bench.use(HttpEndpoint(native=True, bidirectional=False))
    bench.server.scripts["bad"] = http.refuses(429)
    invocation = bench.start(bench.row("bad", retry_count=SETTINGS.retry_max_attempts - 1), INPUT)
    await until(lambda: len(bench.server.requests) >= 2 and bench.invoker.queued)
    assert "throttled" in bench.invoker.app_lacks(bench.invoker.attempt(invocation))
    assert bench.host.submitted == []


@pytest.mark.parametrize("sign", ["it reports no free capacity", "it is silent"])
async def test_a_process_that_may_be_frozen_gets_attempts_only_by_invitation(site, sign):
    (frozen,) = site.processes
    if sign == "it is silent":
        frozen.node.is_stalled = True
    else:
        frozen.put(0, frame(M.CAPACITY, ep.Capacity(total=2, free=0)))
        frozen.exchange()
    ids = site.start_many(3)
    await asyncio.sleep(0)
    frozen.exchange()
    assert (frozen.opened, site.invoker.queued) == ([], 3)
    site.processes.append(healthy := Process())
    await until(lambda: (healthy.exchange(), healthy.waiting)[1])
    assert healthy.invite(3) == ids


async def test_a_report_of_no_free_capacity_holds_only_until_an_attempt_ends(site):
    (app,) = site.processes
    site.start_many(1)
    app.put(0, frame(M.CAPACITY, ep.Capacity(total=1, free=0)))
    app.exchange()
    app.opened.pop()[1].finish(b"", frame(M.ERROR, pb.ErrorMessage(code=500)))
    app.exchange()
    site.start_many(1)
    app.exchange()
    assert len(app.opened) == 1


async def test_a_call_keeps_its_age_and_place_through_attempts_that_reached_no_app(site):
    (app,) = site.processes
    site.start(replace(site.row(), status_ms=5_000), INPUT)
    await app.hand_back()
    ids = [
        site.start(
            replace(site.row(), attempt=3, retry_count=2, unreached=2, last_progress_ms=at, status_ms=retried), INPUT
        )
        for at, retried in ((3_000, 8_000), (2_000, 9_000))
    ]
    assert [lane.oldest_ms for lane in site.invoker.queue_readings()] == [2_000]
    assert app.invite(2) == ids[::-1]


async def test_attempts_that_wait_for_a_first_process_count_as_queued(site):
    site.open = site.withdraw = lambda address, user: None
    site.start_many(2)
    sessions = SimpleNamespace(processes_at=lambda address: 0)
    node = SimpleNamespace(invokers={0: site.invoker}, stalled={}, sessions=sessions)
    assert [(queue.length, queue.reason) for queue in local_queues(node)] == [(2, NO_PROCESS)]
