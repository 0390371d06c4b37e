"""Lets a class that forbids unknown members read what has only gained a field that is at its writer's default."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Protocol

import msgspec

from holdfast._values.changes import cached_by_class
from holdfast._values.classes.declared import classes_in
from holdfast._values.fields import dropped_members, objects_read
from holdfast_proto.values.notes import trailer_of
from holdfast_proto.values.schemas import is_default

_decode = msgspec.json.Decoder(float_hook=lambda number: msgspec.Raw(number.encode())).decode
_REFUSALS = (ValueError, TypeError, LookupError, AttributeError, RecursionError)
_Members = set[tuple[int, str]]
"""The id of each JSON object with the name of one of its members."""


class LackedField(Protocol):
    @property
    def name(self) -> str: ...
    @property
    def default(self) -> str: ...


def forbids_members(serde: Any) -> bool:
    """Return whether a class in a JSON serde's type refuses members that are none of its fields."""
    return hasattr(serde, "reads_models") and _has_strict_class(serde)


@cached_by_class
def _has_strict_class(serde: Any) -> bool:
    return any(map(_forbids, classes_in(getattr(serde, "type_hint", Any))))


def _forbids(kind: Any) -> bool:
    config: Any = getattr(kind, "model_config", None) or getattr(kind, "__pydantic_config__", {})
    is_strict_struct = getattr(getattr(kind, "__struct_config__", None), "forbid_unknown_fields", False)
    return is_strict_struct or (config.__class__ is dict and config.get("extra") == "forbid")


def without_lacked_defaults(content: bytes, lacked: Iterable[LackedField], read: Callable[[bytes], Any]) -> bytes:
    """Return JSON without the ``lacked`` fields that are at their defaults, if ``read`` accepts it only without them.

    Another class, or a dict, may have a member of the same name. Only a trial reading shows which objects lack it.
    """
    fields = [each for each in lacked if not each.name.isascii() or each.name.encode() in content]
    if not fields or _accepts(read, content):  # Another member of a union may have those fields.
        return content
    try:
        data = _decode(content)
        if not (unused := set(_at_defaults(data, fields))):
            return content
        value = read(msgspec.json.encode(_without(data, unused)) + trailer_of(content))
    except _REFUSALS:  # The reading proper reports that.
        return content
    dropped = {
        (id(sent), name)
        for record, sent in objects_read(data, value)
        if not isinstance(record, Mapping)
        for owner, name, _ in dropped_members(sent, record)
        if owner is record
    }
    return msgspec.json.encode(_without(data, unused & dropped)) + trailer_of(content)


def _accepts(read: Callable[[bytes], Any], content: bytes) -> bool:
    try:
        read(content)
    except _REFUSALS:
        return False
    return True


def _at_defaults(data: Any, fields: list[LackedField]) -> Iterator[tuple[int, str]]:
    if data.__class__ is dict:
        for each in (field for field in fields if field.name in data):
            if is_default(msgspec.json.decode(msgspec.json.encode(data[each.name])), each.default):
                yield id(data), each.name
    parts: Iterable[Any] = data.values() if data.__class__ is dict else data if data.__class__ is list else ()
    for part in parts:
        yield from _at_defaults(part, fields)


def _without(data: Any, members: _Members) -> Any:
    if data.__class__ is dict:
        return {name: _without(each, members) for name, each in data.items() if (id(data), name) not in members}
    return [_without(each, members) for each in data] if data.__class__ is list else data
