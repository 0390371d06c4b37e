"""Lets a call with an idempotency key match an earlier one whose dicts or sets had another order.

A node compares the bodies, but it can't tell a set from a list or sort ciphertext, and may have kept only a digest. So
clients and handlers serialise the value a second time with those sorted, and send the digest of that too.

Under a codec that digest is encoded, as the input's *seal*. A cipher with a random nonce makes all seals differ, so the
node hands the first one to the sender of a repeat, who decodes both.
"""

from __future__ import annotations

from base64 import b64decode, b64encode
from collections.abc import Callable, Iterable

from holdfast._values.mode import Mode, in_mode
from holdfast.codec import Codec, CodecFailed, decode, encode
from holdfast_proto.features.events import CODED_DIGEST_CHARACTERS, SEAL_CHARACTERS_MAX
from holdfast_proto.values.bodies import digest_of, sorted_json
from holdfast_proto.values.declarations import parse_declaration
from holdfast_proto.values.notes import NOTE_ENDINGS
from holdfast_proto.values.outlines import outline_of

_TYPES_BYTES = 4


def with_sorted_dicts(body: bytes, serialize: Callable[[], bytes]) -> bytes:
    """Return the body that ``serialize`` has returned, as it is with its dicts and sets sorted."""
    if b"{" not in body and b"[" not in body and not body.endswith(NOTE_ENDINGS):
        return body
    with in_mode(Mode.canonical):
        return serialize()


def sorted_digest(sorted_body: bytes) -> bytes:
    """Return the digest of what `with_sorted_dicts` has returned. Like a node's, it sorts the members of models too."""
    return digest_of(sorted_json(sorted_body, len(sorted_body)))


def digest_to_seal(sorted_body: bytes, declaration: str) -> bytes:
    """Like `sorted_digest`, under a codec: a digest of the sender's types, followed by one of the value.

    The second is of the outline that a node would compare, so 5.0 equals 5, and a default may be left out."""
    declared = parse_declaration(declaration)
    types = repr((declared.digest, sorted(declared.defaults.items()), sorted(declared.fields), declared.validators))
    outline = outline_of(sorted_body, declared)
    value = digest_of(outline) if outline else sorted_digest(sorted_body)
    return digest_of(types.encode())[:_TYPES_BYTES] + value[_TYPES_BYTES:]


def coded_digests(codec: Codec, digest: bytes) -> str:
    """Return the value of `CODED_HEADER` for a body with this `digest_to_seal`. Raises CodecFailed.

    The digest is encoded, since it would give away a value that can be guessed.
    """
    encoded, constant = encode(codec, digest), encode(codec, digest[:_TYPES_BYTES])
    if encode(codec, digest) != encoded:
        constant = encoded  # A short nonce may recur, and a node would then compare two seals that differ by chance.
    seal = b64encode(encoded).decode()
    return digest_of(constant).hex()[:CODED_DIGEST_CHARACTERS] + seal if len(seal) <= SEAL_CHARACTERS_MAX else "1"


def seals_differ(codec: Codec, seals: Iterable[str]) -> bool:
    """Return whether the inputs with these seals have the same types, and are known to have different values."""
    try:
        digests = {decode(codec, b64decode(seal)) for seal in seals}
    except (CodecFailed, ValueError):
        return False  # The key of the first one may have been retired.
    return len(digests) > len({digest[:_TYPES_BYTES] for digest in digests})
