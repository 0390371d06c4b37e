"""What SDKs and nodes agree on about events: their names, keys and limits, and the receipt of a publisher."""

from __future__ import annotations

import re

import msgspec

SUBSCRIPTIONS = "holdfast.on"
"""The metadata key of a handler that lists the names of its events, separated by spaces."""
EVENT_HEADER, EVENT_KEY_HEADER = "x-holdfast-event", "x-holdfast-event-key"
"""The headers that tell a subscriber the name and the key of its event."""
POSITION_HEADER = "x-holdfast-event-position"
"""The header by which a node knows the event that has started a subscriber, and that its waits must therefore skip."""
CODED_HEADER = "x-holdfast-coded"
"""The request header that indicates that the caller uses a codec, and can decode an encoded response."""
CODED_AT_RANDOM = "random"
"""Its value if that codec encodes a body differently each time, so that a node can't compare two requests."""
CODED_DIGEST_CHARACTERS = 16
"""In a call with an idempotency key, its value is two digests of this length. The first is of an encoded constant, so
it changes with the codec's key, and each time if the codec is random. If it agrees, the second tells inputs apart."""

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
