"""Lets a call with an idempotency key match an earlier one whose dicts or sets had another order.

A node compares the bodies, but it can't tell a set from a list or sort ciphertext, and may have kept only a digest. So
clients and handlers serialise the value a second time with those sorted, and send the digest of that too.

Under a codec that digest and the input's outline are encoded, as its *seal*. The node hands the first one to the sender
of a repeat, who decodes both and compares them as a node compares plain inputs. Only the two seals decide, so a replay
decides alike after a release.
"""

from __future__ import annotations

from base64 import b64decode, b64encode
from collections.abc import Callable, Iterable

from holdfast._values.mode import Mode, in_mode
from holdfast.codec import Codec, CodecFailed, decode, encode
from holdfast_proto.features.events import CODEC_CHARACTERS, SEAL_CHARACTERS_MAX
from holdfast_proto.values.bodies import digest_of, sorted_json
from holdfast_proto.values.declarations import parse_declaration
from holdfast_proto.values.notes import NOTE_ENDINGS
from holdfast_proto.values.outlines import named_repeats, outline_of, with_names

_TYPES_BYTES, _VALUE_BYTES = 4, 6
# The content of a seal. It is stored, so its layout must not change.
_IS_TYPED = slice(0, 1)
"""Whether the sender has declared types. A call by name may leave out defaults that only the other sender knows."""
_BODY = slice(_IS_TYPED.stop, _IS_TYPED.stop + _VALUE_BYTES)
"""The `sorted_digest`."""
_VALUE = slice(_BODY.stop, _BODY.stop + _VALUE_BYTES)
"""A digest of the outline, if there is one, so that 5.0 equals 5 and a default may be left out."""
_OUTLINE = slice(_VALUE.stop, None)
"""The outline `with_names`, if it fits. Without it, a release that changes the JSON makes a repeat other input."""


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
    """Like `sorted_digest`, under a codec: a digest of the sender's types and defaults, and the content of the seal."""
    declared = parse_declaration(declaration)
    types = declared.digest, sorted(each[:2] for each in declared.fields), declared.validators
    defaults = sorted(declared.defaults.items()), sorted(declared.fields)
    outline, digest = outline_of(sorted_body, declared), sorted_digest(sorted_body)
    value = digest_of(outline) if outline else digest
    head = bytes([bool(declared.shape)]) + digest[:_VALUE_BYTES] + value[:_VALUE_BYTES]
    # The outline of a class that is written as an array changes with each new field.
    named = b"" if declared.arrays else with_names(outline, declared)
    return digest_of(repr((types, defaults)).encode())[:_TYPES_BYTES] + head + named


def coded_digests(codec: Codec, digest: bytes) -> str:
    """Return the value of `CODED_HEADER` for a body with this `digest_to_seal`. Raises CodecFailed.

    The digests are encoded, since they would give away a value that can be guessed.
    """
    release, content = digest[:_TYPES_BYTES], digest[_TYPES_BYTES:]
    value = encode(codec, release + content[_VALUE])
    # A short nonce may recur, and a node would then compare two values that differ by chance.
    constant = encode(codec, release) if encode(codec, release + content[_VALUE]) == value else value
    for_nodes = "".join(digest_of(each).hex()[:CODEC_CHARACTERS] for each in (constant, value))
    seals = (b64encode(encode(codec, each)).decode() for each in (content, content[: _OUTLINE.start]))
    return next((for_nodes + seal for seal in seals if len(seal) <= SEAL_CHARACTERS_MAX), "1")


def seals_differ(codec: Codec, seals: Iterable[str]) -> bool:
    """Return whether a repeat counts as other input. ``seals`` has that of the first input, and then its own."""
    try:
        first, again = (decode(codec, b64decode(seal)) for seal in seals)
    except (CodecFailed, ValueError):
        return False  # The key of the first one may have been retired.
    if first[_BODY] == again[_BODY] or first[_VALUE] == again[_VALUE] or first[_IS_TYPED] != again[_IS_TYPED]:
        return False
    return not (first[_OUTLINE] and again[_OUTLINE] and named_repeats(first[_OUTLINE], again[_OUTLINE]))
