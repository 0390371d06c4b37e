"""A worker reports how long its calls occupy it, without their waits for the node."""

import pytest

from holdfast import Context, Service
from holdfast._serving.sessions import call_timer, session
from holdfast_partition_processor.invoker.attempt.leader_term import LeaderTerm
from tests.cluster.workers.in_memory import Worker
from tests.waiting import until


@pytest.mark.parametrize(("calls", "seconds", "expected"), [(1, 0.25, 250_000), (4, 0.25, 62_500), (4, 2, 2_000_000)])
async def test_the_calls_of_a_message_share_its_time_unless_they_are_heavy(lead, monkeypatch, calls, seconds, expected):
    worker, service, ran, reports = Worker("a"), Service("greeter"), [], []
    monkeypatch.setattr(session, "monotonic", lambda: 100.0 + seconds * bool(ran))

    @service.handler
    async def greet(ctx: Context) -> None:
        ran.append(ctx.id)

    worker.handlers["greeter", "greet"] = service.handlers["greet"]
    leader = lead(LeaderTerm(), worker)
    worker.sessions[0].report_call_times()
    leader.sessions.workers_of("v1").accepting[0].on_call_times = reports.extend
    for _ in range(calls):
        leader.start(leader.row())
    await until(lambda: reports)
    assert (reports[0].service, reports[0].handler, reports[0].microseconds) == ("greeter", "greet", expected)


def test_short_calls_do_not_hide_a_heavy_one():
    timer = call_timer.CallTimer()
    for seconds in (0.001, 0.001, 2, 0.001):
        timer.record(("jobs", "job"), seconds)
    assert [each.microseconds for each in timer.take_report()] == [2_000_000]
