"""Tracks the newest invocations of a led partition, so that queries for them need not sort a million rows.

Invocations of the current term are recorded as they are created. Earlier ones come from the new leader's first scan.
"""

from __future__ import annotations

import heapq
from bisect import insort
from collections import deque
from itertools import chain, islice
from operator import itemgetter

from holdfast_partition_processor.model.invocation import Invocation

RETAINED_MAX = 2_000
END_OF_TIME_MS = 1 << 62
"""A time that is later than the creation of any invocation."""
Creation = tuple[int, bytes]
"""An invocation's creation time and id."""


class RecentInvocations:
    """The creation times and ids of a partition's newest invocations, for one term of its leader."""

    def __init__(self) -> None:
        self._created: deque[Creation] = deque(maxlen=RETAINED_MAX)
        self._older: list[Creation] = []  # A heap of the newest rows from the scan, the oldest first.
        self.is_scanned = False
        """Whether the first scan has covered all rows."""

    def created(self, row: Invocation) -> None:
        """Record a new invocation. One that has not started may be reported again, which is ignored."""
        if row.created_ms == row.modified_ms:
            self._created.append((row.created_ms, row.id))

    def copied(self, row: Invocation) -> None:
        """Record a new row with an earlier creation time."""
        if not self._created or row.created_ms < self._created[0][0]:
            self.found(row)
            return
        if len(self._created) == RETAINED_MAX:
            self._created.popleft()
        insort(self._created, (row.created_ms, row.id), key=itemgetter(0))

    def found(self, row: Invocation) -> None:
        """Record a row from the first scan."""
        if len(self._older) < RETAINED_MAX:
            heapq.heappush(self._older, (row.created_ms, row.id))
        elif row.created_ms > self._older[0][0]:
            heapq.heapreplace(self._older, (row.created_ms, row.id))

    @property
    def complete_after_ms(self) -> int:
        """The time after which no created invocation is missing here; -1 if none is missing at all."""
        if len(self._created) == RETAINED_MAX or (self._created and not self.is_scanned):
            return self._created[0][0]
        if not self.is_scanned:
            return END_OF_TIME_MS
        return self._older[0][0] if len(self._older) == RETAINED_MAX else -1

    def after(self, created_ms: int) -> list[bytes] | None:
        """Return the ids of the invocations created after this time, or None if some may be missing here."""
        if created_ms < self.complete_after_ms:
            return None
        return list({each: None for created, each in chain(self._created, self._older) if created > created_ms})

    def newest(self, limit: int) -> tuple[int, list[Creation]]:
        """Return a time, and about ``limit`` of the newest invocations, unordered and possibly with duplicates.

        They include all invocations created after that time. It is -1 if they are all that exist.
        """
        if limit < len(self._created):
            found = list(islice(reversed(self._created), limit))
            return found[-1][0], found
        found = heapq.nlargest(limit, chain(self._created, self._older))
        return max(self.complete_after_ms, found[-1][0] if len(found) == limit else -1), found
