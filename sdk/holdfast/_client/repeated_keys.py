"""Lets a request with an idempotency key match an earlier one whose dicts or sets had another order.

A node compares the bodies, but it can't sort ciphertext, and may have kept only a digest. So the client serialises the
value a second time with those sorted, and sends the digest of that too.
"""

from __future__ import annotations

from collections.abc import Callable

from holdfast._client.connection import CodedConnection, Connection
from holdfast._values.mode import Mode, in_mode
from holdfast_proto.values.bodies import digest_of, sorted_json
from holdfast_proto.values.notes import NOTE_ENDINGS


def with_sorted_dicts(body: bytes, serialize: Callable[[], bytes]) -> bytes:
    """Return the body that ``serialize`` has returned, as it is with its dicts and sets sorted."""
    if b"{" not in body and b"[" not in body and not body.endswith(NOTE_ENDINGS):
        return body
    with in_mode(Mode.canonical):
        return serialize()


def sorted_digest(connection: Connection, body: bytes, serialize: Callable[[], bytes]) -> bytes:
    """Return the ``sorted_digest`` of a request, which is empty if sorting changes nothing. ``serialize`` has returned
    ``body``."""
    sorted_body = with_sorted_dicts(body, serialize)
    if sorted_body == body:
        return b""
    if isinstance(connection, CodedConnection):
        return digest_of(connection.encoded(sorted_body))
    return digest_of(sorted_json(sorted_body))  # A node's digest has the fields of pydantic models sorted too.
