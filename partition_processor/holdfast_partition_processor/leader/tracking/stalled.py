"""Tracks the invocations of a led partition that make no progress, because they are paused or fail repeatedly.

They are held in memory, so that queries are cheap. A new leader reads them from the tables, a few rows at a time, and
actions keep them up to date. Those that could not reach their endpoint are passed to `RetryOnReconnect`.
"""

from __future__ import annotations

import asyncio
import heapq
from collections import defaultdict
from itertools import chain
from typing import NamedTuple
from weakref import WeakKeyDictionary

from holdfast_partition_processor.leader.tracking.dropped_starts import DroppedStarts
from holdfast_partition_processor.leader.tracking.missing_code import MissingCode
from holdfast_partition_processor.leader.tracking.past_attempts import PastAttempts
from holdfast_partition_processor.leader.tracking.recent import RecentInvocations
from holdfast_partition_processor.leader.tracking.retry_on_reconnect import RetryOnReconnect
from holdfast_partition_processor.leader.tracking.schedule_watch import ScheduleWatch
from holdfast_partition_processor.leader.tracking.uncorrected import UncorrectedMessages
from holdfast_partition_processor.leader.tracking.waiting_calls import WaitingCalls
from holdfast_partition_processor.machine.ending.detailed_status import detailed_status
from holdfast_partition_processor.machine.reset.failed_step import failed_step
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.invocation import STALLED, Invocation, Status
from holdfast_partition_processor.model.tables import Storage
from holdfast_partition_processor.model.telemetry.step_families import within_limit

PERSISTENT_FAILURES_MIN = 5
"""Consecutive failures from which an invocation is failing persistently. With the default policy that takes about 15 s,
by when most transient faults are over.
"""
PERSISTENT_BACK_OFF_MS = 60_000
"""A back-off of this length counts as a persistent failure, even after the first attempt."""
STEP_CAUSES_MAX = 16
"""Beyond this many causes, a handler's invocations are told apart only by their code: names of steps may hold ids."""
ROWS_PER_PAGE = 250
_ACTIVE = (Status.INVOKED, Status.LIMITED)
PAUSE_SECONDS = 0.01
"""After a page of its first scan, no partition reads one for this long. If each paused only itself, the others would
fill its pause, and leave no time for requests or for gRPC's thread."""
_TIMER_RESOLUTION_SECONDS = 0.001
_PAUSE_ENDS_AT: WeakKeyDictionary[asyncio.AbstractEventLoop, float] = WeakKeyDictionary()


class StallCause(NamedTuple):
    """What the invocations of one trouble have in common."""

    is_paused: bool
    code: int | None = None
    """That of the last failure. None if a person holds them."""
    step: str | None = None
    """Empty if the handler's own code has failed. None if they may have failed in different steps."""
    is_brief: bool = False
    """Whether they are retried, and have not failed for long enough to be a trouble by themselves."""


class HandlerStalls:
    """The stalled invocations of one handler. Each dictionary maps an invocation id to the time at which it stalled."""

    __slots__ = ("_causes", "by_cause", "failing", "failing_persistently", "messages", "paused", "unreachable")

    def __init__(self) -> None:
        self.paused: dict[bytes, int] = {}
        self.failing: dict[bytes, int] = {}
        self.failing_persistently: dict[bytes, int] = {}
        self.unreachable: dict[bytes, int] = {}
        """Invocations that have failed only because their endpoint can't be reached, and are not spilled."""
        self.by_cause: dict[StallCause, dict[bytes, int]] = {}
        """The invocations that are paused or failing."""
        self.messages: dict[StallCause, str] = {}
        """The latest failure of each of those causes."""
        self._causes: dict[bytes, StallCause] = {}

    @property
    def is_empty(self) -> bool:
        return not (self.paused or self.failing or self.failing_persistently or self.unreachable)

    def put(self, row: Invocation, storage: Storage) -> None:
        self._classify(row)
        since_ms = self.paused.get(row.id, self.failing_persistently.get(row.id, self.failing.get(row.id)))
        before, cause = self._causes.pop(row.id, None), None if since_ms is None else self._cause_of(row, storage)
        if before is not None and before != cause:
            del self.by_cause[before][row.id]
            if not self.by_cause[before]:
                del self.by_cause[before], self.messages[before]
        if cause is not None and since_ms is not None:
            self._causes[row.id] = cause
            self.messages[cause] = "" if row.last_failure is None else row.last_failure.failure.message
            self.by_cause.setdefault(cause, {})[row.id] = since_ms

    def _cause_of(self, row: Invocation, storage: Storage) -> StallCause:
        is_paused, last = row.status is Status.PAUSED, row.last_failure
        if last is None or detailed_status(row) == "held":
            return StallCause(is_paused, is_brief=row.id in self.failing)
        cause = StallCause(is_paused, last.failure.code, failed_step(row, storage), is_brief=row.id in self.failing)
        if cause in self.by_cause:
            return cause
        return cause._replace(step=within_limit(cause.step, known=len(self.by_cause), limit=STEP_CAUSES_MAX))

    def _classify(self, row: Invocation) -> None:
        """Classify a changed invocation. One whose retry is running still counts as failing."""
        was_long = row.id in self.failing_persistently
        since_ms = max(group.pop(row.id, 0) for group in (self.failing, self.failing_persistently, self.unreachable))
        if row.status is Status.PAUSED:
            self.paused.setdefault(row.id, row.status_ms)
            return
        self.paused.pop(row.id, None)
        retried = since_ms or row.failed_steps
        if row.status is Status.BACKING_OFF or (row.status in _ACTIVE and row.retry_count and retried):
            own_failures = row.retry_count - row.unreached
            if not own_failures:
                if row.is_spilled:
                    return  # Its stored queue counts it.
                group = self.unreachable
            else:
                long = (
                    own_failures >= PERSISTENT_FAILURES_MIN
                    or row.next_retry_ms - row.status_ms >= PERSISTENT_BACK_OFF_MS
                )
                group = self.failing_persistently if long or was_long else self.failing
            group[row.id] = since_ms or row.ready_ms


class StalledInvocations:
    """The stalled invocations of one partition, for one term of its leader.

    It also owns the trackers of the newest invocations (``recent``), the ``schedules``, the ``waiting`` calls, the
    ``missing`` code, the ``uncorrected`` messages and the ``dropped`` starts.
    """

    def __init__(self, storage: Storage, reconnects: RetryOnReconnect | None = None) -> None:
        self.handlers: dict[tuple[str, str], HandlerStalls] = {}
        """By service and handler. Handlers without stalled invocations have no entry."""
        self.past = defaultdict[tuple[str, str], PastAttempts](PastAttempts)
        self._storage = storage
        self.reconnects = reconnects
        self.recent = RecentInvocations()
        self.schedules = ScheduleWatch(storage)
        self.waiting = WaitingCalls(storage)
        self.missing = MissingCode(storage)
        self.uncorrected = UncorrectedMessages(storage)
        self.dropped = DroppedStarts(storage)
        self._reading: asyncio.TimerHandle | asyncio.Handle | None = None

    def start(self) -> None:
        self._read(b"")
        self.schedules.start()

    def changed(self, row: Invocation) -> None:
        """Update the tracking from an invocation's new row."""
        if row.is_record:
            self.recent.copied(row)
            if row.dropped_start_ms:
                self.dropped.add(row)
            return
        if row.extras is not None and row.dropped_start_ms:
            self.dropped.add(row)
            return
        if row.extras is not None and row.set_aside:
            self.uncorrected.add(row)
        if self.waiting.is_tracking:
            self.waiting.changed(row)
        if (not row.has_started or row.status is Status.SCHEDULED) and row.status is not Status.COMPLETED:
            self.recent.created(row)
            return
        name = row.target.service, row.target.handler
        stalls = self.handlers.get(name)
        if stalls is None:
            stalls = self.handlers[name] = HandlerStalls()
        stalls.put(row, self._storage)
        if stalls.is_empty:
            del self.handlers[name]
        if self.reconnects is not None:
            if row.status is Status.BACKING_OFF and row.unreached and not row.is_spilled:
                self.reconnects.add(row)
            elif row.status is not Status.INVOKED or not row.unreached:
                self.reconnects.drop(row.id)

    def watch_endpoints(self) -> None:
        """Pass on the unreachable invocations that were found before the catalog named their endpoints."""
        for invocation_id in [each for stalls in self.handlers.values() for each in stalls.unreachable]:
            if (row := self._storage.get_invocation(t.sortable_id(invocation_id))) is not None:
                self.changed(row)

    def first(self, start: bytes, count: int) -> list[bytes] | None:
        """Return up to ``count`` INVOCATIONS keys of stalled invocations, from ``start`` on, or None during the first
        scan.
        """
        if self._reading is not None:
            return None
        groups = (
            ids
            for stalls in self.handlers.values()
            for ids in (stalls.paused, stalls.failing, stalls.failing_persistently, stalls.unreachable)
        )
        subs = map(t.sortable_id, chain.from_iterable(groups))
        return heapq.nsmallest(count, (sub for sub in subs if sub >= start))

    def close(self) -> None:
        if self._reading is not None:
            self._reading.cancel()
        self.handlers.clear()
        self.past.clear()
        self.schedules.close()
        self.waiting.close()
        self.missing.close()
        self.uncorrected.close()
        self.dropped.close()
        self.recent = RecentInvocations()  # It would miss the invocations that later leaders create.
        if self.reconnects is not None:
            self.reconnects.close()

    def _read(self, start: bytes) -> None:
        rows = list(self._storage.scan(t.INVOCATIONS, b"", start, ROWS_PER_PAGE))
        for _, row in rows:
            self.recent.found(row)
            if row.extras is not None and row.set_aside and row.status is not Status.COMPLETED:
                self.uncorrected.add(row)
            if row.extras is not None and row.dropped_start_ms:
                self.dropped.add(row)
            if row.has_started and not row.is_record:
                self.past[row.target.service, row.target.handler].found(row)
            if row.status in STALLED and not (row.retry_count == row.unreached and row.is_spilled):
                self.changed(row)
        more = len(rows) == ROWS_PER_PAGE
        self.recent.is_scanned = not more
        self._reading = None
        if more:
            loop = asyncio.get_running_loop()
            self._reading = loop.call_later(PAUSE_SECONDS, self._read_after_pause, rows[-1][0] + b"\x00")
            _PAUSE_ENDS_AT[loop] = loop.time() + PAUSE_SECONDS  # Starting a timer has refreshed uvloop's cached time.

    def _read_after_pause(self, start: bytes) -> None:
        loop = asyncio.get_running_loop()
        if (seconds_left := _PAUSE_ENDS_AT[loop] - loop.time()) > _TIMER_RESOLUTION_SECONDS:
            self._reading = loop.call_later(seconds_left, self._read_after_pause, start)
        else:
            self._read(start)
