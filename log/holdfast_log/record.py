"""How one record lies in a segment, and how records are chained.

::

    0      4         8        12          14     15      16     24      32
    +------+---------+--------+-----------+------+-------+------+-------+---------+
    | crc  | crc of  | payload| partition | kind | flags | term | index | payload |
    | u32  | the one | bytes  | u16       | u8   | u8    | u64  | u64   |         |
    |      | before  | u32    |           |      |       |      |       |         |
    +------+---------+--------+-----------+------+-------+------+-------+---------+
      all little-endian; crc = CRC32C of everything behind it, seeded with the journal's nonce

The checksum of the record before is written down rather than only mixed in, so that one record can be checked by itself
when it is read back, and a run of records proves that none is missing, stale or misplaced. The seed keeps a payload
that holds a copy of some journal from being taken for part of this one.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from enum import IntEnum
from typing import NamedTuple

import google_crc32c
import msgspec

_HEADER = struct.Struct("<IIIHBBQQ")
_CHECKED = struct.Struct("<IIHBBQQ")  # the header behind its own checksum
_BOUNDS = struct.Struct("<QI")
_RUN = struct.Struct("<QQ")
RECORD_HEADER_BYTES = _HEADER.size
NO_PARTITION = 0xFFFF
"""In records about the whole journal; so there are at most 65,535 partitions."""

FLAG_MOVED = 1
"""The record is a copy of a live entry of a segment that goes away: it says where the entry lies from now on, and
unlike an entry that is appended again it does not cut what follows."""


class RecordKind(IntEnum):
    """The first three are `EntryKind`; the others are about a partition or the journal, not in any log."""

    EMPTY = 0
    NORMAL = 1
    CONFIG = 2
    HARD_STATE = 16  # term; index = commit index; payload = name voted for
    TRIM = 17  # index = last trimmed index; term = its term; payload = membership as of it, empty if not known
    BOUNDS = 18  # as TRIM; payload = `Bounds`: all of the log that it names was written before this record
    CLOSED = 19  # the node stopped in an orderly way: all before it was durable
    SNAPSHOT = 20  # as TRIM, but nothing that the log held before counts any more: it begins anew behind index
    PEER = 21  # payload = `PeerNote`, replaces the one of the same node; one without incarnation is forgotten
    FLAG = 22  # index = 1: this disk has lost something that was promised, see `trust`; 0: that is over
    DROPPED = 23  # the group is not on this node any more, nothing that was said of it counts but its term and vote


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
    """A record in a segment, as the recovery scan sees it; the payload of an entry stays on the disk, unless it says
    who the members are."""

    offset: int = 0
    size: int = 0  # header included


class PeerNote(msgspec.Struct, array_like=True):
    """What is remembered of another member of a group: which disk it had, and what it promised."""

    node: str
    incarnation: bytes
    boot: bytes
    term: int = 0  # the highest that it named as its own
    acked_index: int = 0  # the last entry that it acknowledged to this node
    acked_term: int = 0  # and that entry's term


def peer_record(partition: int, note: PeerNote) -> Record:
    return Record(partition, RecordKind.PEER, 0, 0, msgspec.msgpack.encode(note))


class BadRecord(ValueError):
    """Bytes that are not the record that should be there."""

    def __init__(self, offset: int, what: str) -> None:
        super().__init__(what)
        self.offset = offset


class Bounds(NamedTuple):
    """Of a BOUNDS record: which entries a log has. What older segments hold besides is void.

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
    """As of the last trimmed entry; empty if not known."""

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
    """Buffers to write one behind the other, the size of each record, and the last record's checksum.
    ``chain`` is the checksum of the record before the first."""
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
    """Behind the last of the entries from ``start`` on that follow each other in one log, in one term, and say nothing
    about its members; ``start`` + 1 if it begins none. Most of what is written are such runs."""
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
    """The records between ``start`` and ``end`` and the last one's checksum. ``chain`` None: what came before is not
    known (its segment was removed). Raises BadRecord."""
    found: list[ScannedRecord] = []
    extend, unpack = google_crc32c.extend, _HEADER.unpack_from
    offset, last = start, 0
    while offset < end:
        body = offset + RECORD_HEADER_BYTES
        if body > end:
            raise BadRecord(offset, f"a record header is cut at {end}")
        crc, previous, size, partition, kind, flags, term, index = unpack(data, offset)
        following = body + size
        if following > end:
            raise BadRecord(offset, f"a record of {size} bytes reaches beyond its flush, which ends at {end}")
        if extend(seed, data[offset + 4 : following]) != crc:
            raise BadRecord(offset, "the checksum of a record does not hold")
        if chain is not None and previous != chain:
            raise BadRecord(offset, "a record does not follow the one before it")
        payload = b"" if kind < RecordKind.CONFIG else data[body:following]
        found.append(ScannedRecord(partition, kind, term, index, payload, flags, offset, following - offset))
        chain = last = crc
        offset = following
    return found, last


def decode_record(data: bytes, offset: int, seed: int) -> Record:
    """The one record at ``offset`` with its payload. Raises BadRecord."""
    start = offset + RECORD_HEADER_BYTES
    if start > len(data):
        raise BadRecord(offset, "the record header is cut")
    crc, _, size, partition, kind, flags, term, index = _HEADER.unpack_from(data, offset)
    end = start + size
    if end > len(data):
        raise BadRecord(offset, f"the record of {size} bytes is cut")
    if google_crc32c.extend(seed, data[offset + 4 : end]) != crc:
        raise BadRecord(offset, "its checksum does not hold")
    return Record(partition, kind, term, index, data[start:end], flags)
