"""Tracks the newest invocations of a led partition, so that queries for them need not sort a million rows.

Invocations of the current term are recorded as they are created. Earlier ones come from the new leader's first scan.
"""

from __future__ import annotations

import heapq
from collections import deque
from itertools import chain, islice

from holdfast_partition_processor.model.invocation import Invocation

KEPT = 2_000
NOT_KNOWN = 1 << 62
"""A time that is later than the creation of any invocation."""
Began = tuple[int, bytes]
"""An invocation's creation time and id."""


class RecentInvocations:
    def __init__(self) -> None:
        self._fresh: deque[Began] = deque(maxlen=KEPT)
        self._older: list[Began] = []  # A heap of the newest rows from the scan, the oldest first.
        self.is_read = False
        """Whether the first scan has covered all rows."""

    def began(self, row: Invocation) -> None:
        """Record a new invocation. One that has not started may be reported again, which is ignored."""
        if row.created_ms == row.modified_ms:
            self._fresh.append((row.created_ms, row.id))

    def found(self, row: Invocation) -> None:
        """Record a row from the first scan."""
        if len(self._older) < KEPT:
            heapq.heappush(self._older, (row.created_ms, row.id))
        elif row.created_ms > self._older[0][0]:
            heapq.heapreplace(self._older, (row.created_ms, row.id))

    @property
    def complete_after_ms(self) -> int:
        """The time after which no created invocation is missing here; -1 if none is missing at all."""
        if len(self._fresh) == KEPT or (self._fresh and not self.is_read):
            return self._fresh[0][0]
        if not self.is_read:
            return NOT_KNOWN
        return self._older[0][0] if len(self._older) == KEPT else -1

    def after(self, began_ms: int) -> list[bytes] | None:
        """Return the ids of the invocations created after this time, or None if some may be missing here."""
        if began_ms < self.complete_after_ms:
            return None
        return list({each: None for began, each in chain(self._fresh, self._older) if began > began_ms})

    def newest(self, limit: int) -> tuple[int, list[Began]]:
        """Return a time, and about ``limit`` of the newest invocations, unordered and possibly with duplicates.

        They include all invocations created after that time. It is -1 if they are all that exist.
        """
        if limit < len(self._fresh):
            found = list(islice(reversed(self._fresh), limit))
            return found[-1][0], found
        found = heapq.nlargest(limit, chain(self._fresh, self._older))
        return max(self.complete_after_ms, found[-1][0] if len(found) == limit else -1), found
