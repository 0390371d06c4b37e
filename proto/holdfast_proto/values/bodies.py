"""How clients and nodes compare two bodies, regardless of the order of their dicts."""

from __future__ import annotations

from hashlib import sha256

import msgspec

DIGEST_BYTES = 16
SORTED_BYTES_MAX = 1024 * 1024
"""Largest body that `sorted_json` parses. A larger one would block a node's event loop for too long."""

_decode = msgspec.json.Decoder(float_hook=lambda number: msgspec.Raw(number.encode())).decode


def digest_of(body: bytes) -> bytes:
    return sha256(body).digest()[:DIGEST_BYTES]


def sorted_json(body: bytes, bytes_max: int = SORTED_BYTES_MAX) -> bytes:
    """Return JSON without blanks and with the members of each object sorted, and any other body unchanged."""
    if len(body) > bytes_max or b"{" not in body:
        return body
    try:
        return msgspec.json.encode(_decode(body), order="deterministic")
    except (msgspec.DecodeError, ValueError, RecursionError):  # In msgspec 0.19, a DecodeError is no ValueError.
        return body
