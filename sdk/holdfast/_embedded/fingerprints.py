"""What a script's next start compares to recognize a keyless call. Notes store it, so its encoding must not change."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from hashlib import sha256

import msgspec

from holdfast._calls.repeated_keys import with_sorted_dicts
from holdfast._values.order import sorting_dicts
from holdfast_proto import ingress_pb2 as pb
from holdfast_proto.values.bodies import sorted_json
from holdfast_proto.values.declarations import Field, parse_declaration
from holdfast_proto.values.outlines import outline_of

_IGNORED_HEADERS = ("x-holdfast-", "x-restate-", "content-type", "traceparent", "tracestate", "baggage")


class Fingerprint(msgspec.Struct, frozen=True):
    digests: tuple[bytes, ...] = ()
    """Of the call with its input in canonical form, and with its sets in the order in which a node stores them."""
    outline: bytes = b""
    """A digest of the call with its input's outline, which leaves out defaults; empty if the input has none."""
    declaration: str = ""

    @property
    def keys(self) -> tuple[bytes, ...]:
        """Equal calls share one of these. The most exact comes first."""
        return (*self.digests, self.outline) if self.outline else self.digests

    def repeats(self, earlier: Fingerprint) -> bool:
        """Return whether the calls are equal, apart from defaults that an edit has added or removed.

        An outline hides a default that has changed. With no key to say otherwise, that makes it another call.
        """
        if not set(self.digests).isdisjoint(earlier.digests):
            return True
        if not self.outline or self.outline != earlier.outline or self.declaration == earlier.declaration:
            return False
        members = _members_of(self.declaration)
        names = {each.name for each in members}
        return all(each in members for each in _members_of(earlier.declaration) if each.default and each.name in names)

    def to_note(self) -> bytes:
        return msgspec.msgpack.encode(self)

    @staticmethod
    def from_note(note: bytes) -> Fingerprint:
        try:
            return msgspec.msgpack.decode(note, type=Fingerprint)
        except msgspec.DecodeError:  # A crash has cut it off, so its call was never sent.
            return Fingerprint()


def _members_of(declaration: str) -> frozenset[Field]:
    declared = parse_declaration(declaration)
    return declared.fields | {Field("", name, default) for name, default in declared.defaults.items()}


def digest_of_call(target: pb.Target, headers: Mapping[str, str], body: bytes) -> bytes:
    """Equal calls have the same target, input and headers, apart from the headers that Holdfast and tracing add."""
    own_headers = sorted(each for each in headers.items() if not each[0].startswith(_IGNORED_HEADERS))
    parts = target.service, target.handler, target.key, own_headers, sorted_json(body)
    return sha256(msgspec.msgpack.encode(parts)).digest()


def fingerprint_of(request: pb.InvokeRequest, serialize: Callable[[], bytes]) -> Fingerprint:
    """``serialize`` returns the request's body anew."""
    with sorting_dicts():
        stored = serialize()
    canonical = with_sorted_dicts(stored, serialize)
    digests = (digest_of_call(request.target, request.headers, body) for body in dict.fromkeys((canonical, stored)))
    outline = outline_of(canonical, parse_declaration(request.declaration))
    outline_digest = outline and sha256(digest_of_call(request.target, request.headers, b"") + outline).digest()
    return Fingerprint(tuple(digests), outline_digest, request.declaration)
