"""Chooses the compression of a stream in Arrow's IPC format, and limits how far a stream may expand.

The format compresses each buffer by itself and names the codec, so every release of the SDK reads such a stream. Arrow
and Polars allocate whatever size a buffer declares, and offer no limit, so the sizes are read here first.
"""

from __future__ import annotations

import struct
from collections.abc import Callable

from holdfast.errors import InvalidValue

COMPRESSED_BYTES_MIN = 4_096
"""A smaller table consists mostly of metadata, which is not compressed."""
EXPANSION_MAX = 256
"""How many times its size a stream may take in memory. LZ4 can't exceed this, so it takes over where Zstandard does."""
_CODECS = ("zstd", "lz4")
_CONTINUATION = b"\xff\xff\xff\xff"
_EARLY_COMPRESSION = b"ARROW:experimental_compression"  # How version 4 of the format marks a compressed batch.
_DICTIONARY_BATCH, _RECORD_BATCH = 2, 3
# The numbers of fields in the format's Message, DictionaryBatch and RecordBatch.
_HEADER_TYPE, _HEADER, _BODY_LENGTH = 1, 2, 3
_DATA = 1
_BUFFERS, _COMPRESSION = 2, 3
_BUFFER_BYTES = 16


def compressed_stream(
    write: Callable[[str | None], bytes], table_bytes: int, has_codec: Callable[[str], bool] = lambda _: True
) -> bytes:
    """Return what ``write`` makes with the best codec, or with None if compression gains nothing."""
    for codec in filter(has_codec, _CODECS if table_bytes >= COMPRESSED_BYTES_MIN else ()):
        stream = write(codec)
        expanded = _expanded_bytes(stream)
        if expanded < max(len(stream), COMPRESSED_BYTES_MIN):
            break
        if expanded <= EXPANSION_MAX * len(stream):
            return stream
    return write(None)


def checked_stream(stream: object) -> bytes:
    """Return a recorded stream. Raises InvalidValue if it would expand further than one that the SDK writes."""
    if not isinstance(stream, bytes):  # A string would name a file.
        raise InvalidValue("a recorded table is damaged: it holds no bytes")
    try:
        expanded = _expanded_bytes(stream)
    except (struct.error, OverflowError) as error:
        raise InvalidValue(f"a recorded table is damaged: {error}") from error
    if expanded > EXPANSION_MAX * len(stream):
        raise InvalidValue(f"a recorded table is damaged: its {len(stream):,} bytes would expand to {expanded:,}")
    return stream


def _expanded_bytes(stream: bytes) -> int:
    """Return the total size that the compressed buffers declare. Each message is a length, a FlatBuffer and a body."""
    total = position = 0
    while position < len(stream):
        if stream.startswith(_CONTINUATION, position):
            position += len(_CONTINUATION)
        if not (length := _number("<I", stream, position)):
            break
        body = position + 4 + length
        metadata = stream[position + 4 : body]
        message = _target(metadata, 0)
        for offset in _compressed_buffers(metadata, message):
            total += max(0, _number("<q", stream, body + offset))  # A buffer that was left as it is declares -1.
        body_length = _field(metadata, message, _BODY_LENGTH)
        position = body + (_number("<Q", metadata, body_length) if body_length else 0)
    return total


def _compressed_buffers(metadata: bytes, message: int) -> list[int]:
    """Return where the compressed buffers of a message begin in its body."""
    kind = _number("B", metadata, _field(metadata, message, _HEADER_TYPE))
    if kind not in (_DICTIONARY_BATCH, _RECORD_BATCH):
        return []
    batch = _target(metadata, _field(metadata, message, _HEADER))
    if kind == _DICTIONARY_BATCH:
        batch = _target(metadata, _field(metadata, batch, _DATA))
    if not _field(metadata, batch, _COMPRESSION) and _EARLY_COMPRESSION not in metadata:
        return []
    vector = _target(metadata, _field(metadata, batch, _BUFFERS))
    buffers = metadata[vector + 4 :][: _BUFFER_BYTES * _number("<I", metadata, vector)]
    return [offset for offset, length in struct.iter_unpack("<QQ", buffers) if length]


def _field(metadata: bytes, table: int, number: int) -> int:
    """Return the position of a field of a FlatBuffer's table, or 0 if it is absent."""
    layout, entry = table - _number("<i", metadata, table), 4 + 2 * number
    offset = _number("<H", metadata, layout + entry) if entry < _number("<H", metadata, layout) else 0
    return table + offset if offset else 0


def _target(metadata: bytes, pointer: int) -> int:
    return pointer + _number("<I", metadata, pointer)


def _number(form: str, data: bytes, position: int) -> int:
    return int(struct.unpack_from(form, data, position)[0])
