"""Recovers from a new leader's first scan how the latest attempts of each handler have ended.

A node's counters are lost when it stops, but the rows keep their retry counts and times.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import NamedTuple

from holdfast_partition_processor.model.invocation import Invocation, Status
from holdfast_partition_processor.model.telemetry.counts import FAILURES_KEPT, REJECTION_CODES, Durations


class PastFailure(NamedTuple):
    at_ms: int
    counts_until_ms: int
    """After this time, the row of a later success may have been purged, so its absence proves nothing."""
    message: str
    has_given_up: bool


@dataclass(slots=True)
class PastAttempts:
    """What the rows of one handler in one partition show."""

    answered_ms: int = 0
    failures: list[PastFailure] = field(default_factory=list)  # The latest ones, oldest first.
    durations: Durations = field(default_factory=Durations)
    """Those of whole invocations, which no attempt of theirs has exceeded."""

    def found(self, row: Invocation) -> None:
        last, count = row.last_failure, row.retry_count - row.unreached
        has_ended = row.status is Status.COMPLETED
        if has_ended and row.failure is None:
            self.durations.count(max(0, row.completed_ms - max(row.created_ms, row.execute_at_ms)), has_result=True)
        if row.status is Status.SUSPENDED or (has_ended and (row.failure is None or last is None)):
            self.answered_ms = max(self.answered_ms, row.completed_ms or row.status_ms)
            return
        has_given_up = row.failure is not None and row.failure.code not in REJECTION_CODES
        if last is None or not (has_given_up if has_ended else count):
            return
        # Only the last failure has a time. The others are dated as early as possible, so any success outweighs them.
        earlier_ms = [min(row.last_progress_ms, last.at_ms)] * (min(count, FAILURES_KEPT) - 1)
        self.failures += (
            PastFailure(ms, ms + row.journal_retention_ms, last.failure.message, has_given_up)
            for ms in (*earlier_ms, last.at_ms)
        )
        self.failures = sorted(self.failures)[-FAILURES_KEPT:]
