"""Reads a value of state, whose writer has declared no type, as the type that its reader names."""

from __future__ import annotations

from typing import Any

from holdfast._calls import wire
from holdfast._handler.attempt.invocation import outside_replay
from holdfast._handler.attempt.received import TYPED_SERDES, stable
from holdfast._handler.journal.journal import Journal
from holdfast._handler.journal.rules import READING_RULES
from holdfast._sdk_logger import SdkLogger
from holdfast._values.changes import cached_by_class
from holdfast._values.factories import fields_of, readable_classes
from holdfast._values.fields import unread_members
from holdfast.errors import InvalidValue
from holdfast.serde import BytesSerde, Serde, as_serde, type_name
from holdfast_proto import protocol_pb2 as pb

logger = SdkLogger()
WARNED_FIELDS_MAX = 1_000
"""Most fields that a process warns about. Their names come from stored data, so there may be any number."""
_warned_fields: set[tuple[str, str]] = set()
_OPTIONAL_BYTES = bytes | None
_SCALAR_SERDES: dict[Any, Serde[Any]] = {kind: as_serde(kind) for kind in (str, int, float, bool)}


class _OptionalBytes(BytesSerde):
    """``ctx.set`` stores bytes as they are, and None as JSON."""

    def __init__(self, as_json: Serde[Any], rules: int) -> None:
        self._as_json = as_json  # What this has read, a journal of earlier rules may depend on.
        self._rules = rules

    def deserialize(self, data: bytes) -> Any:
        try:
            decoded = self._as_json.deserialize(data)
        except InvalidValue:
            return data
        return decoded if self._rules < READING_RULES or data == b"null" else data


def state_decoder(journal: Journal, name: str, type_or_serde: Any, default: Any) -> wire.Decode[Any]:
    """Return the decoder for ``ctx.get``."""
    what = f"state {name!r}"
    if type(type_or_serde) is type and type_or_serde in _SCALAR_SERDES:
        return wire.optional_decoder(_SCALAR_SERDES[type_or_serde], what, default)
    serde = as_serde(type_or_serde)
    if not isinstance(type_or_serde, type) and type_or_serde == _OPTIONAL_BYTES:
        serde = _OptionalBytes(serde, journal.rules)
    if not may_lose_fields(serde):
        return wire.optional_decoder(serde, what, default)
    decode = wire.optional_decoder(stable(journal, "state", name, serde), what, default)

    def decode_and_check(notification: pb.Notification) -> Any:
        value = decode(notification)
        if value is not default:
            warn_of_lost_fields(what, serde, notification.value.content, value)
        return value

    return decode_and_check


def may_lose_fields(serde: Serde[Any]) -> bool:
    return serde.__class__ in TYPED_SERDES and _has_fields(serde)


def warn_of_lost_fields(what: str, serde: Serde[Any], content: bytes, value: Any) -> None:
    """Warn once about each field that the stored ``content`` has, and the ``value`` that was read from it lacks."""
    for field in unread_members(content, value):
        _warn(what, type_name(serde), field)


@cached_by_class
def _has_fields(serde: Any) -> bool:
    """A TypedDict has required keys, whichever module has defined it."""
    return any(
        fields_of(kind) or hasattr(kind, "__required_keys__") for kind in readable_classes(serde.type_hint, set())
    )


def _warn(what: str, kind: str, field: str) -> None:
    if (kind, field) not in _warned_fields and len(_warned_fields) < WARNED_FIELDS_MAX:
        _warned_fields.add((kind, field))
        logger.warning(
            "%s has the field `%.80s`, which %s does not have. Its value is lost when the handler stores what it has "
            "read. If you have renamed the field, keep the old one too, and move its value to the new one",
            what,
            field,
            kind,
            extra=outside_replay(),
        )
