"""A cache for SQL queries that count rows: the counts of key ranges of a table, valid until a write touches the range.

Rows are counted by *kind*, a class of rows that are equivalent for the query; see `stored_table.Kinds`. A query that
counts a million invocations every few seconds then reads only the changed ranges. Readers run in their own threads and
see the file as of their LMDB transaction, so the writer may be ahead of them::

    transactions     5 ────────── 6 ────────── 7
    reader of 5           counts a range
    writer                     7 is about to write to it: the count is evicted, or not stored when it arrives
    reader of 6                        uses a cached count only if it was made at 6 or before
"""

from __future__ import annotations

import time
from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Iterable, Mapping
from threading import Lock
from typing import Any, NamedTuple

KindCounts = list[tuple[Any, int]]
"""Pairs of a representative row and the number of rows of its kind. A kind may occur several times."""

KINDS_MAX = 32
"""A range with more kinds is not cached, or the cache would be a second copy of the table."""
QUERIES_MAX = 4
WRITES_MAX = 16
"""Number of write transactions whose keys are remembered. The counts of an older reader are not cached."""
IDLE_SECONDS = 60.0
"""The cache is cleared this long after the last query, so that writes no longer have to maintain it."""


class CountedRange(NamedTuple):
    """The counts of a key range. The range starts at the key under which it is cached."""

    end: bytes
    seen: int
    """The id of the transaction in which the range was counted."""
    found: KindCounts


class CountCache:
    """A thread-safe cache of counts for one table."""

    def __init__(self) -> None:
        self._lock = Lock()
        self._parts: dict[object, dict[bytes, CountedRange]] = {}
        """The ranges of each query, which never overlap. The most recently used query is last."""
        self._written: deque[tuple[int, list[bytes]]] = deque(maxlen=WRITES_MAX)
        """The sorted keys that each recent transaction wrote, oldest transaction first."""
        self._written_since = 0
        """`_written` covers all transactions after this one."""
        self._queried_at = 0.0

    def lookup(self, query: object, seen: int) -> dict[bytes, CountedRange]:
        """Return the cached ranges that are valid for a reader of transaction ``seen``."""
        with self._lock:
            self._queried_at = time.monotonic()
            parts = self._parts[query] = self._parts.pop(query, {})
            if len(self._parts) > QUERIES_MAX:
                del self._parts[next(iter(self._parts))]
            return {begin: part for begin, part in parts.items() if part.seen <= seen}

    def store(self, query: object, counted: Mapping[bytes, CountedRange]) -> None:
        """Cache the counted ranges that no later transaction has written to."""
        with self._lock:
            parts = self._parts.get(query)
            if parts is None:
                return
            parts.update((begin, part) for begin, part in counted.items() if self._is_unchanged(begin, part))
            end = b""
            for begin in sorted(parts):
                if begin < end:
                    del parts[begin]
                else:
                    end = parts[begin].end

    def _is_unchanged(self, begin: bytes, part: CountedRange) -> bool:
        """Return whether the range is known not to have been written since it was counted."""
        return part.seen >= self._written_since and not any(
            transaction > part.seen and is_between(keys, begin, part.end) for transaction, keys in self._written
        )

    def invalidate(self, transaction: int, keys: Iterable[bytes]) -> None:
        """Evict the ranges that contain ``keys``. It must be called before ``transaction`` commits."""
        with self._lock:
            if not self._parts or time.monotonic() > self._queried_at + IDLE_SECONDS:
                self._parts.clear()
                self._written.clear()
                self._written_since = transaction
                return
            if len(self._written) == WRITES_MAX:
                self._written_since = self._written[0][0]
            written = sorted(keys)
            self._written.append((transaction, written))
            for parts in self._parts.values():
                begins = sorted(parts)
                last_end = parts[begins[-1]].end if begins else b""
                for key in written[: bisect_left(written, last_end)]:  # Most keys are new, and follow all ranges.
                    position = bisect_right(begins, key) - 1
                    if position >= 0 and begins[position] in parts and key < parts[begins[position]].end:
                        del parts[begins[position]]


def is_between(keys: list[bytes], begin: bytes, end: bytes) -> bool:
    """Return whether any of the sorted ``keys`` is in the range from ``begin`` to before ``end``."""
    position = bisect_left(keys, begin)
    return position < len(keys) and keys[position] < end
