"""The lifecycle of a schedule, and the row that stores it.

::

    put, resumed ──▶ its timer fires immediately ──▶ the leader computes due times ──▶ ScheduleFired
                                 ▲                                                            │ runs start
                                 └────────────── timer for the next due time ◀────────────────┘

``done_ms`` advances with each firing, and only later due times run automatically. So no run is lost or duplicated,
regardless of changes of leader, clock or time zone database.

::

    due times    ──┼─────┼─────┼─────┼─────┼──▶
                       done_ms ▲     ▲ now
                               |─────| due: the spec's `missed` policy decides which of these run

A run reports its completion through a `ResponseSink`, like a callee, which lets the next run start.
"""

from __future__ import annotations

from datetime import UTC, datetime

import msgspec

from holdfast_partition_processor.model.command import ResolvedCall, ScheduleSpec
from holdfast_partition_processor.model.features.periods import Periods, with_period, without_period
from holdfast_proto.notation.recurrence import Recurrence

RUN_ENDED = 0
"""The value of `ResponseSink.notification` if the caller is a schedule."""
DUE = "{due}"
"""The placeholder for the due time in a target's key; see `format_due_time`."""
SCHEDULE_NAME_BYTES_MAX = 200
LATE_MS = 60_000
"""A run that is at most this late does not count as missed. This covers a fail-over, or many runs due at once."""
WAITING_MAX = 1_000
"""Maximum number of queued runs of one schedule. A longer queue is a mistake, or would never be worked off."""
GAPS_MAX = 64
"""Maximum number of gaps in `Schedule.covered`, because each run rewrites the row. A gap that is forgotten counts as
covered, so that a backfill errs toward running too little, which it reports."""


class Schedule(msgspec.Struct, frozen=True, array_like=True):
    """A schedule's row, which is replaced as a whole."""

    id: bytes
    spec: ScheduleSpec
    service: str  # The service whose code declares it; empty if an operator created it.
    created_ms: int
    modified_ms: int  # When an operator or a deployment last changed it. Runs don't count.
    incarnation: int  # The log index of its creation. Results for an earlier schedule of this name are ignored.
    version: int  # The log index of its last change. Due times computed before that are ignored.
    done_ms: int
    next_ms: int = 0  # The next due time; 0 if it is unknown or there is none.
    wake_ms: int = 0  # The due time of its timer; 0 if it has none.
    paused: bool = False
    call: ResolvedCall | None = None  # The most recent catalog lookup of its handler.
    started: int = 0  # The number of runs that were started.
    failed: int = 0
    skipped: int = 0  # Runs that were skipped because another one was active.
    running: int = 0  # The number of the active run, which later runs wait for; 0 if none.
    running_id: bytes = b""
    waiting: tuple[int, ...] = ()  # The due times of the queued runs.
    takes_over: bool = False  # Whether the first queued run has cancelled the active one.
    last_due_ms: int = 0  # The due time of the run that started last.
    last_id: bytes = b""
    last_failure: str = ""  # The failure of the run that ended last; empty if it succeeded.
    gap: tuple[int, int] | None = None  # The first and last of the most recent missed due times that were not run.
    problem: str = ""  # The error, if its due times or limits can't be computed at present.
    # The remaining fields are set only by entries of format 3 or later.
    running_since_ms: int = 0  # When the active run started; 0 if the overlap policy applies however late it was.
    backlog_last_ms: int = 0  # The due time of the last run of the latest backfill or catch-up.
    skipped_at_ms: int = 0  # When a run was last skipped.
    missed_at_ms: int = 0  # When `gap` was recorded.
    # The remaining fields are set only by entries of format 4 or later.
    covered: Periods | None = None  # Read it with `covered_times`.
    newest_due_ms: int = 0  # No run has started for a later due time. Unlike `last_due_ms`, it never decreases.
    skipped_period: tuple[int, int] | None = None  # The latest due times that were skipped in a row, until a backfill.


def covered_times(row: Schedule) -> Periods:
    """Return the periods in which each due time has a run that has started or is queued.

    A backfill leaves these out. The runs' ids can't tell, because invocations are purged after their retention.
    Earlier formats kept no record, so there every time that may have had a regular run counts as covered.
    """
    if row.covered is not None:
        return row.covered
    lifetime = with_period((), row.created_ms + 1, row.done_ms) if row.started else ()
    return without_period(lifetime, *row.gap) if row.gap else lifetime


_LAST_MS = 253_402_300_799_999
"""The end of the year 9999, the last time that `datetime` supports. A log may hold any number."""


def format_due_time(due_ms: int) -> str:
    """Return a due time in the form that identifies a run, such as "2026-12-20T07:00:00Z"."""
    due_ms = min(max(due_ms, 0), _LAST_MS)
    text = datetime.fromtimestamp(due_ms // 1000, UTC).isoformat()[:19]
    return f"{text}.{due_ms % 1000:03}Z" if due_ms % 1000 else f"{text}Z"


def recurrence_of(spec: ScheduleSpec) -> Recurrence:
    """Return the time fields of ``spec`` as a `Recurrence`, which computes the due times."""
    return Recurrence(spec.cron, spec.every_ms, spec.time_zone, spec.start_ms, spec.end_ms)


def delay_of(row: Schedule) -> int:
    """Return the schedule's share of its jitter. It is constant, so that the time between two runs stays the same."""
    return int.from_bytes(row.id[8:16], "big") % row.spec.jitter_ms if row.spec.jitter_ms > 0 else 0
