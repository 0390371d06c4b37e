"""Codecs transform payloads before they leave the process, for encryption or compression.

::

    class Compressed:
        def encode(self, data: bytes) -> bytes:
            return zlib.compress(data)

        def decode(self, data: bytes) -> bytes:
            return zlib.decompress(data)

    serve([orders], codec=Compressed())

Nodes store and forward the output of ``encode``: step results, state, promises, arguments and results of calls. The
messages of errors are encoded too, while names, keys and headers stay readable. Encoded payloads are marked, so a
program with a codec can read payloads that were sent without one, as by curl, and such a caller gets a plaintext
response. A Python client without a codec is refused, unless it has `PLAINTEXT`.

Both methods are called on the event loop, for each payload, and must not block. A codec may encode the same data
differently each time, as good ciphers do. Keep old keys for as long as journals and state need them.
"""

from __future__ import annotations

from typing import Protocol

from holdfast._calls.wire import format_error
from holdfast_proto.features.events import CODED_HEADER as CODED_HEADER
from holdfast_proto.journal.framing import CODEC_MARK

MARK = CODEC_MARK
CANNOT_ENCODE = "the codec can't encode"


class Codec(Protocol):
    """The interface for encrypting or compressing payloads. ``decode`` is the inverse of ``encode``; neither
    may block."""

    def encode(self, data: bytes, /) -> bytes: ...
    def decode(self, data: bytes, /) -> bytes: ...


class _Plaintext:
    def encode(self, data: bytes, /) -> bytes:
        return data

    def decode(self, data: bytes, /) -> bytes:
        raise LookupError("PLAINTEXT can't read encoded data")


PLAINTEXT: Codec = _Plaintext()
"""Takes the place of a codec in a client that sends plain text on purpose, even to a service with a codec."""


class CodecFailed(Exception):
    """The user's codec raised an error, which is the cause of this one."""


def encode(codec: Codec, data: bytes) -> bytes:
    """Encode and mark a payload. Empty data stays empty. Raises CodecFailed."""
    if not data or codec is PLAINTEXT:
        return data
    try:
        return MARK + codec.encode(data)
    except Exception as error:
        raise CodecFailed(f"{CANNOT_ENCODE} {len(data)} bytes: {format_error(error)}") from error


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
