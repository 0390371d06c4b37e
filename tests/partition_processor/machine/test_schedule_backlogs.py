"""Regular runs of a schedule during backfills, catch-ups and fail-overs, with the real calendar and state machine."""

from __future__ import annotations

from random import Random

import pytest

from holdfast_partition_processor.catalog.catalog import Catalog
from holdfast_partition_processor.leader.timing.schedule_planner import SchedulePlanner
from holdfast_partition_processor.machine.journal.notification import completion
from holdfast_partition_processor.machine.state_machine import StateMachine
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.action import ScheduleChanged
from holdfast_partition_processor.model.features.periods import includes
from holdfast_partition_processor.model.features.schedule import GAPS_MAX, RUN_ENDED, covered_times
from holdfast_partition_processor.model.ids import schedule_id
from holdfast_partition_processor.model.log_encoding import decode_batch, encode_batch
from holdfast_partition_processor.tables.memory_store import MemoryStorage

PERIOD = 10_000
START = 1_000_000 * PERIOD
ID = schedule_id("s")
SERVICE = c.Target("jobs", "work", None, c.HandlerType.SERVICE)
WORKFLOW = c.Target("jobs", "run", "{due}", c.HandlerType.WORKFLOW_RUN)
SEQUENTIAL = [c.Overlap.SKIP, c.Overlap.QUEUE, c.Overlap.CANCEL]


class Partition:
    """One schedule, due each PERIOD, whose runs take ``duration_ms``. Times in the interface count periods."""

    def __init__(self, duration_ms: int, target: c.Target = SERVICE, format: int = c.FORMAT_VERSION, **spec) -> None:
        self.storage = MemoryStorage()
        self.now_ms = START
        self.ran: list[int] = []
        self.cancelled = False
        self.changes: list[ScheduleChanged] = []
        self.failure: c.Failure | None = None
        self._machine = StateMachine(self.storage, 0, 1)
        self._calendar = SchedulePlanner(self.storage, lambda: self.now_ms, lambda: Catalog.of(()))
        self._duration_ms, self._format = duration_ms, format
        self._index = self._ends_ms = 0
        self.apply(c.PutSchedule(ID, c.ScheduleSpec("s", target, b"", every_ms=PERIOD, **spec)))

    @property
    def row(self):
        return self.storage.get(t.SCHEDULES, b"", ID)

    def apply(self, command: c.Command) -> None:
        self._index += 1
        actions = self._machine.apply(self._index, decode_batch(encode_batch(self.now_ms, [command], self._format)))
        self.changes += [action for action in actions if isinstance(action, ScheduleChanged)]
        self.cancelled |= self.row.takes_over
        if self.row.started > len(self.ran):
            self.ran.append((self.row.last_due_ms - START) // PERIOD)
            self._ends_ms = self.now_ms + self._duration_ms

    def backfill(self, periods) -> None:
        self.apply(c.RunSchedule(ID, tuple(START + number * PERIOD for number in periods)))

    def uncovered(self, periods) -> list[int]:
        return [each for each in periods if not includes(covered_times(self.row), START + each * PERIOD)]

    def run_until(self, periods: float) -> None:
        until_ms = START + int(periods * PERIOD)
        never = until_ms + 1
        while (at_ms := min(self.row.wake_ms or never, self._ends_ms if self.row.running else never)) <= until_ms:
            self.now_ms = max(self.now_ms, at_ms)
            if 0 < self.row.wake_ms <= self.now_ms:  # After an outage, timers fire before a run can end.
                self.apply(self._calendar.plan(self.row.wake_ms, ID))
            else:
                sink = c.ResponseSink(ID, self.row.running, RUN_ENDED, self.row.incarnation)
                self.apply(c.InvocationResponse(sink, completion(sink.completion_id, None, self.failure)))
        self.now_ms = until_ms

    def stop(self, since: float, until: float) -> None:
        self.run_until(since)
        self.now_ms = START + int(until * PERIOD)


@pytest.mark.parametrize("overlap", SEQUENTIAL)
@pytest.mark.parametrize(("runs", "duration_ms", "periods"), [(20, 3_000, 12), (20, 8_500, 130), (1_000, 6_000, 1_510)])
@pytest.mark.slow
def test_regular_runs_wait_for_a_backfill(overlap, runs: int, duration_ms: int, periods: int) -> None:
    partition = Partition(duration_ms, overlap=overlap)
    partition.run_until(0.9)
    partition.backfill(range(-runs, 0))
    partition.run_until(periods + 0.99)
    assert partition.ran == [*range(-runs, 0), *range(1, periods + 1)]
    assert (partition.row.skipped, partition.cancelled) == (0, False)


def test_regular_runs_also_wait_for_backfill_runs_that_outlast_the_interval() -> None:
    partition = Partition(25_000)
    partition.backfill([-2, -1])
    partition.run_until(6)
    assert (partition.ran, partition.row.skipped) == ([-2, -1, 1], 0)


@pytest.mark.parametrize("overlap", SEQUENTIAL)
@pytest.mark.parametrize("missed", [20, 2_300])
@pytest.mark.slow
def test_a_catch_up_of_any_length_loses_no_run(overlap, missed: int) -> None:
    partition = Partition(1_000, overlap=overlap, missed=c.Missed.ALL)
    partition.stop(0.5, missed + 0.95)
    partition.run_until(missed + 300.5)
    assert partition.ran == list(range(1, missed + 301))


@pytest.mark.parametrize("missed", c.Missed)
@pytest.mark.parametrize(("since", "until"), [(1.5, 4.9), (1.5, 2.9), (1.1, 2.5), (1.1, 4.5)])
def test_a_fail_over_drops_no_run(missed, since: float, until: float) -> None:
    partition = Partition(3_000, missed=missed)
    partition.stop(since, until)
    partition.run_until(9.5)
    assert (partition.ran, partition.row.gap) == (list(range(1, 10)), None)


@pytest.mark.parametrize("duration_ms", [11_000, 15_000, 19_000, 21_000, 35_000])
@pytest.mark.slow
def test_a_slow_handler_has_the_same_runs_after_a_backfill_or_a_fail_over(duration_ms: int) -> None:
    punctual, backfilled, stopped = (Partition(duration_ms) for _ in range(3))
    backfilled.backfill(range(-3, 0))
    stopped.stop(0.5, 5.5)
    for partition in (punctual, backfilled, stopped):
        partition.run_until(200.5)
    assert backfilled.ran[3:] == stopped.ran == punctual.ran
    assert len(backfilled.row.waiting) + len(stopped.row.waiting) == 0


@pytest.mark.parametrize("overlap", [c.Overlap.SKIP, c.Overlap.CANCEL])
def test_a_run_that_never_ends_lets_no_regular_runs_pile_up(overlap) -> None:
    partition = Partition(10**9, overlap=overlap)
    partition.stop(0.5, 1.5)
    partition.run_until(50)
    assert (partition.ran, partition.row.waiting, partition.row.skipped) == ([1], (START + 50 * PERIOD,), 48)
    assert partition.cancelled == (overlap is c.Overlap.CANCEL)


def test_a_fail_over_does_not_make_a_stuck_run_collect_a_queue() -> None:
    partition = Partition(10**9)
    partition.stop(100.5, 101.5)
    partition.run_until(300)
    assert len(partition.row.waiting) <= 2


def test_entries_of_format_2_skip_as_earlier_releases_do() -> None:
    partition = Partition(3_000, format=2)
    partition.backfill(range(-10, 0))
    partition.run_until(2.5)
    row = partition.row
    assert row.skipped == 2
    assert not any(getattr(row, name) for name in row.__struct_fields__[row.__struct_fields__.index("problem") :])


def test_a_backfill_that_finds_the_workflows_own_run_is_not_a_failure() -> None:
    partition = Partition(3_000, WORKFLOW, overlap=c.Overlap.PARALLEL)
    partition.run_until(1.5)
    partition.backfill([1])
    assert (partition.row.failed, len(list(partition.storage.scan(t.INVOCATIONS, b"")))) == (0, 1)


def test_a_run_whose_workflow_key_is_taken_names_the_other_schedule() -> None:
    partition = Partition(3_000, WORKFLOW)
    partition.apply(c.PutSchedule(schedule_id("other"), c.ScheduleSpec("other", WORKFLOW, b"", every_ms=PERIOD)))
    partition.apply(c.RunSchedule(schedule_id("other"), (START + PERIOD,)))
    partition.run_until(1.5)
    assert "schedule 'other' already used the workflow key" in partition.row.last_failure


@pytest.mark.parametrize("overlap", SEQUENTIAL)
@pytest.mark.parametrize("missed", list(c.Missed))
@pytest.mark.slow
def test_exactly_the_due_times_with_a_started_or_queued_run_are_covered(overlap: c.Overlap, missed: c.Missed) -> None:
    for seed in range(10):
        rng, now = Random(seed), 0.5
        partition = Partition(1_000, overlap=overlap, missed=missed)
        for _ in range(25):
            partition._duration_ms = rng.choice([1_000, 1_000, 15_000, 45_000])
            partition.run_until(now := now + rng.randrange(1, 6))
            if rng.random() < 0.2:
                partition.stop(now, now := now + rng.choice([1, 2, 9]))
            if rng.random() < 0.3:
                partition.apply(c.PauseSchedule(ID, rng.random() < 0.3))
            first = rng.randrange(-5, int(now))
            if rng.random() < 0.3 and (due := partition.uncovered(range(first, min(first + 4, int(now) + 1)))):
                partition.backfill(due)
            with_run = {*partition.ran, *((each - START) // PERIOD for each in partition.row.waiting)}
            times = range(-5, int(now) + 2)
            assert partition.uncovered(times) == [each for each in times if each not in with_run], seed


def test_a_long_gap_outlasts_many_short_ones() -> None:
    partition = Partition(100 * PERIOD + 5_000)
    partition.run_until(1.5)
    partition._duration_ms = 15_000
    partition.run_until(102.5 + 4 * GAPS_MAX)
    assert len(partition.row.covered) == GAPS_MAX + 1
    assert partition.uncovered(range(1, 110)) == list(range(2, 102))
    assert partition.uncovered(partition.ran) == []


def test_the_runs_of_an_earlier_format_stay_covered() -> None:
    partition = Partition(1_000, format=3)
    partition.stop(2.5, 10.5)
    partition.run_until(11.5)
    partition._duration_ms = 10**9
    partition.run_until(12.5)
    assert partition.uncovered(range(13)) == [0, 3, 4]
    partition._format = c.FORMAT_VERSION
    partition.run_until(14.5)
    assert partition.uncovered(range(15)) == [0, 3, 4, 13, 14]


def test_a_skip_during_the_backfill_of_an_old_time_leaves_later_runs_covered() -> None:
    partition = Partition(1_000, overlap=c.Overlap.CANCEL)
    partition.run_until(2.11)
    partition._duration_ms = 10**9
    partition.backfill([-1])
    partition.run_until(4.5)
    assert partition.uncovered(range(1, 5)) == [3]


def test_a_due_time_that_was_backfilled_before_its_timer_fired_stays_covered() -> None:
    partition = Partition(10**9, overlap=c.Overlap.CANCEL)
    partition.stop(0.5, 1)
    partition.backfill([1])
    partition.run_until(2.5)
    assert (partition.row.skipped, partition.uncovered([1])) == (1, [])


@pytest.mark.parametrize(
    ("duration_ms", "code", "format", "failed"),
    [(11_000, 409, 6, 0), (11_000, 500, 6, 1), (9_000, 409, 6, 1), (11_000, 409, 5, 1)],
)
def test_a_run_that_its_successor_has_cancelled_has_not_failed(duration_ms, code, format, failed) -> None:
    partition = Partition(duration_ms, format=format, overlap=c.Overlap.CANCEL)
    partition.failure = c.Failure(code, "stopped")
    partition.run_until(2.5)
    assert (partition.row.failed, bool(partition.row.last_failure)) == (failed, bool(failed))
