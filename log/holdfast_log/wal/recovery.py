"""The recovery scan: from the bytes of the segments to what is durable. Pure; `wal` reads the files.

The question that matters is what to do where a flush can't be read. A crash in the middle of a write leaves a *torn
tail*, which nobody was promised and which is cut. *Damage* of something that was durable must never be cut. They are
told apart by what `flush` guarantees: flush n + 1 is begun only after flush n is durable, on space that holds zeros.

* Anything but zeros behind flush n, in its segment or in a later one: flush n was durable, so this is damage.
* Otherwise flush n is the last one. If a sector of it is all zeros, or its very end is: the write did not get there, so
  it is torn. If every sector arrived and it still does not check: damage.

A flush that happens to hold a sector of zeros of its own, is the last one and is then damaged counts as torn; `close`
writes a last empty flush for this reason, so that it can happen only after a crash.
"""

from __future__ import annotations

import msgspec

from holdfast_log.record import (
    ENTRY_KIND_MAX,
    FLAG_MOVED,
    KNOWN_KINDS,
    BadRecord,
    RecordKind,
    ScannedRecord,
    decode_records,
    run_end,
)
from holdfast_log.types import FormatTooNew, WalCorrupted
from holdfast_log.wal.flush import FLUSH_HEADER_BYTES, SECTOR_BYTES, FlushHeader, decode_flush_header, flush_span
from holdfast_log.wal.partition_index import LiveBytes, PartitionIndex

_ZERO_SECTOR = bytes(SECTOR_BYTES)
_ZEROS = bytes(64 * 1024)


class TornTail(msgspec.Struct, frozen=True):
    """What an unfinished flush left: not zeros from ``start`` to ``end``."""

    path: str
    sequence: int
    start: int
    end: int


class LastFlush(msgspec.Struct, frozen=True):
    """Where the last whole one lies."""

    sequence: int
    start: int
    end: int


class Recovery:
    """Give `scan` the segments in their order, then call `finish`."""

    def __init__(self, seed: int) -> None:
        self.indexes: dict[int, PartitionIndex] = {}
        self.live_bytes = LiveBytes()
        self.next_flush = 1
        self.chain = 0  # the checksum of the last record
        self.torn: TornTail | None = None
        self.last_flush: LastFlush | None = None
        self._bad: BadRecord | None = None  # where and why the torn flush could not be read
        self._seed = seed
        self._last_sequence = 0

    def scan(self, path: str, sequence: int, data: bytes, size: int) -> int:
        """Take in one segment of ``size`` bytes, of which those behind ``data`` are zeros; returns where its last whole
        flush ends. Raises WalCorrupted."""
        follows = sequence == self._last_sequence + 1
        position = SECTOR_BYTES
        while True:
            try:
                found, span = self._read_flush(data, position, follows)
            except BadRecord as error:
                end = _end_of_content(data, position)
                if end > position:
                    if len(data) < size:  # only a torn flush ends with zeros, which were left out
                        data = data.ljust(size, b"\0")
                        continue
                    self._judge(path, sequence, data, position, end, error, follows)
                break
            self._take_in(path, sequence, found)
            self.last_flush = LastFlush(sequence, position, position + span)
            position += span
            follows = True
        self._last_sequence = sequence
        return position

    def finish(self) -> None:
        """Check that nothing is missing. Raises WalCorrupted."""
        for partition, index in sorted(self.indexes.items()):
            missing = index.first_missing()
            if missing is not None:
                what = f"entry {missing} of partition {partition} is in no segment; was one removed?"
                raise WalCorrupted("(all)", 0, what)
            if index.commit > index.last:
                what = f"partition {partition} has committed entry {index.commit}, but ends at {index.last}"
                raise WalCorrupted("(all)", 0, what)

    # ------------------------------------------------------------ one flush

    def _read_flush(self, data: bytes, position: int, follows: bool) -> tuple[list[ScannedRecord], int]:
        """The records of the flush at ``position`` and the bytes it takes. Raises BadRecord."""
        header = decode_flush_header(data, position, self._seed)
        if header is None:
            raise BadRecord(position, "there is no flush header")
        if not self._is_next(header, follows):
            raise BadRecord(position, f"this is flush {header.number}, expected was {self.next_flush}")
        span = flush_span(header.body_bytes)
        if position + span > len(data):
            raise BadRecord(position, "the flush reaches beyond the end of the file")
        start = position + FLUSH_HEADER_BYTES
        chain = self.chain if follows else None
        found, last_crc = decode_records(data, start, start + header.body_bytes, chain, self._seed)
        if len(found) != header.records or last_crc != header.last_crc:
            raise BadRecord(position, "the records are not those that the flush header announces")
        self.next_flush = header.number + 1
        self.chain = last_crc
        return found, span

    def _take_in(self, path: str, sequence: int, found: list[ScannedRecord]) -> None:
        if self.torn is not None:
            raise self._damage_behind_torn()
        indexes = self.indexes
        position, end = 0, 0
        while (position := end) < len(found):
            record, end = found[position], run_end(found, position)
            if record.kind == RecordKind.CLOSED:
                continue
            if record.kind not in KNOWN_KINDS:
                what = f"{path} holds a record of kind {record.kind} at offset {record.offset}"
                raise FormatTooNew(f"{what}, which this release does not know; use a newer release")
            index = indexes.get(record.partition)
            if index is None:
                index = indexes[record.partition] = PartitionIndex(self.live_bytes)
            if record.kind <= ENTRY_KIND_MAX and record.index > index.last + 1 and not record.flags & FLAG_MOVED:
                what = f"entry {record.index} of partition {record.partition} follows entry {index.last}"
                raise WalCorrupted(path, record.offset, what)
            if end > position + 1 and record.index >= index.first:
                sizes = [each.size for each in found[position:end]]
                index.append_run(record.term, record.index, sequence, record.offset, sizes)
            else:
                end = position + 1
                index.take(record, sequence, record.offset, record.size)

    # ------------------------------------------------------------ torn or damaged

    def _judge(
        self, path: str, sequence: int, data: bytes, position: int, end: int, error: BadRecord, follows: bool
    ) -> None:
        """What lies from ``position`` to ``end`` is no flush: a torn tail, or damage."""
        if self.torn is not None:
            raise self._damage_behind_torn()
        if not self._is_torn(data, position, end, follows):
            raise WalCorrupted(path, error.offset, str(error))
        self.torn = TornTail(path, sequence, position, end)
        self._bad = error

    def _is_torn(self, data: bytes, position: int, end: int, follows: bool) -> bool:
        """Whether what lies from ``position`` to ``end``, with zeros behind it, can be an unfinished flush."""
        header = decode_flush_header(data, position, self._seed)
        if header is None:
            return self._header_is_torn(data, position, end)
        flush_end = position + flush_span(header.body_bytes)
        if not self._is_next(header, follows) or end > flush_end or flush_end > len(data):
            return False
        sectors = range(position, flush_end, SECTOR_BYTES)
        return data[flush_end - 1] == 0 or any(data[at : at + SECTOR_BYTES] == _ZERO_SECTOR for at in sectors)

    def _header_is_torn(self, data: bytes, position: int, end: int) -> bool:
        if data[position] != 0:
            return end < position + FLUSH_HEADER_BYTES  # written up to somewhere in the header, and nothing behind it
        # The first sector did not arrive, or a recovery before this one was zeroing it; others are there, which is all
        # right unless one of them begins a later flush.
        behind = range(position + SECTOR_BYTES, end, SECTOR_BYTES)
        return all(decode_flush_header(data, at, self._seed) is None for at in behind)

    def _is_next(self, header: FlushHeader, follows: bool) -> bool:
        """Numbers have no gaps, but for segments in between that were removed."""
        return header.number == self.next_flush or (not follows and header.number > self.next_flush)

    def _damage_behind_torn(self) -> WalCorrupted:
        assert self.torn is not None
        assert self._bad is not None
        return WalCorrupted(self.torn.path, self._bad.offset, f"{self._bad}, and a later segment was begun")


def _end_of_content(data: bytes, position: int) -> int:
    """Behind the last byte that is not zero, ``position`` if there is none. In pieces: it may be a whole segment."""
    end = len(data)
    while end > position:
        start = max(position, end - len(_ZEROS))
        piece = data[start:end]
        if not _ZEROS.startswith(piece):  # compares a hundred times as fast as `rstrip` looks
            return start + len(piece.rstrip(b"\0"))
        end = start
    return position
