"""What a replica knows of a public log: the result of reading its entries from the beginning, or from a trim on.

A log whose first entries are gone is read from what is left. Entries name their own offsets, and the trim that freed
the first ones is still there, further on: it says what producers had done up to it. So when all entries that are
committed have been read, the state is whole; before that nobody relies on it.
"""

from __future__ import annotations

from array import array
from bisect import bisect_right

from holdfast_log.public.entry_format import RecordsHeader, Trim
from holdfast_log.public.producers import Producers

STRIDE_BYTES = 64 * 1024
STRIDE_ENTRIES = 64


class OffsetTable:
    """In which entry an offset lies: a sparse table, because it is kept in memory for the whole log.

    ::

        entries   | 7 | 8 | 9 |10 |11 |12 |13 |14 |      noted: 7 ▸ offset 0, 11 ▸ offset 90, 14 ▸ offset 131
        offset 95 lies in 11 or behind it: begin there and read on

    Entries without records (a leader's first, trims) are skipped. A place is noted every `STRIDE_BYTES` or
    `STRIDE_ENTRIES`, so whoever seeks reads little more than it needs."""

    def __init__(self) -> None:
        self._indexes = array("Q")
        self._offsets = array("Q")
        self._bytes = 0  # of entries since the last one that is noted
        self._entries = 0

    def __len__(self) -> int:
        return len(self._indexes)

    def note(self, index: int, first_offset: int, size: int) -> None:
        """Entry ``index``, which follows all that were noted, holds ``first_offset`` and what follows it."""
        self._bytes += size
        self._entries += 1
        if self._indexes and self._bytes <= STRIDE_BYTES and self._entries <= STRIDE_ENTRIES:
            return
        assert not self._indexes or (index > self._indexes[-1] and first_offset > self._offsets[-1])
        self._indexes.append(index)
        self._offsets.append(first_offset)
        self._bytes = self._entries = 0

    def seek(self, offset: int) -> int | None:
        """The index of an entry in or before which ``offset`` does not begin later: read on from there. None when no
        entry was noted."""
        position = bisect_right(self._offsets, offset) - 1
        if position < 0:
            return self._indexes[0] if self._indexes else None
        return self._indexes[position]

    def trim(self, before_offset: int) -> None:
        """Forget the places that only lead to records before ``before_offset``."""
        position = max(0, bisect_right(self._offsets, before_offset) - 1)
        del self._indexes[:position], self._offsets[:position]

    def clear(self) -> None:
        """No record is left: the next one is noted wherever it lies."""
        del self._indexes[:], self._offsets[:]
        self._bytes = self._entries = 0


class LogState:
    """Offsets from ``first_offset`` to ``next_offset`` (exclusive) can be read."""

    def __init__(self, *, whole: bool) -> None:
        """``whole``: it will be given every entry from the very first on."""
        self.first_offset = 0
        self.next_offset = 0
        self.offsets = OffsetTable()
        self.producers = Producers()
        self.whole = whole
        """It has been given every entry that counts."""
        self._begun = whole  # the offset of the first entry is known

    def take_records(self, index: int, header: RecordsHeader, size: int) -> None:
        """Entry ``index`` of ``size`` bytes."""
        if not self._begun:
            self._begun = True
            self.first_offset = self.next_offset = header.first_offset
        assert header.first_offset == self.next_offset, f"entry {index} begins at {header.first_offset}, " + str(self)
        if header.count:
            self.offsets.note(index, header.first_offset, size)
        self.producers.take_all(header)
        self.next_offset += header.count

    def take_trim(self, index: int, trim: Trim) -> int:
        """Entry ``index``. Returns up to which index entries are not needed any more."""
        if self._begun:
            assert trim.next_offset == self.next_offset, f"the trim in entry {index} was for {trim.next_offset}, {self}"
        else:  # no record is left, even if this trim spares some: one that went further came just before it
            self.first_offset = trim.next_offset
        if not self.whole:
            self._begun = self.whole = True
            self.next_offset = trim.next_offset
            self.producers = Producers.decode(trim.producers)
        self.first_offset = max(self.first_offset, min(trim.before_offset, self.next_offset))
        if self.first_offset == self.next_offset:
            self.offsets.clear()
            return index - 1
        found = self.offsets.seek(self.first_offset)
        self.offsets.trim(self.first_offset)
        return index - 1 if found is None else min(found, index) - 1

    def __str__(self) -> str:
        return f"this replica has offsets {self.first_offset} to {self.next_offset}"
