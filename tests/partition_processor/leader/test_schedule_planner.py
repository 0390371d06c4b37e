"""The planner finds each due time of a schedule once, and applies the policy for missed runs."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from holdfast_partition_processor.catalog.catalog import Catalog, FlowRefused
from holdfast_partition_processor.leader.timing.schedule_planner import (
    REPLAN_MS,
    RUNS_AT_ONCE,
    SchedulePlanner,
    find_due,
)
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.command import HandlerType, Missed, ResolvedCall, ScheduleSpec, Target
from holdfast_partition_processor.model.features.schedule import LATE_MS, Schedule, delay_of
from holdfast_partition_processor.model.ids import schedule_id
from holdfast_partition_processor.tables.memory_store import MemoryStorage
from holdfast_proto.notation.recurrence import Recurrence

HOUR = 3_600_000
CREATED = 1_000 * HOUR


def hourly(done_ms: int = CREATED, **spec: Any) -> Schedule:
    wanted = ScheduleSpec("s", Target("a", "b", None, HandlerType.SERVICE), b"", every_ms=HOUR, **spec)
    return Schedule(schedule_id("s"), wanted, "", CREATED, CREATED, 1, 1, done_ms)


def test_a_due_time_is_found_once() -> None:
    row = hourly()
    found = find_due(row, CREATED + HOUR + 3)
    assert (found.due, found.next_ms, found.gap) == ((CREATED + HOUR,), CREATED + 2 * HOUR, None)
    again = find_due(replace(row, done_ms=found.done_ms), CREATED + HOUR + 4)
    assert (again.due, again.next_ms) == ((), CREATED + 2 * HOUR)


def test_a_clock_that_is_set_back_repeats_nothing_and_one_that_jumps_ahead_doubles_nothing() -> None:
    ahead = find_due(hourly(), CREATED + 5 * HOUR + 1)
    assert ahead.due == (CREATED + 5 * HOUR,)
    row = hourly(ahead.done_ms)
    for now in (CREATED, CREATED + 3 * HOUR, CREATED + 5 * HOUR):
        back = find_due(row, now)
        assert (back.due, back.next_ms, back.done_ms) == ((), CREATED + 6 * HOUR, row.done_ms)


def test_a_run_waits_while_disk_space_is_low_and_is_not_missed_if_that_is_brief() -> None:
    storage, row, now = MemoryStorage(), hourly(missed=Missed.NONE), CREATED + HOUR
    storage.put(t.SCHEDULES, b"", row.id, row)
    fired = SchedulePlanner(storage, lambda: now, Catalog, lambda: True).plan(now, row.id)
    assert fired is not None
    assert (fired.due, fired.done_ms, fired.problem) == ((), row.done_ms, "")
    assert find_due(row, fired.wake_ms).due == (now,)


def test_missed_runs_follow_the_schedules_policy() -> None:
    now = CREATED + 4 * HOUR + LATE_MS + 1
    due = [CREATED + number * HOUR for number in range(1, 5)]
    assert find_due(hourly(), now).due == (due[3],)
    assert find_due(hourly(), now).gap == (due[0], due[2])
    assert find_due(hourly(missed=Missed.ALL), now)[:2] == (tuple(due), True)
    assert find_due(hourly(missed=Missed.NONE), now).due == ()
    assert find_due(hourly(missed=Missed.NONE), now).gap == (due[0], due[3])
    assert find_due(hourly(missed=Missed.NONE), now - 2).due == (due[3],), "a fail-over is no outage"
    assert find_due(hourly(missed=Missed.ALL, missed_age_ms=2 * HOUR), now).due == tuple(due[2:])
    assert find_due(hourly(missed_age_ms=HOUR // 2), now + HOUR // 2).due == ()


def test_a_long_outage_is_caught_up_in_batches_without_loss() -> None:
    for count in range(RUNS_AT_ONCE - 1, 2 * RUNS_AT_ONCE + 4):
        row, ran = hourly(missed=Missed.ALL), []
        now = CREATED + count * HOUR
        while found := find_due(row, now):
            assert found.queued, "no run is skipped because it overlaps the previous one"
            ran += found.due
            row = replace(row, done_ms=found.done_ms)
            if found.next_ms > now:
                break
        assert ran == [CREATED + number * HOUR for number in range(1, count + 1)]


def test_jitter_shifts_all_runs_by_the_same_time() -> None:
    row = hourly(jitter_ms=HOUR)
    delay = delay_of(row)
    assert 0 < delay < HOUR
    assert find_due(row, CREATED + HOUR + delay - 1).due == ()
    found = find_due(row, CREATED + HOUR + delay)
    assert (found.due, found.next_ms) == ((CREATED + HOUR,), CREATED + 2 * HOUR)


def test_a_planning_error_is_recorded_and_planning_is_retried(monkeypatch: pytest.MonkeyPatch) -> None:
    """It must not raise, because the same service fires the timers of sleeps and retries."""
    storage, row = MemoryStorage(), hourly()
    storage.put(t.SCHEDULES, b"", row.id, row)
    planner = SchedulePlanner(storage, lambda: CREATED + HOUR, lambda: Catalog.of(()))
    monkeypatch.setattr("holdfast_partition_processor.leader.timing.schedule_planner.find_due", lambda *_: 1 // 0)
    fired = planner.plan(CREATED, row.id)
    assert fired is not None
    assert (fired.due, fired.done_ms, fired.wake_ms) == ((), row.done_ms, CREATED + HOUR + REPLAN_MS)
    assert "zero" in fired.problem


def test_an_unknown_time_zone_postpones_the_schedule() -> None:
    storage, row = MemoryStorage(), hourly()
    row = replace(row, spec=replace(row.spec, every_ms=0, cron="0 7 * * *", time_zone="Mars/Olympus"))
    storage.put(t.SCHEDULES, b"", row.id, row)
    fired = SchedulePlanner(storage, lambda: CREATED + HOUR, lambda: Catalog.of(())).plan(CREATED, row.id)
    assert fired is not None
    assert (fired.done_ms, fired.wake_ms) == (row.done_ms, CREATED + HOUR + REPLAN_MS)
    assert "Mars/Olympus" in fired.problem


def test_calendars_end_with_the_year_9999() -> None:
    assert Recurrence("0 0 1 1 *", time_zone="Europe/Berlin").after(253_402_300_799_000) is None


def test_a_schedule_has_no_due_time_after_its_end() -> None:
    row = hourly(end_ms=CREATED + HOUR)
    assert find_due(row, CREATED + 2 * HOUR)[:4] == ((CREATED + HOUR,), False, CREATED + 2 * HOUR, 0)


def test_a_run_whose_limits_refuse_its_input_never_starts_without_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> None:
        raise FlowRefused("no value for {input.tenant}")

    monkeypatch.setattr("holdfast_partition_processor.leader.timing.schedule_planner.call_of", refuse)
    storage, new = MemoryStorage(), hourly()
    for row, due in ((new, ()), (replace(new, call=ResolvedCall(new.spec.target)), (CREATED + HOUR,))):
        storage.put(t.SCHEDULES, b"", row.id, row)
        fired = SchedulePlanner(storage, lambda: CREATED + HOUR, lambda: Catalog.of(())).plan(CREATED, row.id)
        assert (fired.due, fired.problem) == (due, "no value for {input.tenant}")
