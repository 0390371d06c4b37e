"""A cache of the latest committed entries, so that readers at the end of a log need no disk reads."""

from __future__ import annotations

from bisect import bisect_right

import msgspec

from holdfast_log.public.entry_format import RecordsHeader

COMPACT_MIN = 1024


class StoredRecords(msgspec.Struct, frozen=True):
    """One entry with records."""

    index: int
    header: RecordsHeader
    payload: bytes

    @property
    def end_offset(self) -> int:
        return self.header.first_offset + self.header.count


class RecentEntries:
    """A contiguous range of entries that always ends with the newest."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._bytes = 0
        self._entries: list[StoredRecords] = []
        self._offsets: list[int] = []  # the first offset of each entry
        self._start = 0  # entries before this position are evicted; the lists are compacted occasionally

    def add(self, entry: StoredRecords) -> None:
        self._entries.append(entry)
        self._offsets.append(entry.header.first_offset)
        self._bytes += len(entry.payload)
        while self._bytes > self._bytes_max and self._start < len(self._entries) - 1:
            self._bytes -= len(self._entries[self._start].payload)
            self._entries[self._start] = _DROPPED
            self._start += 1
        if self._start > COMPACT_MIN and self._start > len(self._entries) // 2:
            del self._entries[: self._start], self._offsets[: self._start]
            self._start = 0

    def find(self, offset: int) -> StoredRecords | None:
        """Return the entry that holds ``offset``, or None if it is not cached."""
        position = bisect_right(self._offsets, offset, self._start) - 1
        if position < self._start:
            return None
        entry = self._entries[position]
        return entry if offset < entry.end_offset else None

    def clear(self) -> None:
        self._entries, self._offsets, self._start, self._bytes = [], [], 0, 0


_DROPPED = StoredRecords(0, RecordsHeader(first_offset=0, count=0, appends=(), lengths_at=0), b"")
