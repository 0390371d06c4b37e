"""The recovery scan, which derives the durable state from the bytes of the segments. Pure; `wal` reads the files.

The hard question is what an unreadable flush means. A crash during a write leaves a *torn tail*, which was never
acknowledged and is discarded. *Damage* to durable data must never be discarded. The scan distinguishes them by a
guarantee of `flush`: flush n + 1 starts only after flush n is durable, in space that holds zeros.

* If anything but zeros follows flush n, in its segment or a later one, then flush n was durable: this is damage.
* Otherwise flush n is the last one. If one of its sectors is all zeros, or its last byte is zero, the write did not
  complete and the flush is torn. If every sector was written and the checksum still fails, this is damage.

A damaged last flush that happens to contain a sector of zeros counts as torn. A node therefore writes one last empty
flush when it closes, so that this can happen only after a crash.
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
    """The non-zero bytes, from ``start`` to ``end``, that an unfinished flush left behind."""

    path: str
    sequence: int
    start: int
    end: int


class LastFlush(msgspec.Struct, frozen=True):
    """The location of the last complete flush."""

    sequence: int
    start: int
    end: int


class Recovery:
    """One recovery scan. Pass the segments to `scan` in order, then call `finish`."""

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
        """Index one segment and return the offset where its last complete flush ends. Raises WalCorrupted.

        The segment has ``size`` bytes; those after ``data`` are zeros.
        """
        follows = sequence == self._last_sequence + 1
        position = SECTOR_BYTES
        while True:
            try:
                found, span = self._read_flush(data, position, follows)
            except BadRecord as error:
                end = _end_of_content(data, position)
                if end > position:
                    if len(data) < size:  # only a torn flush can end with zeros, which `data` omits
                        data = data.ljust(size, b"\0")
                        continue
                    self._classify_unreadable(
                        path, sequence, data, position=position, end=end, error=error, follows=follows
                    )
                break
            self._index_records(path, sequence, found)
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
                detail = f"entry {missing} of partition {partition} is in no segment; was one removed?"
                raise WalCorrupted("(all)", 0, detail)
            if index.commit > index.last:
                detail = f"partition {partition} has committed entry {index.commit}, but ends at {index.last}"
                raise WalCorrupted("(all)", 0, detail)

    # ------------------------------------------------------------ one flush

    def _read_flush(self, data: bytes, position: int, follows: bool) -> tuple[list[ScannedRecord], int]:
        """Return the records of the flush at ``position`` and the bytes that it occupies. Raises BadRecord."""
        header = decode_flush_header(data, position, self._seed)
        if header is None:
            raise BadRecord(position, "there is no flush header")
        if not self._is_next(header, follows):
            raise BadRecord(position, f"found flush {header.number}, expected flush {self.next_flush}")
        span = flush_span(header.body_bytes)
        if position + span > len(data):
            raise BadRecord(position, "the flush reaches beyond the end of the file")
        start = position + FLUSH_HEADER_BYTES
        chain = self.chain if follows else None
        found, last_crc = decode_records(data, start, start + header.body_bytes, chain, self._seed)
        if len(found) != header.records or last_crc != header.last_crc:
            raise BadRecord(position, "the records do not match the flush header")
        self.next_flush = header.number + 1
        self.chain = last_crc
        return found, span

    def _index_records(self, path: str, sequence: int, found: list[ScannedRecord]) -> None:
        if self.torn is not None:
            raise self._damage_after_torn()
        indexes = self.indexes
        position, end = 0, 0
        while (position := end) < len(found):
            record, end = found[position], run_end(found, position)
            if record.kind == RecordKind.CLOSED:
                continue
            if record.kind not in KNOWN_KINDS:
                detail = f"{path} holds a record of kind {record.kind} at offset {record.offset}"
                raise FormatTooNew(f"{detail}, which this release does not know; use a newer release")
            index = indexes.get(record.partition)
            if index is None:
                index = indexes[record.partition] = PartitionIndex(self.live_bytes)
            if record.kind <= ENTRY_KIND_MAX and record.index > index.last + 1 and not record.flags & FLAG_MOVED:
                detail = f"entry {record.index} of partition {record.partition} follows entry {index.last}"
                raise WalCorrupted(path, record.offset, detail)
            if end > position + 1 and record.index >= index.first:
                sizes = [each.size for each in found[position:end]]
                index.append_run(record.term, record.index, sequence, record.offset, sizes)
            else:
                end = position + 1
                index.apply_record(record, sequence, record.offset, record.size)

    # ------------------------------------------------------------ torn or damaged

    def _classify_unreadable(
        self, path: str, sequence: int, data: bytes, position: int, end: int, error: BadRecord, follows: bool
    ) -> None:
        """Record the unreadable bytes from ``position`` to ``end`` as a torn tail, or raise WalCorrupted."""
        if self.torn is not None:
            raise self._damage_after_torn()
        if not self._is_torn(data, position, end, follows):
            raise WalCorrupted(path, error.offset, str(error))
        self.torn = TornTail(path, sequence, position, end)
        self._bad = error

    def _is_torn(self, data: bytes, position: int, end: int, follows: bool) -> bool:
        """Return whether the bytes from ``position`` to ``end``, followed by zeros, can be an unfinished flush."""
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
            return end < position + FLUSH_HEADER_BYTES  # the write stopped inside the header
        # The first sector was never written, or an earlier recovery was interrupted while zeroing it. Later sectors may
        # hold data, unless one of them starts a later flush.
        later = range(position + SECTOR_BYTES, end, SECTOR_BYTES)
        return all(decode_flush_header(data, at, self._seed) is None for at in later)

    def _is_next(self, header: FlushHeader, follows: bool) -> bool:
        """Return whether the flush has the expected number. A gap is allowed only where segments were removed."""
        return header.number == self.next_flush or (not follows and header.number > self.next_flush)

    def _damage_after_torn(self) -> WalCorrupted:
        assert self.torn is not None
        assert self._bad is not None
        return WalCorrupted(self.torn.path, self._bad.offset, f"{self._bad}, and a later segment has content")


def _end_of_content(data: bytes, position: int) -> int:
    """Return the offset after the last non-zero byte, or ``position`` if there is none.

    Works in pieces, since ``data`` may be a whole segment.
    """
    end = len(data)
    while end > position:
        start = max(position, end - len(_ZEROS))
        piece = data[start:end]
        if not _ZEROS.startswith(piece):  # a hundred times faster than `rstrip`
            return start + len(piece.rstrip(b"\0"))
        end = start
    return position
