"""Codecs transform payloads before they leave the process, for encryption or compression.

::

    class Compressed:
        def encode(self, data: bytes) -> bytes:
            return zlib.compress(data)

        def decode(self, data: bytes) -> bytes:
            return zlib.decompress(data)

    serve([orders], codec=Compressed())

Nodes store and forward the output of ``encode``: step results, state, promises, arguments and results of calls. Names,
keys, headers and error messages stay readable. Encoded payloads are marked, so a program with a codec can read payloads
that were sent without one, and a client without a codec gets a plaintext response from the handler that it called.

Both methods are called on the event loop, for each payload, and must not block. A codec may encode the same data
differently each time, as good ciphers do. Keep old keys for as long as journals and state need them.
"""

from __future__ import annotations

from typing import Protocol

from holdfast._calls.wire import format_error
from holdfast_proto.features.events import CODED_HEADER as CODED_HEADER
from holdfast_proto.journal.framing import CODEC_MARK

MARK = CODEC_MARK


class Codec(Protocol):
    """The interface for encrypting or compressing payloads. ``decode`` is the inverse of ``encode``; neither
    may block."""

    def encode(self, data: bytes, /) -> bytes: ...
    def decode(self, data: bytes, /) -> bytes: ...


class CodecFailed(Exception):
    """The user's codec raised an error, which is the cause of this one."""


def encode(codec: Codec, data: bytes) -> bytes:
    """Encode and mark a payload. Empty data stays empty. Raises CodecFailed."""
    if not data:
        return data
    try:
        return MARK + codec.encode(data)
    except Exception as error:
        raise CodecFailed(f"the codec can't encode {len(data)} bytes: {format_error(error)}") from error


def decode(codec: Codec, data: bytes) -> bytes:
    """Decode a marked payload, and return any other unchanged. Raises CodecFailed."""
    if not data.startswith(MARK):
        return data
    try:
        return codec.decode(data[len(MARK) :])
    except Exception as error:
        raise CodecFailed(
            f"the codec can't decode {len(data)} bytes: {format_error(error)}; check that it has the key and format "
            "with which they were encoded"
        ) from error
