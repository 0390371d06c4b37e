"""Reads a value of state, whose writer has declared no type, as the type that its reader names.

State that this code can't read ends the attempt, so that no fallback of the handler overwrites it.
"""

from __future__ import annotations

from types import NoneType
from typing import Any

from holdfast._calls import wire
from holdfast._handler.attempt.invocation import Invocation, outside_replay
from holdfast._handler.attempt.newer_fields import ForeignValue, for_strict_reader, must_wait, wait_for_fields
from holdfast._handler.attempt.received import TYPED_SERDES, stable
from holdfast._handler.attempt.state import State
from holdfast._handler.journal.journal import Journal
from holdfast._handler.journal.mistakes import write_value
from holdfast._handler.journal.rules import FIT_RULES, LOSSLESS_RULES, READING_RULES
from holdfast._sdk_logger import SdkLogger
from holdfast._values.bytes_as_text import has_read_bytes_as_text
from holdfast._values.changes import cached_by_class, type_parts
from holdfast._values.factories import fields_of, readable_classes
from holdfast._values.fields import unread_members
from holdfast._values.layouts import array_fields, has_read_text_as_bytes, may_have_layout, with_layout
from holdfast._values.mode import MODE
from holdfast._values.nested_bytes import BINARY, with_mark
from holdfast._values.notes import for_reader
from holdfast._values.unions import choices_of, with_text_marked
from holdfast.errors import InvalidValue
from holdfast.serde import BytesSerde, JsonSerde, Serde, as_serde, type_name
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.values.notes import BASE64_MARK
from holdfast_proto.values.schemas import AS_TEXT

logger = SdkLogger()
WARNED_FIELDS_MAX = 1_000
"""Most fields that a process warns about. Their names come from stored data, so there may be any number."""
_warned_fields: set[tuple[str, str]] = set()
NULL_BYTES = b"null" + BASE64_MARK
"""How the bytes ``b"null"`` are stored, since None is stored as just these. Any other bytes are stored as they are."""
_SCALAR_SERDES: dict[Any, Serde[Any]] = {kind: as_serde(kind) for kind in (str, int, float, bool)}


class _StoredBytes(BytesSerde):
    """Reads ``bytes``, also in a union with text or None. ``ctx.set`` stores bytes as they are, and those as JSON."""

    def __init__(self, as_json: Serde[Any], rules: int) -> None:
        self._as_json = as_json  # What this has read, a journal of earlier rules may depend on.
        self._rules = rules

    def deserialize(self, data: bytes) -> Any:
        if data == NULL_BYTES:
            return b"null"
        try:
            decoded = self._as_json.deserialize(with_text_marked(self._as_json, data))
        except InvalidValue:
            return data
        return data if decoded.__class__ is bytes and self._rules >= READING_RULES else decoded


def state_reader(type_or_serde: Any, rules: int) -> Serde[Any]:
    """Return the serde with which ``ctx.get`` reads a type."""
    serde = as_serde(type_or_serde)
    choices = (type_or_serde,) if isinstance(type_or_serde, type) else choices_of(type_or_serde)
    is_raw = bytes in choices and all(each in (bytes, str, NoneType) for each in choices)
    return (
        _StoredBytes(serde, rules) if is_raw and (rules >= LOSSLESS_RULES or type_or_serde == bytes | None) else serde
    )


def state_decoder(
    journal: Journal, invocation: Invocation, state: State, name: str, type_or_serde: Any, default: Any
) -> wire.Decode[Any]:
    """Return the decoder for ``ctx.get``. It yields ``default`` for a stored None that the type does not allow."""
    what, has_fields = f"state {name!r}", False
    if type(type_or_serde) is type and type_or_serde in _SCALAR_SERDES:
        reader = serde = _SCALAR_SERDES[type_or_serde]
    else:
        serde = state_reader(type_or_serde, journal.rules)
        reader = stable(journal, "state", name, serde) if (has_fields := _may_lose_fields(serde)) else serde

    def decode(notification: pb.Notification) -> Any:
        if not notification.HasField("value"):
            return default
        content = for_reader(serde, notification.value.content)
        try:
            value = wire.read_value(reader, content, what)
        except InvalidValue as error:
            if content == b"null":
                return default
            raise _misfit(journal, error) from error.__cause__
        if content.endswith(BASE64_MARK):
            _wait_for_bytes(journal, what, serde, content, value)
        if has_fields:
            if invocation.newer_fields and serde is not type_or_serde:  # What a serde has written has no layout.
                _wait_for_text(journal, invocation, content, value)
            if _warn_of_lost_fields(what, serde, content, value):
                state.narrowed[name] = content
        return value

    if has_fields:
        decode.serde = serde  # type: ignore[attr-defined]  # see `newer_fields.checking_fields`
    return decode


def read_item(
    journal: Journal, invocation: Invocation, what: str, serde: Serde[Any], place: tuple[str, int], content: bytes
) -> Any:
    """Read an item of a list. ``place`` is for `stable`. Raises InvalidValue if this code can't read all of it."""
    if invocation.newer_fields:
        content = for_strict_reader(journal, invocation.newer_fields, content, serde)
    try:
        item = wire.read_value(stable(journal, *place, serde), for_reader(serde, content), what)
    except InvalidValue as error:
        raise _misfit(journal, error) from error.__cause__
    if content.endswith(BASE64_MARK):
        _wait_for_bytes(journal, what, serde, content, item)
    if _may_lose_fields(serde):
        if invocation.newer_fields and journal.rules >= FIT_RULES:
            wait_for_fields(journal, invocation.newer_fields, content, item, serde)
            _wait_for_text(journal, invocation, content, item)
        _warn_of_lost_fields(what, serde, content, item)
    return item


def write_items(journal: Journal, what: str, serde: Serde[Any], items: list[Any]) -> list[bytes]:
    """Return the bytes of the items of a list. Raises as `write_value` does."""
    values = [write_value(journal, serde, item, what) for item in items]
    if serde.__class__ is JsonSerde and _names_bytes(serde) and MODE.get().uses_notes:  # As `ctx.set` marks them.
        values = [with_mark(data, item) for data, item in zip(values, items, strict=True)]
    if serde.__class__ in TYPED_SERDES and _has_layouts(serde):
        return [with_layout(data, item, serde) for data, item in zip(values, items, strict=True)]
    return values


@cached_by_class
def _names_bytes(serde: Any) -> bool:
    return any(part in BINARY for part in type_parts(serde.type_hint, set()) if isinstance(part, type))


@cached_by_class
def _has_layouts(serde: Any) -> bool:
    return serde.type_hint is Any or may_have_layout(serde.type_hint)


def _wait_for_text(journal: Journal, invocation: Invocation, content: bytes, value: Any) -> None:
    """End the attempt if a field that has text in another version was stored so, and this code has decoded it."""
    for field in invocation.newer_fields if journal.rules >= FIT_RULES else ():
        if field.name.startswith(AS_TEXT) and has_read_text_as_bytes(content, value, field.type, field.name[1:]):
            problem = f"a value has the field `{field.name[1:]}` of {field.type} as text, which this version would read"
            raise must_wait(journal, ForeignValue(f"{problem} as bytes. It waits for a release that has text there"))


def _wait_for_bytes(journal: Journal, what: str, serde: Serde[Any], content: bytes, value: Any) -> None:
    """End the attempt if this code has got the base64 of stored bytes as text."""
    if journal.rules >= FIT_RULES and serde.__class__ in TYPED_SERDES and has_read_bytes_as_text(serde, content, value):
        problem = f"{what} holds bytes, whose base64 this version would read as text, in {type_name(serde)}"
        raise must_wait(journal, ForeignValue(f"{problem}. It waits for a release that declares `bytes` there"))


def _misfit(journal: Journal, error: InvalidValue) -> InvalidValue:
    """``error`` is that of `wire.read_value`, which quotes its cause."""
    return error if journal.rules < FIT_RULES else must_wait(journal, ForeignValue(str(error), error.__cause__))


def _may_lose_fields(serde: Serde[Any]) -> bool:
    return serde.__class__ in TYPED_SERDES and _has_fields(serde)


def _warn_of_lost_fields(what: str, serde: Serde[Any], content: bytes, value: Any) -> bool:
    """Warn once about each field that ``value`` lacks of the stored ``content``, and return whether there is any.

    That is no reason to wait: a narrower class may read a webhook's payload on purpose."""
    for field in (fields := unread_members(content, value)):
        _warn(what, type_name(serde), field)
    return bool(fields)


@cached_by_class
def _has_fields(serde: Any) -> bool:
    """A TypedDict has required keys, whichever module has defined it."""
    return any(
        fields_of(kind) or array_fields(kind) or hasattr(kind, "__required_keys__")
        for kind in readable_classes(serde.type_hint, set())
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
