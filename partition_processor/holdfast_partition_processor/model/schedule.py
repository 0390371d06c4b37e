"""The life of a schedule, and the row that holds it.

::

    put, resumed ──▶ its timer goes off at once ──▶ the leader looks into the calendar ──▶ ScheduleWoke
                                 ▲                                                            │ runs begin
                                 └────────────── timer for the next due time ◀────────────────┘

``done_ms`` goes on with each look, and only due times after it ever run by themselves: so none is lost or doubled,
whatever leaders, clocks and time zone databases do meanwhile.

::

    due times    ──┼─────┼─────┼─────┼─────┼──▶
                       done_ms ▲     ▲ now
                               |─────| due: what the spec says about missed ones decides

A run tells when it has ended, as a callee does (`ResponseSink`): by that the next one knows whether it may begin.
"""

from __future__ import annotations

from datetime import UTC, datetime

import msgspec

from holdfast_partition_processor.model.command import ResolvedCall, ScheduleSpec
from holdfast_proto.recurrence import Recurrence

RUN_ENDED = 0
"""In place of a notification's type, in the `ResponseSink` of a run: its caller is a schedule."""
DUE = "{due}"
"""In a key: the due time, see `format_due_time`."""
SCHEDULE_NAME_BYTES_MAX = 200
LATE_MS = 60_000
"""A run that begins so much later is on time: another node took the lead meanwhile, or many were due at once."""
WAITING_MAX = 1_000
"""Runs of one schedule that wait for each other: more are a mistake, or will never be caught up with."""


class Schedule(msgspec.Struct, frozen=True, array_like=True):
    """One row per schedule, replaced as a whole."""

    id: bytes
    spec: ScheduleSpec
    service: str  # in whose code it stands; empty: an operator made it
    created_ms: int
    modified_ms: int  # by people or code, not by running
    incarnation: int  # log index of the PutSchedule that made it: runs of an earlier one with this name are not its own
    version: int  # log index of the last change: what the leader planned before does not count
    done_ms: int
    next_ms: int = 0  # the next due time, 0: not known yet, or there is none
    wake_ms: int = 0  # of its timer, 0: it has none
    paused: bool = False
    call: ResolvedCall | None = None  # of its handler, as it was registered last
    started: int = 0  # runs
    failed: int = 0
    skipped: int = 0  # runs that did not begin, because another one went on
    running: int = 0  # number of the run that others wait for, 0: none
    running_id: bytes = b""
    waiting: tuple[int, ...] = ()  # due times whose runs wait for it
    takes_over: bool = False  # the first of them: the run that it waits for was cancelled
    last_due_ms: int = 0  # of the run that began last
    last_id: bytes = b""
    last_failure: str = ""  # of the latest run that ended; empty: it succeeded
    gap: tuple[int, int] | None = None  # the latest due times that nobody made up for: first and last
    problem: str = ""  # why its calendar or its limits can't be read at present
    # The remaining fields are set only by entries of format 3 or later.
    running_since_ms: int = 0  # When the active run started; 0 if the overlap policy applies however late it was.
    backlog_last_ms: int = 0  # The due time of the last run of the latest backfill or catch-up.
    skipped_at_ms: int = 0  # When a run was last skipped.
    missed_at_ms: int = 0  # When `gap` was recorded.


_LAST_MS = 253_402_300_799_999
"""Of the year 9999, where calendars end. A log may hold any number."""


def format_due_time(due_ms: int) -> str:
    """What names a run: "2026-12-20T07:00:00Z"."""
    due_ms = min(max(due_ms, 0), _LAST_MS)
    text = datetime.fromtimestamp(due_ms // 1000, UTC).isoformat()[:19]
    return f"{text}.{due_ms % 1000:03}Z" if due_ms % 1000 else f"{text}Z"


def recurrence_of(spec: ScheduleSpec) -> Recurrence:
    return Recurrence(spec.cron, spec.every_ms, spec.time_zone, spec.start_ms, spec.end_ms)


def delay_of(row: Schedule) -> int:
    """Return the schedule's share of its jitter. It is constant, so that the time between two runs stays the same."""
    return int.from_bytes(row.id[8:16], "big") % row.spec.jitter_ms if row.spec.jitter_ms > 0 else 0
