"""Which queued attempt gets a free slot, and which attempts count as a backlog."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from holdfast_partition_processor.invoker.attempt.attempt import Phase
from holdfast_partition_processor.invoker.attempt.options import InvokerOptions
from holdfast_partition_processor.invoker.queue.fair_queue import Backlog
from holdfast_partition_processor.model.command import HandlerType, InvokedBy
from holdfast_partition_processor.model.limits.flow import Flow
from tests.partition_processor.invoker.conftest import INPUT, Bench


def holds_slot(bench: Bench, invocation_id: bytes) -> bool:
    return bench.invoker.attempt(invocation_id).phase is not Phase.QUEUED


def start_other(bench: Bench) -> bytes:
    return bench.start(bench.row("value", "counter", "k", HandlerType.SHARED), INPUT)


async def test_started_work_goes_first_and_is_no_backlog(bench: Bench) -> None:
    bench.make_invoker(InvokerOptions(concurrent_attempts_max=1))
    running = bench.start(bench.row(), INPUT)
    rows = {
        "new": bench.row(),
        "callee": replace(bench.row(), by=InvokedBy.SERVICE),
        "urgent": replace(bench.row(), flow=Flow(priority=1)),
        "retry": replace(bench.row(attempt=2), flow=Flow(priority=5)),
    }
    waiting = {bench.start(row, INPUT): name for name, row in rows.items()}
    assert bench.invoker.backlogs() == {"greeter": 2}
    order = []
    while waiting:
        bench.invoker.abort(running)
        (running,) = [each for each in waiting if holds_slot(bench, each)]
        order.append(waiting.pop(running))
    assert order == ["retry", "urgent", "callee", "new"]
    assert bench.invoker.backlogs() == {"greeter": 0}


async def test_a_killed_invocation_leaves_the_backlog_at_once(bench: Bench) -> None:
    bench.make_invoker(InvokerOptions(concurrent_attempts_max=1))
    ids = [bench.start(bench.row(), INPUT) for _ in range(4)]
    bench.invoker.abort(ids[2])
    assert bench.invoker.backlogs() == {"greeter": 2}


async def test_a_service_has_a_guaranteed_share_and_gets_free_slots_until_it_holds_half(bench: Bench) -> None:
    bench.make_invoker(InvokerOptions(concurrent_attempts_max=100))
    flood = [bench.start(bench.row(), INPUT) for _ in range(300)]
    others = [start_other(bench) for _ in range(100)]
    assert [each for each in others if holds_slot(bench, each)] == others[:1]
    for each in flood[:100]:
        bench.invoker.abort(each)
    assert sum(holds_slot(bench, each) for each in others) == 50
    assert bench.invoker.in_flight == 100


@pytest.mark.parametrize(
    ("priority", "key", "ahead"), [(1, "", 0), (3, "big", 103), (3, "small", 6), (3, "new", 4), (5, "", 103)]
)
def test_the_backlog_ahead_follows_priorities_and_fairness_keys(priority: int, key: str, ahead: int) -> None:
    backlog = Backlog()
    for position in [(2, "")] * 2 + [(3, "big")] * 100 + [(3, "small")]:
        backlog.add(*position)
    assert backlog.ahead_of(priority, key) == ahead
