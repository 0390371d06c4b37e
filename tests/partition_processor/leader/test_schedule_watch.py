"""Which schedules a leader reports, for how long, and how it counts their runs."""

from __future__ import annotations

from msgspec.structs import replace

from holdfast_partition_processor.leader.tracking.schedule_watch import (
    REPORTED_MS,
    Condition,
    ScheduleWatch,
    count_runs,
)
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model.action import ScheduleChanged
from holdfast_partition_processor.model.features.schedule import format_due_time
from holdfast_partition_processor.model.telemetry.counts import PartitionCounts
from holdfast_proto.names.identifiers import encode_invocation_id
from tests.partition_processor.machine.test_schedule_backlogs import ID, PERIOD, START, Partition


class Watched(Partition):
    def __init__(self, *args, **spec) -> None:
        super().__init__(*args, **spec)
        self.watch, self.counts = ScheduleWatch(self.storage), PartitionCounts()

    def conditions(self) -> set[Condition]:
        """Return what the watch reports, after checking that a new leader would report the same."""
        for change in self.changes:
            self.watch.changed(change)
            count_runs(self.counts, change)
        self.changes.clear()
        successor = ScheduleWatch(self.storage)
        successor.start()
        found = list(self.watch.summary(self.now_ms))
        assert set(found) == set(successor.summary(self.now_ms))
        return {condition for condition, *_ in found}

    def counted(self, outcome: str) -> int:
        return self.counts.schedule_runs["jobs", "work", outcome]


def test_a_failure_is_reported_until_a_run_succeeds() -> None:
    partition = Watched(1_000)
    partition.failure = c.Failure(500, "no paper")
    partition.run_until(2.5)
    assert partition.conditions() == {Condition.FAILED}
    partition.failure = None
    partition.run_until(3.5)
    assert partition.conditions() == set()
    assert (partition.counted("started"), partition.counted("failed")) == (3, 2)


def test_skipped_runs_are_reported_until_the_schedule_is_paused_or_deleted() -> None:
    partition = Watched(10**9)
    partition.run_until(3.5)
    assert (partition.conditions(), partition.counted("skipped")) == ({Condition.SKIPPED}, 2)
    [(*_, report)] = partition.watch.summary(partition.now_ms)
    assert encode_invocation_id(partition.row.running_id) in report.reason
    assert " to ".join(format_due_time(START + each * PERIOD) for each in (2, 3)) in report.reason
    partition.apply(c.PauseSchedule(ID, True))
    assert partition.conditions() == set()
    partition.apply(c.PauseSchedule(ID, False))
    partition.run_until(4.5)
    assert partition.conditions() == {Condition.SKIPPED}
    partition.watch.changed(ScheduleChanged(partition.row, None))
    assert list(partition.watch.summary(partition.now_ms)) == []


def test_missed_runs_are_reported_for_an_hour_and_do_not_return() -> None:
    partition = Watched(1_000)
    partition.stop(0.5, 20.5)
    partition.run_until(30)
    assert (partition.conditions(), partition.counted("missed")) == ({Condition.MISSED}, 14)
    for periods in (30, 31):
        partition.run_until(periods + REPORTED_MS / PERIOD)
        assert partition.conditions() == set()
    assert partition.counted("missed") + partition.counted("started") == 31 + REPORTED_MS / PERIOD


def test_missed_runs_of_a_cron_line_are_counted() -> None:
    counts, row = PartitionCounts(), Partition(1_000).row
    row = replace(row, spec=replace(row.spec, every_ms=0, cron="0 * * * *"))
    count_runs(counts, ScheduleChanged(row, replace(row, gap=(3_600_000, 5 * 3_600_000))))
    assert counts.schedule_runs["jobs", "work", "missed"] == 5
