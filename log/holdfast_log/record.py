"""The layout of one record in a WAL segment, and how records are chained.

::

    0      4         8        12          14     15      16     24      32
    +------+---------+--------+-----------+------+-------+------+-------+---------+
    | crc  | crc of  | payload| partition | kind | flags | term | index | payload |
    | u32  | the one | bytes  | u16       | u8   | u8    | u64  | u64   |         |
    |      | before  | u32    |           |      |       |      |       |         |
    +------+---------+--------+-----------+------+-------+------+-------+---------+
      all little-endian; crc = CRC32C of everything after it, seeded with the WAL's nonce

The previous record's checksum is stored, not just mixed in. A single record can therefore be verified when it is read
back, and a run of records proves that none is missing, stale or misplaced. The seed prevents a payload that contains a
copy of another WAL from being mistaken for part of this one.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from enum import IntEnum
from typing import NamedTuple

import google_crc32c
import msgspec

_HEADER = struct.Struct("<IIIHBBQQ")
_CHECKED = struct.Struct("<IIHBBQQ")  # the header after its own checksum
_BOUNDS = struct.Struct("<QI")
_RUN = struct.Struct("<QQ")
RECORD_HEADER_BYTES = _HEADER.size
NO_PARTITION = 0xFFFF
"""Partition number of records about the whole WAL. It limits a node to 65,535 partitions."""

FLAG_MOVED = 1
"""Marks a copy of a live entry from a segment that is to be deleted. The copy is the entry's new location; unlike an
entry that is appended again, it does not truncate the entries after it.
"""


class RecordKind(IntEnum):
    """The first three kinds equal `EntryKind`. The others describe a partition or the WAL, and are not log entries."""

    EMPTY = 0
    NORMAL = 1
    CONFIG = 2
    HARD_STATE = 16  # term; index = commit index; payload = name voted for
    TRIM = 17  # index = last trimmed index; term = its term; payload = membership as of it, empty if not known
    BOUNDS = 18  # like TRIM, with `Bounds` as payload; all entries that it covers were written before this record
    CLOSED = 19  # all earlier records were durable: the node shut down cleanly, or was idle
    SNAPSHOT = 20  # like TRIM, but discards the whole log, which restarts after index
    PEER = 21  # payload = `PeerNote`; replaces that node's earlier note, or deletes it if the incarnation is empty
    FLAG = 22  # index = 1: this disk has lost acknowledged data (see `trust`); 0: the flag is cleared
    DROPPED = 23  # the node no longer hosts the group; only its term and vote remain valid


ENTRY_KIND_MAX = RecordKind.CONFIG
NORMAL = int(RecordKind.NORMAL)
KNOWN_KINDS = frozenset(int(kind) for kind in RecordKind)


class Record(msgspec.Struct, frozen=True, gc=False):
    partition: int
    kind: int
    term: int
    index: int
    payload: bytes = b""
    flags: int = 0


class ScannedRecord(Record, frozen=True, gc=False):
    """A record found by the recovery scan. The payload is left empty for entries other than CONFIG."""

    offset: int = 0
    size: int = 0  # header included


class PeerNote(msgspec.Struct, array_like=True):
    """This node's record of another member of a group: its disk, its last start and its promises.

    ``incarnation`` is the random id of its WAL, and ``boot`` that of its last process start.
    """

    node: str
    incarnation: bytes
    boot: bytes
    term: int = 0  # the highest term that the member reported as its own
    acked_index: int = 0  # the last entry that the member acknowledged to this node
    acked_term: int = 0  # the term of the entry at acked_index


def peer_record(partition: int, note: PeerNote) -> Record:
    return Record(partition, RecordKind.PEER, 0, 0, msgspec.msgpack.encode(note))


class BadRecord(ValueError):
    """The bytes at ``offset`` are not the expected record."""

    def __init__(self, offset: int, reason: str) -> None:
        super().__init__(reason)
        self.offset = offset


class Bounds(NamedTuple):
    """The payload of a BOUNDS record: which entries a log has. Any other entries in older segments are obsolete.

    ::

        0       8       12
        +-------+-------+-------+------+-----+------------+
        | last  | runs  | first | term | ... | membership |
        | index | u32   | index | u64  |     |            |
        | u64   |       | u64   |      |     |            |
        +-------+-------+-------+------+-----+------------+
    """

    last_index: int
    runs: tuple[tuple[int, int], ...]
    """(index of the first entry, term) of each run of entries of one term."""
    membership: bytes
    """The encoded membership as of the last trimmed entry; empty if unknown."""

    def encode(self) -> bytes:
        runs = b"".join([_RUN.pack(*run) for run in self.runs])
        return _BOUNDS.pack(self.last_index, len(self.runs)) + runs + self.membership

    @classmethod
    def decode(cls, payload: bytes) -> Bounds:
        last_index, count = _BOUNDS.unpack_from(payload)
        end = _BOUNDS.size + count * _RUN.size
        runs = tuple(_RUN.iter_unpack(payload[_BOUNDS.size : end]))
        return cls(last_index, runs, payload[end:])


def encode_records(records: Sequence[Record], chain: int, seed: int) -> tuple[list[bytes], list[int], int]:
    """Return the buffers to write, the size of each record, and the last record's checksum.

    ``chain`` is the checksum of the record that precedes the first.
    """
    parts: list[bytes] = []
    sizes: list[int] = []
    extend, pack = google_crc32c.extend, _CHECKED.pack
    for record in records:
        payload = record.payload
        head = (chain, len(payload), record.partition, record.kind, record.flags, record.term, record.index)
        checked = pack(*head)
        chain = extend(extend(seed, checked), payload)
        parts.append(chain.to_bytes(4, "little") + checked)
        parts.append(payload)
        sizes.append(RECORD_HEADER_BYTES + len(payload))
    return parts, sizes, chain


def run_end(records: Sequence[Record], start: int) -> int:
    """Return the position after the run of entries that starts at ``start``, or ``start`` + 1 if none does.

    A run is a series of consecutive entries of one log and one term, without CONFIG or moved entries. Most of the WAL
    consists of such runs.
    """
    first = records[start]
    if first.kind > NORMAL or first.flags:
        return start + 1
    partition, term, index = first.partition, first.term, first.index
    for position in range(start + 1, len(records)):
        record = records[position]
        index += 1
        if record.index != index or record.partition != partition or record.term != term:
            return position
        if record.kind > NORMAL or record.flags:
            return position
    return len(records)


def decode_records(data: bytes, start: int, end: int, chain: int | None, seed: int) -> tuple[list[ScannedRecord], int]:
    """Return the records between ``start`` and ``end``, and the last one's checksum. Raises BadRecord.

    ``chain`` is None if the preceding checksum is unknown because its segment was removed.
    """
    found: list[ScannedRecord] = []
    extend, unpack = google_crc32c.extend, _HEADER.unpack_from
    offset, last = start, 0
    while offset < end:
        body = offset + RECORD_HEADER_BYTES
        if body > end:
            raise BadRecord(offset, f"a record header is truncated at {end}")
        crc, previous, size, partition, kind, flags, term, index = unpack(data, offset)
        following = body + size
        if following > end:
            raise BadRecord(offset, f"a record of {size} bytes reaches beyond its flush, which ends at {end}")
        if extend(seed, data[offset + 4 : following]) != crc:
            raise BadRecord(offset, "the checksum of a record does not match")
        if chain is not None and previous != chain:
            raise BadRecord(offset, "a record does not follow the one before it")
        payload = b"" if kind < RecordKind.CONFIG else data[body:following]
        found.append(ScannedRecord(partition, kind, term, index, payload, flags, offset, following - offset))
        chain = last = crc
        offset = following
    return found, last


def decode_record(data: bytes, offset: int, seed: int) -> Record:
    """Return the record at ``offset``, with its payload. Raises BadRecord."""
    start = offset + RECORD_HEADER_BYTES
    if start > len(data):
        raise BadRecord(offset, "the record header is truncated")
    crc, _, size, partition, kind, flags, term, index = _HEADER.unpack_from(data, offset)
    end = start + size
    if end > len(data):
        raise BadRecord(offset, f"the record of {size} bytes is truncated")
    if google_crc32c.extend(seed, data[offset + 4 : end]) != crc:
        raise BadRecord(offset, "the record's checksum does not match")
    return Record(partition, kind, term, index, data[start:end], flags)
