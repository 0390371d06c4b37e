"""What SDKs and nodes agree on about events: their names, keys and limits, and the receipt of a publisher."""

from __future__ import annotations

import re
from collections.abc import Iterable

import msgspec

from holdfast_proto.protocol_pb2 import Header

SUBSCRIPTIONS = "holdfast.on"
"""The metadata key of a handler that lists the names of its events, separated by spaces."""
EVENT_HEADER, EVENT_KEY_HEADER = "x-holdfast-event", "x-holdfast-event-key"
"""The headers that tell a subscriber the name and the key of its event."""
POSITION_HEADER = "x-holdfast-event-position"
"""The header by which a node knows the event that has started a subscriber, and that its waits must therefore skip."""
CODED_HEADER = "x-holdfast-coded"
"""The request header that indicates that the caller uses a codec, and can decode an encoded response."""
CODED_AT_RANDOM = "random"
"""Its value when a client repeats a request that got 422, because only the ciphertexts are known to differ."""
CODEC_CHARACTERS = 12
"""In a call with an idempotency key, its value begins with a digest of this length, of an encoded constant. That
changes with the sender's types and defaults, with the codec's key, and each time if the codec is random."""
CODED_DIGEST_CHARACTERS = 2 * CODEC_CHARACTERS
"""A digest of the encoded value follows, which a node can compare if two calls begin alike. After both comes the
input's *seal* in base64, which only a sender can compare."""
SEAL_CHARACTERS_MAX = 1_024
"""The longest seal, since it is stored for as long as the key. Fernet's has about 230 characters for a few fields."""
SEAL_REASON = "seal:"
"""The reason of a client's 422 if the seal of the first input follows it."""

NAME_CHARACTERS_MAX = 128
KEY_BYTES_MAX = 1_024
"""The same as for the key of a virtual object, which an event's key can become."""
VALUE_BYTES_MAX = 256 * 1024
"""The value is copied to each receiver. A codec may add `CODEC_BYTES_MAX` to it."""
CODEC_BYTES_MAX = 128 * 1024
_DAY_MS = 24 * 3_600_000
RETENTION_MS = 30 * _DAY_MS
"""How long an event is kept by default, and its idempotency key always. Other keys last as long by default."""
RETENTION_MS_MAX = 365 * _DAY_MS

TIMED_OUT, MISSED, TOO_MANY = 408, 410, 429
"""The codes with which a wait fails."""

_NAME = re.compile(r"[a-zA-Z0-9][a-zA-Z0-9._:-]*")


def seal_among(headers: Iterable[Header]) -> str:
    """Return the seal in a call's `CODED_HEADER`; nothing if it has none, or one that is too long."""
    seal = next((header.value for header in headers if header.key == CODED_HEADER), "")[CODED_DIGEST_CHARACTERS:]
    return seal if seal.isascii() and len(seal) <= SEAL_CHARACTERS_MAX else ""


class BadEvent(ValueError):
    """An event's name, key, size or retention is not allowed."""


class Receipt(msgspec.Struct, frozen=True, rename="camel"):
    """Who has received an event. It travels as JSON."""

    handlers: dict[str, str]  # The invocation id of each subscriber, by ``service/handler``.
    waiters: int
    previously_accepted: bool = False
    failed: dict[str, str] = {}  # For each subscriber whose invocation has failed without running, the reason.


def check_name(name: str) -> None:
    if not _NAME.fullmatch(name) or len(name) > NAME_CHARACTERS_MAX:
        raise BadEvent(
            f"the name of an event is like 'order.paid': up to {NAME_CHARACTERS_MAX} letters, digits and . _ : - "
            f"without patterns; got {name[:NAME_CHARACTERS_MAX]!r}"
        )


def check_key(name: str, key: str) -> None:
    """Refuse a key that the other side could not write, or that differs invisibly from the one that it writes."""
    if not key:
        raise BadEvent(f"the key of the event {name} is empty")
    if not key.isprintable() or key != key.strip():
        raise BadEvent(f"the key {key[:80]!r} of the event {name} has unprintable characters, or blanks at an end")
    if (size := len(key.encode())) > KEY_BYTES_MAX:
        raise BadEvent(f"the key of the event {name} has {size:,} bytes, the limit is {KEY_BYTES_MAX:,}")


def check_size(name: str, size: int, *, may_be_encoded: bool = False) -> None:
    if size > VALUE_BYTES_MAX + may_be_encoded * CODEC_BYTES_MAX:
        raise BadEvent(
            f"the event {name} has {size:,} bytes, the limit is {VALUE_BYTES_MAX:,}; publish a reference to the data"
        )


def check_retention(name: str, retention_ms: int) -> None:
    if not 0 < retention_ms <= RETENTION_MS_MAX:
        raise BadEvent(f"the retention of the event {name} must be above zero, and at most 365 days")
