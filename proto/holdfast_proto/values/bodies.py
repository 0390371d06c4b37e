"""How clients and nodes compare two bodies, regardless of the order of their dicts."""

from __future__ import annotations

from hashlib import sha256, shake_128
from zlib import adler32

import msgspec

DIGEST_BYTES = 16
SORTED_BYTES_MAX = 1024 * 1024
"""Largest body that `sorted_json` parses. A larger one would block a node's event loop for too long."""

_decode = msgspec.json.Decoder(float_hook=lambda number: msgspec.Raw(number.encode())).decode
_WEIGHTS = [shake_128(b"tally %d" % number).digest(256) for number in range(2)]


def digest_of(body: bytes) -> bytes:
    return sha256(body).digest()[:DIGEST_BYTES]


def tally_of(body: bytes) -> bytes:
    """Return a checksum of the characters in JSON, which no order of its parts changes. It needs no parsing.

    Bodies with different tallies have different values. Tallies are stored, so they must not change.
    """
    text = body.translate(None, b" \t\r\n")
    sums = (adler32(text.translate(weights)) & 0xFFFF for weights in _WEIGHTS)  # That half is a sum of the bytes.
    return len(text).to_bytes(4) + b"".join(each.to_bytes(2) for each in sums)


def sorted_json(body: bytes, bytes_max: int = SORTED_BYTES_MAX) -> bytes:
    """Return JSON without blanks and with the members of each object sorted, and any other body unchanged."""
    if len(body) > bytes_max or b"{" not in body:
        return body
    try:
        return msgspec.json.encode(_decode(body), order="deterministic")
    except (msgspec.DecodeError, ValueError, RecursionError):  # In msgspec 0.19, a DecodeError is no ValueError.
        return body
