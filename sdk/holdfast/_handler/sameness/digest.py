"""The digest of a transaction step's arguments, which is the same in every process.

Unlike a step's mark, it covers all of a large value: a difference that it missed would give one step the result of
another. Only data counts. Any other object, such as a client, counts as a constant.
"""

from __future__ import annotations

from collections.abc import Container, Mapping
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from fractions import Fraction
from hashlib import blake2b
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network
from operator import itemgetter
from pathlib import PurePath
from typing import Any, cast
from uuid import UUID

from holdfast._handler.sameness.walk import members_of, shape_of
from holdfast._values.changes import field_names
from holdfast._values.placeholder import Placeholder

SHOWN_AS_TEXT = (
    UUID, Decimal, Fraction, complex, range, date, time, timedelta, PurePath,
    IPv4Address, IPv6Address, IPv4Network, IPv6Network,
)  # fmt: skip
_PLAIN = frozenset((str, bytes, float, bool, type(None)))


def digest_of(arguments: Mapping[str, Any], clock_readings_ms: Container[int]) -> str:
    """A value of ``ctx.now()`` counts as a constant, because a repetition may have read the clock anew."""
    text = ascii(Reducer(clock_readings_ms).reduce(arguments))
    return blake2b(text.encode(), digest_size=16).hexdigest()


class Reducer:
    """Reduces a value to scalars in lists and tuples, whose text does not depend on the process."""

    def __init__(self, clock_readings_ms: Container[int]) -> None:
        self._clock_readings_ms = clock_readings_ms
        self._enclosing: set[int] = set()

    def reduce(self, value: Any) -> object:
        if type(value) in _PLAIN:
            return value
        if type(value) is Placeholder:
            return self.reduce_object(object())
        if isinstance(value, Enum):
            return "enum", value.name
        if isinstance(value, int):
            return "int", hex(value)  # Python limits the digits of a decimal number.
        if isinstance(value, datetime) and value.tzinfo is not None:
            is_reading = value.microsecond % 1000 == 0 and round(value.timestamp() * 1000) in self._clock_readings_ms
            return "time", None if is_reading else str(value.astimezone(UTC))
        if isinstance(value, (str, float, *SHOWN_AS_TEXT)):
            return "text", str(value)
        if isinstance(value, bytes | bytearray | memoryview):
            return bytes(cast("bytes", value))
        if (key := id(value)) in self._enclosing:
            return ("cycle",)
        self._enclosing.add(key)
        try:
            return self.reduce_object(value)
        finally:
            self._enclosing.remove(key)

    def reduce_object(self, value: Any) -> object:
        """Reduce a value that is no scalar."""
        if (shape := shape_of(type(value))) == "leaf":
            return ("object",)
        members = members_of(value, shape)
        if shape == "sequence":
            return [self.reduce(each) for each in members]
        if shape == "set":
            return "set", sorted([ascii(self.reduce(each)) for each in members])
        pairs = zip(field_names(type(value)), members, strict=True) if shape == "model" else members
        return "map", sorted([(ascii(self.reduce(key)), self.reduce(each)) for key, each in pairs], key=itemgetter(0))
