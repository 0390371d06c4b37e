"""What was recorded while a clock was ahead holds back no alarm and no all-clear, and repeats none."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import pytest

from holdfast_cluster.admin.troubles.collection import TroubleList
from holdfast_cluster.core.metrics.history import History
from holdfast_cluster.core.troubles import node_troubles
from holdfast_cluster.core.troubles.activity import Activity, ActivityMeter, Queued
from holdfast_cluster.core.troubles.announcer import FILE_NAME
from holdfast_cluster.core.troubles.kinds import has_settled
from holdfast_cluster.core.troubles.outcomes import HandlerOutcomes, Outcomes, Slot
from holdfast_cluster.core.troubles.webhook import NotDelivered
from holdfast_partition_processor.model.command import HandlerType, Target
from holdfast_partition_processor.model.telemetry.counts import AttemptCounts
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.system.wall_clock import wall_clock_ms
from tests.cluster.troubles.test_activity import CATALOG, NOW_MS, PLACE, Nodes, judged
from tests.cluster.troubles.test_announcements import Channel, paused
from tests.waiting import until

DAY_MS = 86_400_000
BEGUN, RESOLVED = ["WARNING paused"], ["RESOLVED paused"]


@pytest.mark.parametrize("ahead_ms", [50_000, DAY_MS])
async def test_a_trouble_that_was_announced_in_the_future_ends_once_and_can_recur(tmp_path: Path, ahead_ms) -> None:
    channel = Channel(tmp_path)
    assert await channel.show(paused(), seconds=10) == BEGUN
    channel.now_ms -= ahead_ms
    assert await channel.show(seconds=120) == RESOLVED
    assert await channel.show(paused(), seconds=120) == BEGUN


async def test_a_trouble_that_was_resolved_in_the_future_is_announced_once(tmp_path: Path) -> None:
    channel = Channel(tmp_path)
    assert await channel.show(paused()) + await channel.show() == BEGUN + RESOLVED
    channel.now_ms -= DAY_MS
    assert await channel.show(paused(), seconds=120) == BEGUN


async def test_a_stored_record_from_the_future_is_still_resolved(tmp_path: Path) -> None:
    before, after = Channel(tmp_path), Channel(tmp_path)
    before.now_ms += DAY_MS
    await before.show(paused())
    await until((tmp_path / FILE_NAME).exists)
    await after.announcer.load(after.now_ms)
    assert await after.show(paused()) == []
    assert await after.show(seconds=120) == RESOLVED


async def test_a_record_from_the_future_does_not_delay_the_all_clear(tmp_path: Path) -> None:
    channel = Channel(tmp_path)
    await channel.show(paused())
    channel.now_ms -= DAY_MS
    assert await channel.show(paused()) == []
    assert all(each.at_ms <= channel.now_ms for each in channel.announcer.records())


async def test_another_node_that_keeps_a_record_from_the_future_undoes_nothing(tmp_path: Path) -> None:
    channel, other = Channel(tmp_path), Channel(tmp_path / "other")
    other.now_ms += DAY_MS
    await other.show(paused())
    lines = []
    for troubles in ([paused()], [], [], []):
        channel.announcer.merge(other.announcer.records(), channel.now_ms)
        lines += await channel.show(*troubles)
    assert lines == BEGUN + RESOLVED


async def test_waits_that_began_in_the_future_begin_anew(tmp_path: Path) -> None:
    channel = Channel(tmp_path)
    channel.refusal = NotDelivered("status 500")
    await channel.show(paused())
    channel.refusal, channel.now_ms = None, channel.now_ms - DAY_MS
    assert await channel.show(paused()) == BEGUN
    assert await channel.show(seconds=5) == []
    channel.now_ms -= DAY_MS
    assert await channel.show() == RESOLVED


@pytest.mark.parametrize(
    ("then", "now", "expected"), [("succeeded", "failed", [(20, 20)]), ("failed", "succeeded", [])]
)
def test_results_from_the_future_do_not_outweigh_the_present_ones(then: str, now: str, expected: list) -> None:
    nodes = Nodes()
    for _ in range(100):
        nodes.end(0, then)
    nodes.after(86_400)
    for _ in range(20):
        nodes.end(0, now)
    assert nodes.after(-86_400) == expected


@pytest.mark.parametrize("ahead_ms", [DAY_MS, -DAY_MS])
def test_the_report_of_a_node_whose_clock_differs_counts_as_it_would_there(ahead_ms: int) -> None:
    def kinds(ended_ago_ms: int) -> list[int]:
        read_ms = NOW_MS + ahead_ms
        report = Activity(
            outcomes=[HandlerOutcomes(*PLACE, [Slot(read_ms, 20, 20)])],
            queues=[Queued(*PLACE, 1, read_ms - 60_000, "no slot")],
            ended_ms={PLACE: read_ms - ended_ago_ms},
            read_ms=read_ms,
        )
        return [each.kind for each in judged(report)]

    assert kinds(ended_ago_ms=60_000) == [pb.Trouble.MOSTLY_FAILING, pb.Trouble.QUEUE_STUCK]
    assert kinds(ended_ago_ms=1_000) == [pb.Trouble.MOSTLY_FAILING]


def test_a_queue_that_last_moved_in_the_future_is_seen_to_stand_still() -> None:
    future_ms, counts = NOW_MS + DAY_MS, AttemptCounts()
    lane = SimpleNamespace(service=PLACE[0], handler=PLACE[1], length=1, oldest_ms=future_ms, reason="")
    invoker = SimpleNamespace(queue_readings=lambda: [lane], running_handlers=list, unreachable_queues=list)
    meter = ActivityMeter(
        history=History(),
        outcomes=Outcomes(),
        attempts=counts,
        processors={0: SimpleNamespace(is_leading=True, paused_since_ms=None)},
        invokers={0: invoker},
        stalled={},
        pools={},
    )

    def is_stuck(after_ms: int) -> bool:
        return bool(judged(meter.read(NOW_MS + after_ms), now_ms=NOW_MS + after_ms))

    attempts = counts.of(Target(*PLACE, None, HandlerType.SERVICE))
    attempts.succeeded, attempts.heartbeat_ms = 1, future_ms
    assert meter.read(future_ms).read_ms == future_ms
    assert (is_stuck(0), is_stuck(30_000)) == (False, True)
    attempts.heartbeat_ms += 35_000
    assert (is_stuck(35_000), is_stuck(65_000)) == (False, True)


def test_a_trouble_of_a_node_that_was_found_in_the_future_ages_from_now(monkeypatch: pytest.MonkeyPatch) -> None:
    troubles = node_troubles.NodeTroubles("node-1")
    troubles.add(lambda: [pb.Trouble(kind=pb.Trouble.DISK_SLOW)])
    for now_ms in (NOW_MS + DAY_MS, NOW_MS, NOW_MS + 5_000):
        monkeypatch.setattr(node_troubles, "wall_clock_ms", lambda now_ms=now_ms: now_ms)
        [found] = troubles.find()
    assert found.since_ms == NOW_MS


def test_a_start_in_the_future_is_replaced_by_the_time_at_which_the_trouble_was_first_listed() -> None:
    def down(since_ms: int) -> pb.Trouble:
        return pb.Trouble(kind=pb.Trouble.NODE_DOWN, subject="node-2", since_ms=since_ms)

    now_ms = wall_clock_ms()
    assert has_settled(down(now_ms + DAY_MS), now_ms), "a node's log has no earlier list"
    for earlier, is_settled in (([], False), ([down(now_ms + DAY_MS)], False), ([down(now_ms - 60_000)], True)):
        collector = SimpleNamespace(_node=SimpleNamespace(catalog=CATALOG), latest=earlier)
        [trouble] = TroubleList._listing(collector, [down(now_ms + DAY_MS)], []).troubles
        assert trouble.since_ms <= wall_clock_ms()
        assert has_settled(trouble, now_ms) is is_settled
