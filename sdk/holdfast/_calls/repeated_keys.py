"""Lets a call with an idempotency key match an earlier one whose dicts or sets had another order.

A node compares the bodies, but it can't tell a set from a list or sort ciphertext, and may have kept only a digest. So
clients and handlers serialise the value a second time with those sorted, and send the digest of that too.
"""

from __future__ import annotations

from collections.abc import Callable

from holdfast._values.mode import Mode, in_mode
from holdfast.codec import Codec, encode
from holdfast_proto.features.events import CODED_DIGEST_CHARACTERS
from holdfast_proto.values.bodies import DIGEST_BYTES, digest_of, sorted_json
from holdfast_proto.values.notes import NOTE_ENDINGS


def with_sorted_dicts(body: bytes, serialize: Callable[[], bytes]) -> bytes:
    """Return the body that ``serialize`` has returned, as it is with its dicts and sets sorted."""
    if b"{" not in body and b"[" not in body and not body.endswith(NOTE_ENDINGS):
        return body
    with in_mode(Mode.canonical):
        return serialize()


def sorted_digest(sorted_body: bytes) -> bytes:
    """Return the digest of what `with_sorted_dicts` has returned. Like a node's, it sorts the members of models too."""
    return digest_of(sorted_json(sorted_body, len(sorted_body)))


def coded_digests(codec: Codec, digest: bytes) -> str:
    """Return the value of `CODED_HEADER` for a body with this `sorted_digest`. Raises CodecFailed.

    The digest is encoded, since it would give away a value that can be guessed.
    """
    parts = bytes(DIGEST_BYTES), digest
    return "".join(digest_of(encode(codec, each)).hex()[:CODED_DIGEST_CHARACTERS] for each in parts)
