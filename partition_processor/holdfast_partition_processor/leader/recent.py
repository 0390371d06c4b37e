"""The newest invocations of a led partition: no table is ordered by time, and to sort a million rows takes long.

What begins now is written down; what was there before comes from the rows that a new leader reads once.
"""

from __future__ import annotations

import heapq
from collections import deque
from itertools import chain, islice

from holdfast_partition_processor.model.invocation import Invocation

KEPT = 2_000
NOT_KNOWN = 1 << 62
"""No invocation began later."""
Began = tuple[int, bytes]
"""When, and which."""


class RecentInvocations:
    def __init__(self) -> None:
        self._fresh: deque[Began] = deque(maxlen=KEPT)
        self._older: list[Began] = []  # a heap, the oldest first
        self.is_read = False
        """Whether all rows were looked at that were there before."""

    def began(self, row: Invocation) -> None:
        """Whatever does not run yet may come again: only in the moment in which it was made it is new."""
        if row.created_ms == row.modified_ms:
            self._fresh.append((row.created_ms, row.id))

    def found(self, row: Invocation) -> None:
        if len(self._older) < KEPT:
            heapq.heappush(self._older, (row.created_ms, row.id))
        elif row.created_ms > self._older[0][0]:
            heapq.heapreplace(self._older, (row.created_ms, row.id))

    @property
    def complete_after_ms(self) -> int:
        """None is missing here that began later; -1: these are all."""
        if len(self._fresh) == KEPT or (self._fresh and not self.is_read):
            return self._fresh[0][0]
        if not self.is_read:
            return NOT_KNOWN
        return self._older[0][0] if len(self._older) == KEPT else -1

    def after(self, began_ms: int) -> list[bytes] | None:
        """Which began later than that. None: not all of them are here."""
        if began_ms < self.complete_after_ms:
            return None
        return list({each: None for began, each in chain(self._fresh, self._older) if began > began_ms})

    def newest(self, limit: int) -> tuple[int, list[Began]]:
        """About so many if there are more, in no order, some of them twice; before them the time after which none is
        missing among them, -1: these are all."""
        if limit < len(self._fresh):
            found = list(islice(reversed(self._fresh), limit))
            return found[-1][0], found
        found = heapq.nlargest(limit, chain(self._fresh, self._older))
        return max(self.complete_after_ms, found[-1][0] if len(found) == limit else -1), found
