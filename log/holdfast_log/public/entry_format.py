"""The layout of records, and of a trim, in the payload of an entry.

::

    records   +------+---------+---------+--------+---------------------+-------------------+-----------------+
              | kind | appends | records | first  | per append of a     | length of each    | the records     |
              | u8   | u32     | u32     | offset | producer: id length | record, u32       |                 |
              |      |         |         | u64    | u8, start u32, count|                   |                 |
              |      |         |         |        | u32, first sequence |                   |                 |
              |      |         |         |        | u64, id             |                   |                 |
              +------+---------+---------+--------+---------------------+-------------------+-----------------+
    trim      +------+---------------+-------------+-----------+
              | kind | before offset | next offset | producers |
              | u8   | u64           | u64         |           |
              +------+---------------+-------------+-----------+        all little-endian

A *dated* entry has a kind of its own, which the previous release can't read. In dated records, the leader's time (u64)
follows the first offset, and each append has the checksums of its first and its last record (u32 each) before its id.
A dated trim has the dated form of `Producers.encode`.

Records are never parsed: a request's bytes are joined here and sliced again for a reader.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from enum import IntEnum
from zlib import crc32

import msgspec

from holdfast_log.types import FormatTooNew

_RECORDS = struct.Struct("<BIIQ")
_APPEND = struct.Struct("<BIIQ")
_TIME = struct.Struct("<Q")
_CHECKSUMS = struct.Struct("<II")
_TRIM = struct.Struct("<BQQ")

LENGTH_BYTES = 4


class EntryType(IntEnum):
    RECORDS = 1
    TRIM = 2
    DATED_RECORDS = 3
    DATED_TRIM = 4


class ProducerAppend(msgspec.Struct, frozen=True):
    """``count`` records of a producer, the first of which is the entry's record number ``start``, from 0."""

    producer_id: bytes
    start: int
    count: int
    first_sequence: int
    checksums: tuple[int, int] | None = None
    """Of the first and the last record, in a dated entry."""


class RecordsHeader(msgspec.Struct, frozen=True):
    """The header of an entry with records. ``lengths_at`` is the position of their lengths in the payload."""

    first_offset: int
    count: int
    appends: tuple[ProducerAppend, ...]
    lengths_at: int
    time_ms: int | None = None
    """None unless the entry is dated."""


class Trim(msgspec.Struct, frozen=True):
    """Discards the records before ``before_offset``.

    ``next_offset`` is the end of the log at this entry, and ``producers`` is the result of `Producers.encode`.
    """

    before_offset: int
    next_offset: int
    producers: bytes
    is_dated: bool = False


def checksum_of(record: bytes) -> int:
    return crc32(record)


def encode_records(
    first_offset: int, appends: Sequence[ProducerAppend], records: Sequence[bytes], time_ms: int | None = None
) -> tuple[bytes, RecordsHeader]:
    """Return the payload, and the header that `decode_header` would return for it."""
    kind = EntryType.RECORDS if time_ms is None else EntryType.DATED_RECORDS
    parts = [_RECORDS.pack(kind, len(appends), len(records), first_offset)]
    if time_ms is not None:
        parts.append(_TIME.pack(time_ms))
    for append in appends:
        parts.append(_APPEND.pack(len(append.producer_id), append.start, append.count, append.first_sequence))
        assert (append.checksums is None) == (time_ms is None), "exactly the appends of dated entries have checksums"
        if append.checksums is not None:
            parts.append(_CHECKSUMS.pack(*append.checksums))
        parts.append(append.producer_id)
    lengths_at = sum(map(len, parts))
    parts.append(struct.pack(f"<{len(records)}I", *map(len, records)))
    parts += records
    return b"".join(parts), RecordsHeader(first_offset, len(records), tuple(appends), lengths_at, time_ms)


def entry_bytes(records: Sequence[bytes]) -> int:
    """Return the bytes that ``records`` occupy in an entry. Empty records count too, as they use disk and memory."""
    return LENGTH_BYTES * len(records) + sum(map(len, records))


def encode_trim(trim: Trim) -> bytes:
    kind = EntryType.DATED_TRIM if trim.is_dated else EntryType.TRIM
    return _TRIM.pack(kind, trim.before_offset, trim.next_offset) + trim.producers


def decode_header(payload: bytes) -> RecordsHeader | Trim:
    """Decode an entry without its records. Raises FormatTooNew."""
    kind = payload[0]
    if kind in (EntryType.RECORDS, EntryType.DATED_RECORDS):
        _, appends, records, first_offset = _RECORDS.unpack_from(payload)
        at, found = _RECORDS.size, list[ProducerAppend]()
        time_ms = checksums = None
        if kind == EntryType.DATED_RECORDS:
            (time_ms,) = _TIME.unpack_from(payload, at)
            at += _TIME.size
        for _ in range(appends):
            length, start, count, first_sequence = _APPEND.unpack_from(payload, at)
            at += _APPEND.size
            if time_ms is not None:
                checksums = _CHECKSUMS.unpack_from(payload, at)
                at += _CHECKSUMS.size
            found.append(ProducerAppend(payload[at : at + length], start, count, first_sequence, checksums))
            at += length
        return RecordsHeader(first_offset, records, tuple(found), at, time_ms)
    if kind in (EntryType.TRIM, EntryType.DATED_TRIM):
        _, before_offset, next_offset = _TRIM.unpack_from(payload)
        return Trim(before_offset, next_offset, payload[_TRIM.size :], is_dated=kind == EntryType.DATED_TRIM)
    raise FormatTooNew(f"the log holds an entry of type {kind}, which this release does not know; use a newer release")


def decode_records(payload: bytes, header: RecordsHeader, start: int, count: int, bytes_max: int) -> list[bytes]:
    """Return up to ``count`` records from number ``start`` on: as many as fit ``bytes_max``, but at least one."""
    data_at = header.lengths_at + LENGTH_BYTES * header.count
    lengths = struct.unpack_from(f"<{header.count}I", payload, header.lengths_at)
    end = data_at + sum(lengths[:start])
    first, found = end, list[bytes]()
    for length in lengths[start : start + count]:
        record_start = end
        end += length
        if end - first > bytes_max and found:
            break
        found.append(payload[record_start:end])
    return found
