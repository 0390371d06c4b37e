"""The judgement of a disk from its own sync times and those that other nodes report."""

from __future__ import annotations

import pytest

from holdfast_log.health.judge import CHECK_SECONDS, DiskJudge, Sample
from holdfast_log.health.report import DiskPart, DiskPhase, DiskReport

HEALTHY, SUSPECT, SLOW, HUNG, RECOVERING = DiskPhase
FAST = DiskReport(sync_ms=1)


def syncing(judge: DiskJudge, seconds: float, ms: float, *others: DiskReport) -> set[DiskPhase]:
    """Let the log sync for this long, and return the phases that the judge goes through."""
    phases = set()
    for _ in range(round(seconds / CHECK_SECONDS)):
        judge.check(Sample(syncs=1, sync_seconds=ms / 1000, operations={}), others)
        phases.add(judge.phase)
    return phases


def waiting(judge: DiskJudge, seconds: float, part: DiskPart, *others: DiskReport, patience: float = 0.0) -> None:
    for _ in range(round(seconds / CHECK_SECONDS)):
        judge.check(Sample(syncs=0, sync_seconds=0.0, operations={part: 7}, patience_seconds=patience), others)


def seconds_until_healthy(judge: DiskJudge) -> int:
    return next(seconds for seconds in range(1, 1000) if HEALTHY in syncing(judge, 1, 1, FAST, FAST))


@pytest.fixture
def judge() -> DiskJudge:
    judge = DiskJudge()
    assert judge.phase is SUSPECT, "a disk is not healthy before it is measured"
    assert syncing(judge, 2, 1, FAST, FAST) == {HEALTHY}
    return judge


def test_a_disk_that_stays_clearly_worse_yields_to_the_better_ones(judge: DiskJudge) -> None:
    assert SLOW not in syncing(judge, 4, 80, FAST, FAST)
    assert not judge.should_yield_to(FAST)
    syncing(judge, 2, 80, FAST, FAST)
    assert judge.phase is SLOW
    assert judge.should_yield_to(FAST)
    assert not judge.should_yield_to(DiskReport(sync_ms=60))
    assert not judge.should_yield_to(DiskReport(HUNG, sync_ms=1))
    assert not judge.should_yield_to(DiskReport()), "nothing is known of that peer's speed"


@pytest.mark.parametrize(
    ("ms", "others"),
    [
        (80, (DiskReport(sync_ms=80), DiskReport(sync_ms=80))),
        (80, (DiskReport(sync_ms=30), DiskReport(sync_ms=30))),
        (10, (FAST, FAST)),
        (80, (FAST, DiskReport(sync_ms=80))),
        (80, (FAST, DiskReport(sync_ms=1, waits_ms=(500, 0, 0, 0)))),
        (80, (FAST, DiskReport(HUNG, sync_ms=1))),
        (80, (DiskReport(), DiskReport())),
        (80, ()),
    ],
    ids=["equal", "similar", "fast enough", "one is better", "one is waiting", "one hangs", "unreported", "alone"],
)
def test_a_disk_that_is_not_clearly_worse_than_most_is_healthy(
    judge: DiskJudge, ms: int, others: tuple[DiskReport, ...]
) -> None:
    assert syncing(judge, 60, ms, *others) == {HEALTHY}


def test_occasional_slow_syncs_are_tolerated(judge: DiskJudge) -> None:
    for _ in range(20):
        assert SLOW not in syncing(judge, 0.25, 1500, FAST, FAST) | syncing(judge, 5, 1, FAST, FAST)


def test_a_disk_that_is_slow_most_of_the_time_is_slow(judge: DiskJudge) -> None:
    for _ in range(5):
        syncing(judge, 3, 80, FAST, FAST)
        syncing(judge, 3, 1, FAST, FAST)
    assert judge.phase is SLOW


@pytest.mark.parametrize(
    ("part", "stalled", "hung"),
    [(DiskPart.LOG, 2, 5), (DiskPart.SEGMENT, 5, 20), (DiskPart.TABLES, 5, 20), (DiskPart.COORDINATION, 3, 5)],
)
def test_an_operation_that_does_not_end_stalls_and_then_hangs(
    judge: DiskJudge, part: DiskPart, stalled: int, hung: int
) -> None:
    waiting(judge, stalled, part, FAST, DiskReport())
    assert not judge.is_bad
    waiting(judge, CHECK_SECONDS, part, FAST, DiskReport())
    assert judge.should_yield_to(FAST)
    assert judge.should_yield_to(DiskReport()), "a node that has not reported yet can take over from a stalled one"
    assert judge.hung_parts() == []
    waiting(judge, hung - stalled, part, FAST, DiskReport())
    assert (judge.phase, judge.hung_parts()) == (HUNG, [part])
    assert syncing(judge, 1, 1, FAST, FAST) == {RECOVERING}


def test_a_stall_that_the_others_share_is_no_reason_to_yield(judge: DiskJudge) -> None:
    stalled = DiskReport(SUSPECT, 1, (2000, 0, 0, 0))
    waiting(judge, 5.5, DiskPart.LOG, stalled, stalled)
    assert judge.phase is HUNG
    assert not judge.should_yield_to(stalled)


def test_a_large_value_gets_more_time(judge: DiskJudge) -> None:
    waiting(judge, 4, DiskPart.LOG, FAST, FAST, patience=2.0)
    assert not judge.is_bad


def test_a_disk_that_flaps_waits_longer_each_time_until_it_has_long_been_well(judge: DiskJudge) -> None:
    def fail_and_recover() -> int:
        waiting(judge, 6, DiskPart.LOG, FAST, FAST)
        return seconds_until_healthy(judge)

    assert [fail_and_recover() for _ in range(7)] == [10, 20, 40, 80, 160, 320, 320]
    syncing(judge, 600, 1, FAST, FAST)
    assert fail_and_recover() == 10


def test_a_disk_is_sluggish_by_itself_after_half_a_minute(judge: DiskJudge) -> None:
    syncing(judge, 25, 80)
    assert not judge.is_sluggish
    syncing(judge, 10, 80)
    assert judge.is_sluggish
    syncing(judge, 10, 1)
    assert not judge.is_sluggish
