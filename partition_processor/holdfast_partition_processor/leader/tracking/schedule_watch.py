"""Tracks the schedules of a led partition that need attention, and counts their runs for the metrics.

The watch lives for one term. It reads the schedules' rows when leadership begins, a few at a time, and then follows
`ScheduleChanged` actions. Everything that it reports comes from the rows, so it survives a fail-over.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from enum import Enum
from itertools import islice
from typing import NamedTuple

from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.action import ScheduleChanged
from holdfast_partition_processor.model.features.schedule import Schedule, format_due_time, recurrence_of
from holdfast_partition_processor.model.tables import Storage
from holdfast_partition_processor.model.telemetry.counts import PartitionCounts
from holdfast_proto.names.identifiers import encode_invocation_id
from holdfast_proto.notation.recurrence import BadRecurrence

REPORTED_MS = 3_600_000
"""How long a skipped or missed run is reported at least. It is also reported until a later due time has had a run."""
SWEEP_INTERVAL_MS = 60_000
"""How often expired reports are removed. After an outage there may be one for each of 100,000 schedules."""
MISSED_COUNTED_MAX = 100
"""Most missed runs of a cron line that are counted for one outage, because each takes a calendar look-up."""
ROWS_PER_PAGE = 100
PAUSE_SECONDS = 0.005
"""Pause between two pages of the first scan, which leaves a new leader time for requests."""


class Condition(Enum):
    """A reason why a schedule needs an operator's attention."""

    BLOCKED = "blocked"
    """The leader cannot compute the schedule's due times, or the limits of its runs."""
    FAILED = "failed"
    """The latest run that ended failed."""
    SKIPPED = "skipped"
    """A run was skipped because another one was active."""
    MISSED = "missed"
    """Due times passed during an outage and were not caught up."""


class Report(NamedTuple):
    """One schedule's name, the explanation of its condition, and the time at which the report is dropped."""

    schedule: str
    reason: str
    expires_ms: int = t.TIME_MS_MAX


class ScheduleWatch:
    """The reports about the schedules of one led partition."""

    def __init__(self, storage: Storage) -> None:
        self._storage = storage
        self._reports: dict[tuple[Condition, str, str], dict[bytes, Report]] = {}
        """Reports by condition, service and handler, and then by schedule id. No inner dictionary is empty."""
        self._swept_ms = 0  # Reports that expired before this time are gone, and are not added again.
        self._reading: asyncio.TimerHandle | None = None

    def start(self) -> None:
        self._read(b"")

    def close(self) -> None:
        if self._reading is not None:
            self._reading.cancel()
        self._reports.clear()

    def changed(self, change: ScheduleChanged) -> None:
        """Update the reports of a schedule whose row was created, changed or deleted."""
        before, after = change.before, change.after
        reports = () if after is None else _reports_of(after)
        current = {key: report for key, report in reports if report.expires_ms > self._swept_ms}
        if before is not None:
            for key, _ in _reports_of(before):
                if key not in current:
                    self._remove(key, before.id)
        if after is not None:
            for key, report in current.items():
                self._reports.setdefault(key, {})[after.id] = report

    def summary(self, now_ms: int) -> Iterator[tuple[Condition, str, str, int, Report]]:
        """Yield each condition with a service and handler, the number of their schedules in it, and one's report."""
        if abs(now_ms - self._swept_ms) >= SWEEP_INTERVAL_MS:
            self._sweep(now_ms)
        for key, reports in self._reports.items():
            yield *key, len(reports), next(iter(reports.values()))

    def _sweep(self, now_ms: int) -> None:
        self._swept_ms = now_ms
        for key, reports in list(self._reports.items()):
            for schedule_id in [each for each, report in reports.items() if report.expires_ms <= now_ms]:
                self._remove(key, schedule_id)

    def _remove(self, key: tuple[Condition, str, str], schedule_id: bytes) -> None:
        reports = self._reports.get(key, {})
        if reports.pop(schedule_id, None) is not None and not reports:
            del self._reports[key]

    def _read(self, start: bytes) -> None:
        rows = list(self._storage.scan(t.SCHEDULES, b"", start, ROWS_PER_PAGE))
        for _, row in rows:
            self.changed(ScheduleChanged(None, row))
        if len(rows) == ROWS_PER_PAGE:
            self._reading = asyncio.get_running_loop().call_later(PAUSE_SECONDS, self._read, rows[-1][0] + b"\x00")


def count_runs(counts: PartitionCounts, change: ScheduleChanged) -> None:
    """Add the runs that a change started, skipped or missed, or that failed, to the partition's metrics."""
    before, after = change.before, change.after
    if after is None:
        return
    before = before or after  # A new schedule adds zeros, so that its first failure is an increase.
    runs, target = counts.schedule_runs, after.spec.target
    runs[target.service, target.handler, "started"] += after.started - before.started
    runs[target.service, target.handler, "failed"] += after.failed - before.failed
    runs[target.service, target.handler, "skipped"] += after.skipped - before.skipped
    runs[target.service, target.handler, "missed"] += _gap_size(after) if after.gap != before.gap else 0


def _gap_size(row: Schedule) -> int:
    """Return the number of missed due times in the schedule's ``gap``."""
    assert row.gap is not None, "a gap is replaced, never removed"
    first_ms, last_ms = row.gap
    if row.spec.every_ms:
        return (last_ms - first_ms) // row.spec.every_ms + 1
    try:
        return 1 + len(list(islice(recurrence_of(row.spec).between(first_ms, last_ms), MISSED_COUNTED_MAX - 1)))
    except BadRecurrence:  # An earlier leader knew the time zone; this one reports the schedule as blocked.
        return 1


def _reports_of(row: Schedule) -> Iterator[tuple[tuple[Condition, str, str], Report]]:
    """Yield what needs attention in a schedule. Pausing it silences everything; changing it, the past due times."""
    if row.paused:
        return
    name, handler = row.spec.name, (row.spec.target.service, row.spec.target.handler)
    if row.problem:
        yield (Condition.BLOCKED, *handler), Report(name, row.problem)
    if row.last_failure:
        yield (Condition.FAILED, *handler), Report(name, row.last_failure)
    if row.skipped_at_ms > row.modified_ms:
        yield (Condition.SKIPPED, *handler), Report(name, _why_skipped(row), _expires_ms(row, row.skipped_at_ms))
    if row.gap and row.missed_at_ms > row.modified_ms:
        reason = f"the runs due from {format_due_time(row.gap[0])} to {format_due_time(row.gap[1])} were not caught up"
        yield (Condition.MISSED, *handler), Report(name, reason, _expires_ms(row, row.missed_at_ms))


def _why_skipped(row: Schedule) -> str:
    reason = "the previous run was still active"
    if row.skipped_period:
        first_ms, last_ms = row.skipped_period
        if row.running and row.newest_due_ms < first_ms:
            reason = f"{encode_invocation_id(row.running_id)} has not ended"
        reason += f", so nothing ran from {format_due_time(first_ms)} to {format_due_time(last_ms)}"
    return f"{reason}; {row.skipped:,} skipped in total"


def _expires_ms(row: Schedule, noticed_ms: int) -> int:
    """Return when the report of a skipped or missed run expires; see REPORTED_MS."""
    return t.TIME_MS_MAX if row.last_due_ms < noticed_ms and row.wake_ms else noticed_ms + REPORTED_MS
