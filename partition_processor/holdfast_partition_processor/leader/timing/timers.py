"""Fires timers: proposes a command when a row of the TIMERS table is due.

A timer fires through a command in the log, and applying that command deletes its row. So it is never lost or doubled,
and a clock jump only makes it early or late. One batch of due timers is in the log at a time, and the services with
due timers share it; see `timer_queue`.

Cleanup timers are deferred: other due timers and incoming calls go first.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import islice
from typing import Protocol

from holdfast_log.types import NotLeader
from holdfast_partition_processor.leader.timing.timer_queue import DUE_BYTES, TimerQueues, due_ms_of
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.command import ScheduleFired, TimerFired
from holdfast_partition_processor.model.tables import Storage, TimerKind

IN_MEMORY = 8_192
"""Most timers held in memory; the rest stay in the table."""
FIRED_AT_ONCE = 32
"""The size of a batch. The next follows when it is applied, so that calls are served while a large backlog is due. Each
step of such a call waits for about one batch of every partition on its node.
"""
SCHEDULES_AT_ONCE = 4
"""Most schedules in a batch. Planning one takes 0.05 ms, and all partitions may do so in the same loop iteration."""
CLEANUP_AT_ONCE = 16
CLEANUP_PAUSE_MS = 5
"""The size of a batch of cleanup timers, and the pause between two, while other commands arrive."""
CLEANUP_AT_ONCE_IDLE = 256
"""The size of such a batch while no other commands arrive. Each batch costs a flush of the log."""
CLEANUP_LATE_MS_MAX = 60_000
CLEANUP_AT_ONCE_LATE = 64
"""Cleanup timers that are this late fire in larger batches without a pause, so that expired data can't accumulate."""
SLEEP_SECONDS_MAX = 10.0
"""The longest sleep, which bounds how late a forward jump of the clock is noticed."""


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
        self._storage = storage
        self._clock_ms = clock_ms
        self._submit = submit
        self._plan = plan
        self._loop = asyncio.get_running_loop()
        self._queues = TimerQueues(storage, in_memory)
        self._accepted = accepted
        self._accepted_at_batch = -1  # What `accepted` returned when the latest batch was submitted.
        self._cleanup_from_ms = 0  # The end of the pause between two batches of cleanup timers.
        self._wake: asyncio.TimerHandle | None = None
        self._wake_ms = 0
        self._firing = False  # A batch is in the log and not applied yet.
        self._retry_holds = Counter[bytes]()  # By invocation.
        self._held_retries: dict[bytes, bytes] = {}  # The keys of their timers that have become due.
        self._paused = False
        self._closed = False

    def start(self) -> None:
        self._queues.read(self._clock_ms())
        self._sleep()

    def set(self, due_ms: int, timer: bytes) -> None:
        """Schedule a row that was just added to the table."""
        wake_ms = self._queues.add(due_ms, timer)
        if wake_ms is not None and not self._firing and (self._wake is None or wake_ms < self._wake_ms):
            self._sleep()

    def set_paused(self, paused: bool) -> None:
        """Stop firing timers, or continue with those that are due by now."""
        self._paused = paused
        self._sleep()

    @contextmanager
    def holding_retry(self, invocation_id: bytes) -> Iterator[None]:
        """Keep an invocation's retry timer from firing until the block ends."""
        self._retry_holds[invocation_id] += 1
        try:
            yield
        finally:
            self._retry_holds[invocation_id] -= 1
            if not self._retry_holds[invocation_id]:
                del self._retry_holds[invocation_id]
                if (key := self._held_retries.pop(invocation_id, None)) and not self._closed:
                    self.set(due_ms_of(key), key[DUE_BYTES:])

    def close(self) -> None:
        self._closed = True
        if self._wake is not None:
            self._wake.cancel()

    def _sleep(self) -> None:
        """Schedule `_fire` for the next read of the table or, unless a batch is in the log, the earliest timer."""
        if self._wake is not None:
            self._wake.cancel()
            self._wake = None
        if self._closed or self._paused:
            return
        now = self._clock_ms()
        times = [self._queues.next_read_ms()]
        if not self._firing:
            times.append(self._queues.next_due_ms(cleanup=False))
            if (due_ms := self._queues.next_due_ms(cleanup=True)) is not None:
                self._cleanup_from_ms = min(self._cleanup_from_ms, now + CLEANUP_PAUSE_MS)  # The clock may jump back.
                times.append(min(max(due_ms, self._cleanup_from_ms), due_ms + CLEANUP_LATE_MS_MAX))
        wake_ms = min((each for each in times if each is not None), default=None)
        if wake_ms is not None:
            self._wake_ms = wake_ms
            self._wake = self._loop.call_later(min(max(0.0, (wake_ms - now) / 1000), SLEEP_SECONDS_MAX), self._fire)

    def _fire(self) -> None:
        self._wake = None
        self._queues.read(self._clock_ms())
        if not self._firing and (commands := self._take_due()):
            self._firing = True
            try:
                for command in commands[:-1]:
                    self._submit(command)
                self._submit(commands[-1], self._fired)
                self._accepted_at_batch = self._accepted()
            except NotLeader:
                self.close()  # The next leader reads the timers from the table.
        self._sleep()

    def _fired(self) -> None:
        """Continue after a batch is applied and its rows are deleted."""
        self._firing = False
        now, cleanup_ms = self._clock_ms(), self._queues.next_due_ms(cleanup=True)
        if cleanup_ms is not None and self._cleanup_from_ms <= now and cleanup_ms <= now and not self._is_idle():
            self._cleanup_from_ms = now + CLEANUP_PAUSE_MS
        self._sleep()

    def _is_idle(self) -> bool:
        """Return whether the partition has accepted no command since the latest batch."""
        return self._accepted() == self._accepted_at_batch

    def _take_due(self) -> list[TimerFired | ScheduleFired]:
        """Remove the next batch of due timers from memory, and return the commands that fire them."""
        now = self._clock_ms()
        due: list[TimerFired | ScheduleFired] = []
        schedules = 0
        for key in self._queues.take_due(now, cleanup=False):
            if self._storage.get(t.TIMERS, b"", key) is None:
                continue  # The timer was dropped.
            if key[DUE_BYTES] == TimerKind.SCHEDULE:
                schedules += 1
                fired = self._plan(due_ms_of(key), t.parts_of_timer(key[DUE_BYTES:])[1])
                if fired is not None:
                    due.append(fired)
            elif (
                key[DUE_BYTES] == TimerKind.RETRY
                and (owner := t.parts_of_timer(key[DUE_BYTES:])[1]) in self._retry_holds
            ):
                self._held_retries[owner] = key
            else:
                due.append(TimerFired(due_ms_of(key), key[DUE_BYTES:]))
            if len(due) == FIRED_AT_ONCE or schedules == SCHEDULES_AT_ONCE:
                break
        for key in islice(self._queues.take_due(now, cleanup=True), self._cleanup_count(now, len(due))):
            if key[DUE_BYTES] == TimerKind.PURGE or self._storage.get(t.TIMERS, b"", key) is not None:
                due.append(TimerFired(due_ms_of(key), key[DUE_BYTES:]))
        return due

    def _cleanup_count(self, now_ms: int, others: int) -> int:
        """Return how many cleanup timers may join a batch that has ``others``."""
        due_ms = self._queues.next_due_ms(cleanup=True)
        if due_ms is None or self._queues.has_unread_due(now_ms):
            return 0
        if not others and self._is_idle():
            return CLEANUP_AT_ONCE_IDLE
        if now_ms - due_ms >= CLEANUP_LATE_MS_MAX:
            return CLEANUP_AT_ONCE_LATE - others
        return max(0, CLEANUP_AT_ONCE - others) if now_ms >= self._cleanup_from_ms else 0
