"""A replica's state of a public log, built by reading its entries from the first one or from a trim point.

A trimmed log is rebuilt from its remaining entries. Each entry carries its own offsets, and the trim entry that freed
the earlier ones is still in the log, with the producers' state up to that point. The state is therefore complete once
all committed entries have been read, and is not used before that.

A *trim* discards the oldest records.
The *producers' state* is each writer's next sequence number, by which repeated appends are detected.
"""

from __future__ import annotations

from array import array
from bisect import bisect_right

from holdfast_log.public.entry_format import RecordsHeader, Trim
from holdfast_log.public.producers import Producers

STRIDE_BYTES = 64 * 1024
STRIDE_ENTRIES = 64


class OffsetTable:
    """A sparse map from offsets to entries. It is sparse because it stays in memory for the whole log.

    ::

        entries   | 7 | 8 | 9 |10 |11 |12 |13 |14 |      stored: 7 ▸ offset 0, 11 ▸ offset 90, 14 ▸ offset 131
        offset 95 is in entry 11 or later: start there and read on

    Entries without records (a leader's first entry, trims) are skipped. One entry is stored every `STRIDE_BYTES` or
    `STRIDE_ENTRIES`, so a seek reads little more than it needs.
    """

    def __init__(self) -> None:
        self._indexes = array("Q")
        self._offsets = array("Q")
        self._bytes = 0  # bytes of the entries since the last stored one
        self._entries = 0

    def __len__(self) -> int:
        return len(self._indexes)

    def note(self, index: int, first_offset: int, size: int) -> None:
        """Add the next entry, ``index``, whose records start at ``first_offset``."""
        self._bytes += size
        self._entries += 1
        if self._indexes and self._bytes <= STRIDE_BYTES and self._entries <= STRIDE_ENTRIES:
            return
        assert not self._indexes or (index > self._indexes[-1] and first_offset > self._offsets[-1])
        self._indexes.append(index)
        self._offsets.append(first_offset)
        self._bytes = self._entries = 0

    def seek(self, offset: int) -> int | None:
        """Return the index of the entry from which to read on to find ``offset``, or None if the table is empty."""
        position = bisect_right(self._offsets, offset) - 1
        if position < 0:
            return self._indexes[0] if self._indexes else None
        return self._indexes[position]

    def trim(self, before_offset: int) -> None:
        """Drop the rows that lead only to records before ``before_offset``."""
        position = max(0, bisect_right(self._offsets, before_offset) - 1)
        del self._indexes[:position], self._offsets[:position]

    def clear(self) -> None:
        """Empty the table when no record is left, so that the next entry is always stored."""
        del self._indexes[:], self._offsets[:]
        self._bytes = self._entries = 0


class LogState:
    """The bounds, offset table and producers of a log. ``first_offset`` to ``next_offset`` (exclusive) are readable."""

    def __init__(self, *, whole: bool) -> None:
        """``whole`` is whether the state will receive every entry from the log's very first one."""
        self.first_offset = 0
        self.next_offset = 0
        self.offsets = OffsetTable()
        self.producers = Producers()
        self.whole = whole
        """Whether the state is complete: it has received the log's first entry, or a trim."""
        self._first_offset_known = whole  # whether the first offset is known

    def apply_records(self, index: int, header: RecordsHeader, size: int) -> None:
        """Apply the records of entry ``index``, whose payload has ``size`` bytes."""
        if not self._first_offset_known:
            self._first_offset_known = True
            self.first_offset = self.next_offset = header.first_offset
        assert header.first_offset == self.next_offset, f"entry {index} starts at {header.first_offset}, " + str(self)
        if header.count:
            self.offsets.note(index, header.first_offset, size)
        self.producers.record_entry(header)
        self.next_offset += header.count

    def apply_trim(self, index: int, trim: Trim) -> int:
        """Apply the trim in entry ``index``, and return the index up to which entries are no longer needed."""
        if self._first_offset_known:
            assert trim.next_offset == self.next_offset, f"the trim in entry {index} was for {trim.next_offset}, {self}"
        else:  # no record is left, even if this trim spares some: a trim that went further preceded it
            self.first_offset = trim.next_offset
        if not self.whole:
            self._first_offset_known = self.whole = True
            self.next_offset = trim.next_offset
            self.producers = Producers.decode(trim.producers, is_dated=trim.is_dated)
        self.first_offset = max(self.first_offset, min(trim.before_offset, self.next_offset))
        if self.first_offset == self.next_offset:
            self.offsets.clear()
            return index - 1
        found = self.offsets.seek(self.first_offset)
        self.offsets.trim(self.first_offset)
        return index - 1 if found is None else min(found, index) - 1

    def __str__(self) -> str:
        return f"this replica has offsets {self.first_offset} to {self.next_offset}"
