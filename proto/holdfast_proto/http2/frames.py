"""The encoding of HTTP/2 frames (RFC 9113, sections 4 and 6): a header of nine bytes, then the payload.

::

    +---------------+------+-------+-----------+- - - - -
    | length u24    | type | flags | stream u32| payload
    +---------------+------+-------+-----------+- - - - -
"""

from __future__ import annotations

import struct
from enum import IntEnum

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
"""The bytes with which a client starts every connection."""
HEAD_BYTES = 9
HEAD = struct.Struct(">HBBBI")  # the length in two parts, type, flags, stream
SETTING = struct.Struct(">HI")

DATA, HEADERS, PRIORITY, RST_STREAM, SETTINGS, PUSH_PROMISE, PING, GOAWAY, WINDOW_UPDATE, CONTINUATION = range(10)

END_STREAM = ACK = 0x1
END_HEADERS = 0x4
PADDED = 0x8
PRIORITIZED = 0x20

HEADER_TABLE_SIZE, ENABLE_PUSH, MAX_CONCURRENT_STREAMS, INITIAL_WINDOW_SIZE, MAX_FRAME_SIZE, MAX_HEADER_LIST_SIZE = (
    range(1, 7)
)

WINDOW_MAX = STREAM_MAX = 2**31 - 1
DEFAULT_WINDOW = 65_535
DEFAULT_FRAME_BYTES_MAX = 16_384
FRAME_BYTES_LIMIT = 2**24 - 1


class ErrorCode(IntEnum):
    """Why a stream or a connection ends (section 7)."""

    NO_ERROR = 0x0
    PROTOCOL_ERROR = 0x1
    INTERNAL_ERROR = 0x2
    FLOW_CONTROL_ERROR = 0x3
    SETTINGS_TIMEOUT = 0x4
    STREAM_CLOSED = 0x5
    FRAME_SIZE_ERROR = 0x6
    REFUSED_STREAM = 0x7
    CANCEL = 0x8
    COMPRESSION_ERROR = 0x9
    CONNECT_ERROR = 0xA
    ENHANCE_YOUR_CALM = 0xB
    INADEQUATE_SECURITY = 0xC
    HTTP_1_1_REQUIRED = 0xD


def error_name(code: int) -> str:
    """Return the RFC's name for an error code, or "error N" for an unknown one."""
    try:
        return ErrorCode(code).name
    except ValueError:
        return f"error {code}"


def frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    size = len(payload)
    return HEAD.pack(size >> 8, size & 0xFF, kind, flags, stream) + payload


def settings_frame(settings: dict[int, int]) -> bytes:
    return frame(SETTINGS, 0, 0, b"".join([SETTING.pack(*each) for each in settings.items()]))


def number_frame(kind: int, stream: int, number: int) -> bytes:
    """Encode a WINDOW_UPDATE with an increment, or an RST_STREAM with an error code."""
    return frame(kind, 0, stream, number.to_bytes(4, "big"))
