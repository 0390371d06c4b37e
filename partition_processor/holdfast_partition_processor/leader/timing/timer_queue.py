"""The timers that are due soon, in one queue per service, so that many timers of one service hold up no others.

TIMERS is ordered by time alone. A reader walks it a few seconds ahead of the clock and sorts its rows into the queues::

    TIMERS   a a b a a a a a a b a a a | a a b a
    queue a  a a   a a |horizon        | cursor: not read yet
    queue b      b             b

When memory is full, the longest queue is cut, and its *horizon* marks where it reads on once it has run empty. The
reader continues, so it finds the timers of other services behind any number of that service's.

A service's timers leave in the order of their times. The one exception arises while the reader is behind the clock: a
timer that is set meanwhile does not wait for it, unless it starts a delayed call, since calls to an object are ordered.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Hashable, Iterator
from heapq import heappop, heappush
from itertools import count
from typing import NamedTuple

from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.features.event import TOPIC_ID_BYTES
from holdfast_partition_processor.model.limits.flow import Limit
from holdfast_partition_processor.model.tables import Storage, TimerKind
from holdfast_partition_processor.tables.errors import StoreCorrupted
from holdfast_proto.names.namespaces import DEFAULT, namespace_of

DUE_BYTES = 8
READ_AHEAD_MS = 6_000
"""How far the reader gets ahead of the clock. It continues when half of that is left."""
READ_AT_ONCE = 256
"""Most rows read in one loop iteration. Finding a row's service takes about 10 microseconds."""
CLEANUP_KINDS = frozenset(
    (
        *(TimerKind.PURGE, TimerKind.PURGE_JOURNAL, TimerKind.PURGE_OBJECT, TimerKind.PURGE_STREAM),
        *(TimerKind.EXPIRE_STATE, TimerKind.EXPIRE_PROMISE),
        *(TimerKind.EXPIRE_EVENTS, TimerKind.EXPIRE_EVENT_RECORD),
    )
)
CLEANUP_RANGE_MS = 500
FREQUENT_CLEANUP_TIMERS = 100
"""While this many cleanup timers are in memory, all those in one range of CLEANUP_RANGE_MS are due at its end.

They would otherwise fire at the pace at which their invocations ended, and each would pay for a flush of the log.
"""
_ANY_SERVICE = None
"""Names the queue of the timers whose service is unknown, or was not looked up."""


def due_ms_of(key: bytes) -> int:
    return int.from_bytes(key[:DUE_BYTES], "big")


class _LimitGroup(NamedTuple):
    """Stands in for the service of a limit. A template's limits, however many, share their numbers."""

    namespace: str
    declared: Limit


class _Queue:
    """The timers of one service."""

    __slots__ = ("heap", "horizon", "namespace")

    def __init__(self, service: Hashable) -> None:
        if isinstance(service, _LimitGroup):
            self.namespace = service.namespace
        else:
            self.namespace = namespace_of(service) if isinstance(service, str) else DEFAULT
        self.heap: list[bytes] = []  # Keys of TIMERS, all below the horizon.
        self.horizon: bytes | None = None  # Its timers from this key on are only in the table.


class TimerQueues:
    """The queues of one partition. Cleanup timers have queues of their own, because they are less urgent."""

    def __init__(self, storage: Storage, in_memory: int) -> None:
        self._storage = storage
        self._in_memory = in_memory
        self._page_rows = max(1, min(READ_AT_ONCE, in_memory // 4))
        self._work: dict[Hashable, _Queue] = {}  # By service, in round-robin order.
        self._cleanup: dict[Hashable, _Queue] = {}
        self._last_turns = Counter[str]()  # By namespace.
        self._turn_numbers = count(1)
        self._held: set[bytes] = set()  # The keys in all heaps.
        self._cursor: bytes | None = b""  # The rows from this key on have not been read; None if there are none.
        self._reach_ms = 0  # No timer that is due later has been read.

    def __len__(self) -> int:
        return len(self._held)

    def add(self, due_ms: int, timer: bytes) -> int | None:
        """Take note of a row that was just added to the table. Return when it needs attention, if that may be news."""
        key = due_ms.to_bytes(DUE_BYTES, "big") + timer
        is_unread = self._cursor is not None and key >= self._cursor
        if due_ms > self._reach_ms:
            if is_unread:
                return None
            self._cursor = key
            return due_ms - READ_AHEAD_MS // 2
        if is_unread and timer[0] == TimerKind.START:
            return None
        self._enqueue(key)
        return due_ms

    def next_due_ms(self, *, cleanup: bool) -> int | None:
        """Return when the earliest timer in memory is due, among those for cleanup or among the others."""
        queues = self._cleanup if cleanup else self._work
        first = min((queue.heap[0] for queue in queues.values() if queue.heap), default=None)
        if first is None:
            return None
        due_ms = due_ms_of(first)
        return due_ms + -due_ms % CLEANUP_RANGE_MS if cleanup and self._is_cleanup_frequent() else due_ms

    def take_due(self, now_ms: int, *, cleanup: bool) -> Iterator[bytes]:
        """Remove and yield the keys of due timers. Namespaces take turns, and so do the services within each.

        The next call continues the round. No timer may be added or read during the iteration.
        """
        queues = self._cleanup if cleanup else self._work
        if cleanup and self._is_cleanup_frequent():
            now_ms -= now_ms % CLEANUP_RANGE_MS
        end = (now_ms + 1).to_bytes(DUE_BYTES, "big")
        due: dict[str, deque[Hashable]] = {}
        for service, queue in queues.items():
            if queue.heap and queue.heap[0] < end:
                due.setdefault(queue.namespace, deque()).append(service)
        turns = deque(due[each] for each in sorted(due, key=self._last_turns.__getitem__))
        while turns:
            services = turns.popleft()
            queue = queues.pop(service := services.popleft())
            key = heappop(queue.heap)
            self._held.remove(key)
            self._last_turns[queue.namespace] = next(self._turn_numbers)
            if queue.heap or queue.horizon is not None:
                queues[service] = queue
            if queue.heap and queue.heap[0] < end:
                services.append(service)
            if services:
                turns.append(services)
            yield key

    def _is_cleanup_frequent(self) -> bool:
        return sum([len(queue.heap) for queue in self._cleanup.values()]) >= FREQUENT_CLEANUP_TIMERS

    # ------------------------------------------------------------ reading the table

    def next_read_ms(self) -> int | None:
        """Return the time from which `read` has work to do."""
        if self._exhausted() is not None:
            return 0
        return None if self._cursor is None else due_ms_of(self._cursor) - READ_AHEAD_MS // 2

    def has_unread_due(self, now_ms: int) -> bool:
        """Return whether the reader is behind the clock."""
        return self._cursor is not None and due_ms_of(self._cursor) <= now_ms

    def read(self, now_ms: int) -> None:
        """Read a page for a queue that has run empty, and the next page at the cursor if it is time for that."""
        if (start := self._exhausted()) is not None:
            self._read_again(start)
        if self._cursor is not None and due_ms_of(self._cursor) - READ_AHEAD_MS // 2 <= now_ms:
            self._reach_ms = max(self._reach_ms, now_ms + READ_AHEAD_MS)
            keys, self._cursor = self._page(self._cursor, (self._reach_ms + 1).to_bytes(DUE_BYTES, "big"))
            for key in keys:
                self._enqueue(key)

    def _exhausted(self) -> bytes | None:
        """Return the horizon of the next queue that has timers only in the table."""
        return next((queue.horizon for queue in self._queues() if not queue.heap), None)

    def _read_again(self, start: bytes) -> None:
        """Read a page behind the cursor, for all short queues whose horizon is in it."""
        keys, following = self._page(start, self._cursor)
        if following is not None and self._cursor is not None and following >= self._cursor:
            following = None
        for queues in (self._work, self._cleanup):
            for service, queue in list(queues.items()):
                horizon = queue.horizon
                is_in_page = horizon is not None and start <= horizon and (following is None or horizon < following)
                if is_in_page and len(queue.heap) < self._page_rows:
                    queue.horizon = following
                    if not queue.heap:
                        del queues[service]
                        if following is not None:
                            queues[service] = queue  # Other queues that have run empty read first.
        for key in keys:
            self._enqueue(key)

    def _page(self, start: bytes, end: bytes | None) -> tuple[list[bytes], bytes | None]:
        """Return a page of keys from ``start`` and below ``end``, and the key after them, if any."""
        keys: list[bytes] = []
        for key, _ in self._storage.scan(t.TIMERS, b"", start):
            if len(keys) == self._page_rows or (end is not None and key >= end):
                return keys, key
            keys.append(key)
        return keys, None

    def _queues(self) -> tuple[_Queue, ...]:
        return (*self._work.values(), *self._cleanup.values())

    def _enqueue(self, key: bytes) -> None:
        """Put a timer into its service's queue, unless it is beyond that queue's horizon."""
        if key in self._held:
            return
        queues = self._cleanup if key[DUE_BYTES] in CLEANUP_KINDS else self._work
        if queues is self._cleanup and self._is_cleanup_keeping_up():
            service: Hashable = _ANY_SERVICE  # Nearly every invocation has such a timer, so it must be cheap.
        else:
            service = _service_of(self._storage, key[DUE_BYTES:])
        queue = queues.get(service) or queues.setdefault(service, _Queue(service))
        if queue.horizon is None or key < queue.horizon:
            heappush(queue.heap, key)
            self._held.add(key)
            if len(self._held) > self._in_memory:
                self._cut_longest()

    def _is_cleanup_keeping_up(self) -> bool:
        common = self._cleanup.get(_ANY_SERVICE)
        if common is None:
            return not self._cleanup
        return len(self._cleanup) == 1 and common.horizon is None and len(common.heap) < self._in_memory // 2

    def _cut_longest(self) -> None:
        """Leave the later half of the longest queue to the table. Each queue keeps its first timer."""
        queue = max(self._queues(), key=lambda each: len(each.heap))
        if kept := len(queue.heap) // 2:
            queue.heap.sort()
            queue.horizon = queue.heap[kept]
            self._held.difference_update(queue.heap[kept:])
            del queue.heap[kept:]


def _service_of(storage: Storage, timer: bytes) -> Hashable:
    """Return what names the queue of a timer."""
    kind, subject = timer[0], timer[1:-4]
    try:
        if kind == TimerKind.SCHEDULE:
            schedule = storage.get(t.SCHEDULES, b"", subject)
            return schedule and schedule.spec.target.service
        if kind == TimerKind.LIMIT:
            limit = storage.get(t.LIMITS, b"", subject)
            return limit and _LimitGroup(namespace_of(limit.name), limit.declared)
        if kind == TimerKind.EVENT_TIMEOUT:
            wait = storage.get(t.EVENT_WAITS, subject[:TOPIC_ID_BYTES], timer[1 + TOPIC_ID_BYTES :])
            return wait and wait.service
        if kind == TimerKind.GATHERING:
            gathering = storage.get(t.GATHERINGS, b"", subject)
            return gathering and gathering.latest.target.service
        if kind == TimerKind.EXPIRE_STATE:
            state = storage.get(t.EXPIRING, b"", timer)
            return state and t.service_of_group(state.group)
        if kind == TimerKind.EXPIRE_PROMISE:
            term = storage.get(t.PROMISE_TERMS, b"", timer)
            return term and term.workflow
        row = storage.get_invocation(t.sortable_id(subject))
    except StoreCorrupted:
        return _ANY_SERVICE  # Applying the timer reads the same row, and stops the partition.
    return row and row.target.service
