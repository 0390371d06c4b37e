"""The queue of a log producer's unacknowledged records. It numbers them, batches them, and resends from the oldest.

::

    add ─▶ unsent ─▶ next_batch ─▶ sent ─▶ acknowledged ─▶ each group receives its offset
              ▲                      │
              └─────── rewind ───────┘   the connection broke, or the leader changed

A group holds the records of one append call. They always travel in one request, also when resent, so the log stores all
of them contiguously, or none. A record retains its sequence number until it is known whether the log has it, so
resending never stores a record twice.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import Protocol

BATCH_BYTES = 1024 * 1024
"""Maximum size of the records in one request, unless a single group is larger. It bounds the delay of later groups."""
BATCH_RECORDS = 16_384


class OffsetFuture(Protocol):
    """The part of a future's interface that a group uses to deliver its offset."""

    def done(self) -> bool: ...
    def set_result(self, result: int, /) -> None: ...
    def set_exception(self, error: BaseException, /) -> None: ...


class Group:
    """The records of one append call. ``attempts`` counts the connections on which they were sent, and ``since`` is the
    loop time at which they were added.
    """

    __slots__ = ("answer", "attempts", "count", "first_sequence", "records", "since", "size")

    def __init__(self, records: Sequence[bytes], size: int, answer: OffsetFuture, since: float) -> None:
        self.records = records
        self.count = len(records)
        self.size = size
        self.answer = answer
        self.since = since
        self.first_sequence = 0
        self.attempts = 0

    def complete(self, offset: int) -> None:
        if not self.answer.done():  # The caller may have cancelled.
            self.answer.set_result(offset)

    def fail(self, error: BaseException) -> None:
        if not self.answer.done():
            self.answer.set_exception(error)


class AppendQueue:
    """Groups in sequence order, the sent ones before the unsent. ``next_sequence`` is for the next added record."""

    def __init__(self) -> None:
        self.next_sequence = 0
        self.bytes = 0
        self._sent: deque[Group] = deque()
        self._unsent: deque[Group] = deque()
        self._requests: deque[int] = deque()  # The end sequence (exclusive) of each unacknowledged request.

    def __bool__(self) -> bool:
        return bool(self._sent or self._unsent)

    @property
    def has_unsent(self) -> bool:
        return bool(self._unsent)

    @property
    def requests_in_flight(self) -> int:
        return len(self._requests)

    @property
    def oldest(self) -> Group | None:
        if self._sent:
            return self._sent[0]
        return self._unsent[0] if self._unsent else None

    def groups(self) -> list[Group]:
        """Return all groups in sequence order."""
        return [*self._sent, *self._unsent]

    def add(self, group: Group) -> None:
        group.first_sequence = self.next_sequence
        self.next_sequence += group.count
        self.bytes += group.size
        self._unsent.append(group)

    def next_batch(self) -> tuple[int, list[bytes]]:
        """Return the first sequence and the records of the next request. Requires `has_unsent`."""
        first, records, size = self._unsent[0].first_sequence, list[bytes](), 0
        while self._unsent:
            group = self._unsent[0]
            size += group.size
            if records and (size > BATCH_BYTES or len(records) + group.count > BATCH_RECORDS):
                break
            self._sent.append(self._unsent.popleft())
            group.attempts += 1
            records += group.records
        self._requests.append(first + len(records))
        return first, records

    def acknowledged(self, first_sequence: int, count: int, first_offset: int) -> bool:
        """Complete the groups that the log has stored. Return False unless the range covers the oldest sent groups
        exactly.
        """
        end = first_sequence + count
        while self._sent and self._sent[0].first_sequence < end:
            group = self._sent[0]
            if not first_sequence <= group.first_sequence <= end - group.count:
                return False
            self._sent.popleft()
            self.bytes -= group.size
            group.complete(first_offset + group.first_sequence - first_sequence)
        while self._requests and self._requests[0] <= end:
            self._requests.popleft()
        return True

    def rewind(self) -> None:
        """Mark all groups as unsent, because no more responses will arrive on the old stream."""
        self._sent.extend(self._unsent)
        self._sent, self._unsent = deque(), self._sent
        self._requests.clear()

    def remove(self, unwanted: Callable[[Group], bool], error: BaseException) -> None:
        """Fail the matching groups with ``error`` and renumber those behind them. Call `rewind` first.

        Unless it is certain that none of these groups is in the log, the caller must then call `renumber`.
        """
        assert not self._sent, "rewind comes first"
        if not self._unsent:
            return
        removed = [group for group in self._unsent if unwanted(group)]
        first_sequence = self._unsent[0].first_sequence
        self._unsent = deque(group for group in self._unsent if not unwanted(group))
        self.renumber(first_sequence)
        for group in removed:
            group.fail(error)

    def renumber(self, first_sequence: int) -> None:
        """Renumber the queued records, starting at ``first_sequence``."""
        assert not self._sent, "rewind comes first"
        groups, self._unsent = self._unsent, deque()
        self.next_sequence, self.bytes = first_sequence, 0
        for group in groups:
            self.add(group)
