"""The large values in a journal, which the file stores once for each invocation however many entries contain them.

A workflow that passes its input to a call and returns the result has that value in four entries. The file keeps such an
entry as a `CutFrame`, without the value, and the value in a table of its own, in compressed pieces::

    key    | dated group, as in `chunked_table` | SHA-256 of the value | piece u32 |

Reading puts the frame together again, byte for byte, so replay, restart and inspection lose nothing. Values are not
shared between invocations: they are deleted with their journal, and need no reference counts.
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Iterator
from typing import Any

import msgspec

from holdfast_partition_processor.model.tables import Division, Erasure, Frame, Table
from holdfast_partition_processor.tables.compression import PLAIN_BYTES_MAX, Compressor, InvalidCompression
from holdfast_partition_processor.tables.overlay import TOMBSTONE
from holdfast_partition_processor.tables.stored_table import StoredTable
from holdfast_proto.journal.framing import HEADER_BYTES

JOURNAL_VALUES: Table[bytes] = Table("journal_values", bytes, Division.GROUP_SORTABLE, Erasure.WITH_INVOCATION)
LARGE_FRAME_BYTES = 8 * 1024
"""Frames of at least this size are cut. Several smaller ones share a chunk, whose compression removes repetitions."""
PIECE_BYTES = PLAIN_BYTES_MAX
LEVEL = -1
"""This level omits entropy coding, which takes up to 2 ms for each megabyte, when writing and again when reading."""
FIELDS_MAX = 1_024
WRAPPERS_MAX = 8
"""These two limits bound the search for a frame's value. A frame beyond them is stored correctly, but shares less."""

_DIGEST_BYTES = 32
_VARINT, _LENGTH_DELIMITED = 0, 2  # Wire types of protobuf.
_CONTENT_TAG = 1 << 3 | _LENGTH_DELIMITED  # The only field of the message `Value`.


class CutFrame(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A journal entry without its value, which belongs between ``before`` and ``after``."""

    before: bytes
    after: bytes
    appended_ms: int
    digest: bytes
    value_bytes: int


class LargeValues:
    """The table JOURNAL_VALUES of one file."""

    def __init__(self, pieces: StoredTable) -> None:
        self._pieces = pieces
        self._compressor = Compressor(LEVEL)

    def for_thread(self) -> LargeValues:
        return LargeValues(self._pieces.for_thread())

    def cut(self, writer: Any, dated: bytes, frame: Frame) -> CutFrame:
        """Store the frame's value, unless the invocation has it already, and return the rest of the frame."""
        start, end = value_span(frame.raw)
        value = memoryview(frame.raw)[start:end]
        digest = hashlib.sha256(value).digest()
        if self._pieces.first_sub(writer, dated, digest) != _piece_sub(digest, 0):
            self._pieces.put_encoded(writer, self._compressed(dated, digest, value))
        return CutFrame(frame.raw[:start], frame.raw[end:], frame.appended_ms, digest, len(value))

    def _compressed(self, dated: bytes, digest: bytes, value: memoryview) -> Iterator[tuple[bytes, bytes, bytes]]:
        for number, start in enumerate(range(0, len(value), PIECE_BYTES)):
            yield dated, _piece_sub(digest, number), self._compressor.compress(value[start : start + PIECE_BYTES])

    def restore(self, reader: Any, dated: bytes, cut: CutFrame) -> Frame:
        """Return the frame from which ``cut`` was made. Raises StoreCorrupted."""
        parts, size = [cut.before], 0
        while size < cut.value_bytes:
            sub = _piece_sub(cut.digest, len(parts) - 1)
            piece = self._pieces.get_encoded(reader, dated, sub)
            if piece is None:
                raise self._pieces.corrupted("a piece of a journal's value is missing", dated, sub)
            try:
                parts.append(self._compressor.decompress(piece))
            except InvalidCompression as error:
                raise self._pieces.corrupted(str(error), dated, sub) from error
            size += len(parts[-1])
        return Frame(b"".join([*parts, cut.after]), cut.appended_ms)

    def has_group(self, reader: Any, dated: bytes) -> bool:
        return self._pieces.has_rows(reader, dated, b"")

    def delete_groups(self, writer: Any, groups: Collection[bytes]) -> None:
        """Delete all values of these dated groups."""
        self._pieces.delete_groups(writer, groups)

    def delete_others(self, writer: Any, dated: bytes, digests: Collection[bytes]) -> None:
        """Delete the values of a dated group that have none of these digests."""
        subs = [sub for sub, _ in self._pieces.encoded_rows(writer, dated, b"") if sub[:_DIGEST_BYTES] not in digests]
        self._pieces.write(writer, {dated: dict.fromkeys(subs, TOMBSTONE)}, ())


def _piece_sub(digest: bytes, number: int) -> bytes:
    return digest + number.to_bytes(4, "big")


def value_span(raw: bytes) -> tuple[int, int]:
    """Return where a frame's value starts and ends: its longest field, without the `Value` messages around it.

    This needs no knowledge of the frame's type. If no field makes up half of the frame, the whole body is the value.
    """
    start = end = position = HEADER_BYTES
    for _ in range(FIELDS_MAX):
        field = _field_at(raw, position, len(raw))
        if field is None:
            break
        _, content, position = field
        if position - content > end - start:
            start, end = content, position
    if end - start < len(raw) // 2:
        return HEADER_BYTES, len(raw)
    for _ in range(WRAPPERS_MAX):
        field = _field_at(raw, start, end)
        if field is None or field[0] != _CONTENT_TAG or field[2] != end:
            break
        start = field[1]
    return start, end


def _field_at(raw: bytes, position: int, limit: int) -> tuple[int, int, int] | None:
    """Return the tag, and the start and end of the content, of the protobuf field at ``position``.

    Return None if there is neither a number nor a length-delimited field that ends by ``limit``.
    """
    tag, position = _varint_at(raw, position, limit)
    number, position = _varint_at(raw, position, limit)
    end = position + number if tag & 7 == _LENGTH_DELIMITED else position
    return (tag, position, end) if tag & 7 in (_VARINT, _LENGTH_DELIMITED) and end <= limit else None


def _varint_at(raw: bytes, position: int, limit: int) -> tuple[int, int]:
    """Return a varint and the position after it, which is beyond ``limit`` if the varint is incomplete."""
    number = 0
    for count, byte in enumerate(raw[position : min(position + 10, limit)]):
        number |= (byte & 0x7F) << 7 * count
        if byte < 0x80:
            return number, position + count + 1
    return 0, limit + 1
