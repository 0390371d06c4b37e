"""Fires timers: proposes a command when a row of the TIMERS table is due.

::

    ── due ──▶ | in memory: a heap          | horizon | only in the table, read when the heap runs empty |

A timer fires through a command in the log, and applying that command deletes its row. So it is never lost or doubled,
and a clock jump only makes it early or late. One batch of due timers is in the log at a time.

Cleanup timers are deferred: other due timers and incoming calls go first.
"""

from __future__ import annotations

import asyncio
import heapq
from collections import deque
from collections.abc import Callable
from typing import Protocol

from holdfast_log.types import NotLeader
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.command import ScheduleFired, TimerFired
from holdfast_partition_processor.model.tables import Storage, TimerKind

IN_MEMORY = 8_192
"""Most timers held in memory; the rest stay in the table. Half as many are read at once."""
FIRED_AT_ONCE = 64
"""The size of a batch. The next follows when it is applied, so that calls are served while a large backlog is due."""
SCHEDULES_AT_ONCE = 4
"""Most schedules in a batch. Planning one takes 0.05 ms, and all partitions may do so in the same loop iteration."""
CLEANUP_KINDS = frozenset(
    (
        *(TimerKind.PURGE, TimerKind.PURGE_JOURNAL, TimerKind.PURGE_OBJECT, TimerKind.PURGE_STREAM),
        *(TimerKind.EXPIRE_STATE, TimerKind.EXPIRE_PROMISE),
    )
)
CLEANUP_AT_ONCE = 16
CLEANUP_PAUSE_SECONDS = 0.005
"""The pause between two batches of cleanup timers while other commands arrive."""
CLEANUP_LATE_MS_MAX = 60_000
"""Cleanup timers that are this late fire at full speed, so that expired data can't accumulate without bound."""
DEFERRED_AT_ONCE = 2_048
"""Most cleanup timers deferred in one loop iteration."""
DEFERRED_MAX = 100_000
"""Most deferred cleanup timers. Beyond this, the search for other due timers behind them stops."""
SLEEP_SECONDS_MAX = 10.0
"""The longest sleep, which bounds how late a forward jump of the clock is noticed."""

DUE_BYTES = 8


class SubmitTimer(Protocol):
    """Submits a command, and calls ``durable`` when it is applied. Raises only NotLeader."""

    def __call__(self, command: TimerFired | ScheduleFired, durable: Callable[[], None] | None = None) -> None: ...


class TimerService:
    """Fires the durable timers of one partition, for one term of its leader."""

    def __init__(
        self,
        storage: Storage,
        clock_ms: Callable[[], int],
        submit: SubmitTimer,
        in_memory: int = IN_MEMORY,
        plan: Callable[[int, bytes], ScheduleFired | None] = lambda due_ms, schedule_id: None,
        accepted: Callable[[], int] = lambda: 0,
    ) -> None:
        """``plan`` returns the command for a schedule's timer, or None if the schedule was deleted. ``accepted``
        returns how many commands the partition has accepted so far, including those of timers.
        """
        self._window = in_memory // 2
        self._storage = storage
        self._clock_ms = clock_ms
        self._submit = submit
        self._plan = plan
        self._loop = asyncio.get_running_loop()
        self._heap: list[bytes] = []  # Keys of TIMERS rows.
        self._held: set[bytes] = set()  # The keys in `_heap`.
        self._horizon: bytes | None = b""  # Rows from this key on are only in the table; None if there are none.
        self._deferred: deque[bytes] = deque()  # The keys of deferred cleanup timers that are due.
        self._accepted = accepted
        self._accepted_before = 0
        self._wake: asyncio.TimerHandle | None = None
        self._wake_ms = 0
        self._firing = False  # A batch is in the log and not applied yet.
        self._paused = False
        self._closed = False

    def start(self) -> None:
        self._refill()
        self._sleep()

    def set(self, due_ms: int, timer: bytes) -> None:
        """Schedule a row that was just added to the table."""
        key = due_ms.to_bytes(DUE_BYTES, "big") + timer
        if key in self._held or (self._horizon is not None and key >= self._horizon):
            return
        heapq.heappush(self._heap, key)
        self._held.add(key)
        if len(self._heap) > 2 * self._window:
            self._heap.sort()
            self._horizon = self._heap[self._window]
            del self._heap[self._window :]
            self._held = set(self._heap)
        if not self._firing and (self._wake is None or due_ms < self._wake_ms):
            self._sleep()

    def set_paused(self, paused: bool) -> None:
        """Stop firing timers, or continue with those that are due by now."""
        self._paused = paused
        if not self._firing:
            self._sleep()

    def close(self) -> None:
        self._closed = True
        if self._wake is not None:
            self._wake.cancel()

    def _refill(self) -> None:
        """Read the next timers from the table into the empty heap, and advance the horizon."""
        assert not self._heap
        assert self._horizon is not None
        self._heap = [key for key, _ in self._storage.scan(t.TIMERS, b"", self._horizon, self._window)]
        self._held = set(self._heap)
        self._horizon = self._heap[-1] + b"\x00" if len(self._heap) == self._window else None

    def _sleep(self) -> None:
        """Schedule `_fire` for the earliest timer."""
        if self._wake is not None:
            self._wake.cancel()
            self._wake = None
        if self._closed or self._paused:
            return
        if self._deferred:
            self._wake_ms = 0
            self._wake = self._loop.call_later(self._pause(), self._fire)
        elif self._heap:
            self._wake_ms = int.from_bytes(self._heap[0][:DUE_BYTES], "big")
            seconds = min(max(0.0, (self._wake_ms - self._clock_ms()) / 1000), SLEEP_SECONDS_MAX)
            self._wake = self._loop.call_later(seconds, self._fire)

    def _pause(self) -> float:
        """Return the delay before the next batch of cleanup timers."""
        accepted, self._accepted_before = self._accepted_before, self._accepted()
        is_late = self._is_late(self._clock_ms())
        return 0.0 if is_late or self._accepted_before <= accepted else CLEANUP_PAUSE_SECONDS

    def _is_late(self, now_ms: int) -> bool:
        """Return whether the oldest deferred cleanup timer is more than CLEANUP_LATE_MS_MAX overdue."""
        return now_ms - int.from_bytes(self._deferred[0][:DUE_BYTES], "big") > CLEANUP_LATE_MS_MAX

    def _fire(self) -> None:
        self._wake = None
        commands = self._take_due()
        if not commands:
            self._sleep()
            return
        self._firing = True
        try:
            for command in commands[:-1]:
                self._submit(command)
            self._submit(commands[-1], self._fired)
            self._accepted_before = self._accepted()
        except NotLeader:
            self.close()  # The next leader reads the timers from the table.

    def _fired(self) -> None:
        """Continue after a batch is applied and its rows are deleted."""
        self._firing = False
        if not self._closed:
            if not self._heap and self._horizon is not None:
                self._refill()
            self._sleep()

    def _take_due(self) -> list[TimerFired | ScheduleFired]:
        """Remove the next batch of due timers from memory, and return the commands that fire them."""
        now = self._clock_ms()
        due: list[TimerFired | ScheduleFired] = []
        schedules = deferred = 0
        while len(due) < FIRED_AT_ONCE and schedules < SCHEDULES_AT_ONCE:
            if not self._heap:
                if self._horizon is None:
                    break
                self._refill()
                continue
            due_ms = int.from_bytes(self._heap[0][:DUE_BYTES], "big")
            if due_ms > now:
                break
            key = heapq.heappop(self._heap)
            self._held.discard(key)
            if key[DUE_BYTES] in CLEANUP_KINDS:
                self._deferred.append(key)
                deferred += 1
                if deferred == DEFERRED_AT_ONCE or len(self._deferred) >= DEFERRED_MAX:
                    break
                continue
            if self._storage.get(t.TIMERS, b"", key) is None:
                continue  # The timer was dropped.
            if key[DUE_BYTES] == TimerKind.SCHEDULE:
                schedules += 1
                fired = self._plan(due_ms, t.parts_of_timer(key[DUE_BYTES:])[1])
                if fired is not None:
                    due.append(fired)
            else:
                due.append(TimerFired(due_ms, key[DUE_BYTES:]))
        if self._deferred:
            batch_size = FIRED_AT_ONCE if self._is_late(now) else CLEANUP_AT_ONCE
            while self._deferred and len(due) < batch_size:
                key = self._deferred.popleft()
                if key[DUE_BYTES] == TimerKind.PURGE or self._storage.get(t.TIMERS, b"", key) is not None:
                    due.append(TimerFired(int.from_bytes(key[:DUE_BYTES], "big"), key[DUE_BYTES:]))
        return due
