"""What partition 0 remembers of the content of a producer's sequence, to tell a resent sequence from another one.

A *mark* holds the digests of one record. A sequence keeps the marks of its first records, of its last one, and of ever
fewer in between::

    offsets   0 1 2 … 15  17  20  23 … 7,340     8,258     9,291   9,999

The first and the last alone would miss a shorter file that has the same heading. A mark for each record would grow
without bound, since a producer is never forgotten.
"""

from __future__ import annotations

import msgspec

OPENING_MARKS = 16
"""So many of a sequence's first records all keep their marks."""
SPACING = 8
"""A later mark is kept if it is this fraction further from the first than the one before it. That leaves about 110
marks of a million consecutive offsets, and never more than 400."""


class Mark(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The fields are those of ``RecordDigests`` in ingress.proto."""

    offset: int
    digest: int
    span: int
    running: int

    def contradicts(self, other: Mark) -> bool:
        """Return whether two marks of one offset prove that the record, or one before it, has other content."""
        return self.digest != other.digest or (self.span == other.span and self.running != other.running)


class SequenceMarks(msgspec.Struct, frozen=True, array_like=True):
    marks: tuple[Mark, ...] = ()
    """By ascending offset. The opening marks are stored before their records, and the others after them."""
    durable: int | None = None
    """The offset up to which all records are known to be stored."""


class MarkRecords(msgspec.Struct, frozen=True, array_like=True, tag=190):
    """Adds to a producer's `SequenceMarks`. Without anything to add, the reply's detail is that row, as JSON."""

    producer: bytes
    namespace: str
    added: SequenceMarks | None = None
    request: int = 0


def add_mark(marks: list[Mark], mark: Mark) -> None:
    """Append a mark that lies beyond all others. It replaces the last one, unless that is to be kept."""
    if marks and mark.offset <= marks[-1].offset:
        return
    if len(marks) > OPENING_MARKS:
        first, kept, last = marks[0].offset, marks[-2].offset, marks[-1].offset
        if (last - kept) * SPACING < kept - first:
            marks.pop()
    marks.append(mark)
