"""Keeps which fields of a pydantic model were not set, so that ``model_dump(exclude_unset=True)`` stays right.

A partial update relies on that: otherwise it overwrites data with defaults. Such fields are named in one more member::

    {"email": "ada@example.com", "is_active": true, "$defaulted": ["is_active"]}

Leaving them out instead would give a replay another value after a release has changed a default. Only arguments and the
results of steps get the member. A message to a handler may have a reader that takes its JSON as it is, so it gets a
remark. Results and state get neither: they are whole values, not updates.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any, TypeVar

import msgspec

from holdfast._values.changes import SCALARS, cached_by_class, field_names
from holdfast._values.layouts import model_fields
from holdfast._values.mode import MODE
from holdfast._values.notes import Remarks, Unset, remarked
from holdfast._values.parts import parts_of
from holdfast._values.sets import amended
from holdfast.errors import InvalidValue
from holdfast_proto.values.defaulted_fields import DEFAULTED, DEFAULTED_START, without_defaulted
from holdfast_proto.values.notes import NOTE_ENDINGS, trailer_of
from holdfast_proto.values.related_rows import RELATED_START, without_related_rows

T = TypeVar("T")
MARK = DEFAULTED_START
DOLLAR = ord("$")
"""The names of all added members have this byte. ``DOLLAR in data`` is many times faster than a search for a name."""
_decode = msgspec.json.Decoder(float_hook=lambda number: msgspec.Raw(number.encode())).decode


def serialize_with_unset(serde: Any, value: Any) -> bytes:
    """Like ``serde.serialize``, for a value that this serde will read."""
    data: bytes = serde.serialize(value)
    if getattr(serde, "reads_models", False) and _has_unset(value, data) and MODE.get().writes_unset_fields:
        return msgspec.json.encode(amended(value, _decode(data), _name_unset)) + trailer_of(data)
    return data


def with_unset_noted(data: bytes, value: Any) -> bytes:
    """Return ``data``, the JSON of ``value``, with a remark if its models have fields that were not set."""
    if not (MODE.get().uses_notes and _has_unset(value, data)):
        return data
    try:
        plain = _decode(data)
    except msgspec.DecodeError:  # A model may write the constant NaN, which only pydantic reads.
        return data
    unset = _unset_in(amended(value, plain, _name_defaults))
    return data if unset is None else remarked(data, Remarks(unset=unset))


def serialize_noting_unset(serde: Any, value: Any) -> bytes:
    """Like ``serde.serialize``, for a message to a handler."""
    data: bytes = serde.serialize(value)
    return with_unset_noted(data, value) if getattr(serde, "reads_models", False) else data


def apply_unset(unset: Unset, value: Any, data: bytes) -> None:
    """Apply a remark to the models in ``value``, which was just read from ``data``."""
    _add_names(unset, plain := _decode(data))
    amended(value, plain, _mark_unset)


def _unset_in(marked: Any) -> Unset | None:
    names: list[str] = marked.pop(DEFAULTED, []) if marked.__class__ is dict else []
    inner = {name: _unset_in(member) for name, member in _containers_in(marked)}
    if not any(inner.values()):
        return Unset(tuple(names)) if names else None
    [(usual, _)] = Counter(inner.values()).most_common(1)
    return Unset(tuple(names), usual, tuple(pair for pair in inner.items() if pair[1] != usual))


def _add_names(unset: Unset, plain: Any) -> None:
    others = dict(unset.others)
    for name, member in _containers_in(plain) if unset.usual or others else ():
        if (own := others.get(name, unset.usual)) is not None:
            _add_names(own, member)
    if unset.names and plain.__class__ is dict:
        plain[DEFAULTED] = list(unset.names)


def _containers_in(plain: Any) -> Iterator[tuple[str, Any]]:
    members: Any = plain.items() if plain.__class__ is dict else enumerate(plain) if plain.__class__ is list else ()
    return ((str(name), member) for name, member in members if member.__class__ in (dict, list))


def _has_unset(value: Any, data: bytes) -> bool:
    """Return whether ``data``, the JSON of ``value``, may hold a field that was not set.

    For nested models, pydantic writes the set fields once more in a fraction of the time of a walk in Python.
    """
    if hasattr(value, "__pydantic_fields_set__"):
        if _unset(value):
            return True
        fields: dict[str, Any] = value.__dict__
        if SCALARS.issuperset(map(type, fields.values())) or _json_of_set_fields(value) == data:
            return False
    return any(map(_unset, parts_of(value)))


def _json_of_set_fields(model: Any) -> bytes | None:
    """Return what pydantic writes without the unset fields, or None if that would say nothing about them."""
    if _has_custom_serialisers(model.__class__):
        return None
    try:
        data: bytes = model.__pydantic_serializer__.to_json(model, by_alias=True, exclude_unset=True, warnings=False)
    except ValueError:  # Only the model's own method can write it.
        return None
    return data


@cached_by_class
def _has_custom_serialisers(kind: Any) -> bool:
    """Return whether a part of a model is written by a function, which may ignore ``exclude_unset``."""
    schemas = parts_of(kind.__pydantic_core_schema__)
    return any(part.__class__ is dict and "serialization" in part for part in schemas)


def read_with_unset(data: bytes, read: Callable[[bytes], T]) -> T:
    """Apply ``read`` to JSON that contains `MARK`. Raises InvalidValue."""
    try:
        plain = _decode(data)
        if plain.__class__ is dict and DEFAULTED in plain and data.count(MARK) == 1:  # Nothing nested needs a walk.
            marked, unmarked = {DEFAULTED: plain.pop(DEFAULTED)}, plain
        else:
            marked, unmarked = plain, _unmarked(plain)
        value = read(msgspec.json.encode(unmarked))
        amended(value, marked, _mark_unset)
    except (msgspec.DecodeError, RecursionError) as error:
        raise InvalidValue(str(error)) from None
    return value


def without_unset(data: bytes) -> bytes:
    """Return JSON without the names of unset fields, and any other data unchanged."""
    try:
        return msgspec.json.encode(_unmarked(_decode(data))) if MARK in data else data
    except (msgspec.DecodeError, RecursionError):
        return data


def has_added_members(data: bytes) -> bool:
    """Return whether JSON may name unset fields, or hold the relationships of rows."""
    return DOLLAR in data and (data.find(MARK) >= 0 or data.find(RELATED_START) >= 0)


def without_added_members(data: bytes) -> bytes:
    """Return the JSON for a reader that builds no models."""
    plain = without_related_rows(without_defaulted(data))
    return plain + trailer_of(data) if data.endswith(NOTE_ENDINGS) and not plain.endswith(NOTE_ENDINGS) else plain


def _unset(value: Any) -> list[str]:
    given = getattr(value, "__pydantic_fields_set__", None)
    if given is None or given.issuperset(names := field_names(value.__class__)):
        return []
    return [name for name in names if name not in given]


def _name_unset(value: Any, plain: Any) -> Any:
    return {**plain, DEFAULTED: names} if plain.__class__ is dict and (names := _unset(value)) else plain


def _name_defaults(value: Any, plain: Any) -> Any:
    """SQLModel counts no field of a row from its database as set, although none of them is a default."""
    if plain.__class__ is not dict or getattr(getattr(value, "_sa_instance_state", None), "has_identity", False):
        return plain
    names = [name for name in _unset(value) if _has_default(value, name)]
    return {**plain, DEFAULTED: names} if names else plain


def _has_default(model: Any, name: str) -> bool:
    """A field that was changed in place is not among the set ones, and neither is a generated one."""
    field, value = model_fields(model.__class__)[name], getattr(model, name, None)
    if field.default_factory is None:
        return value.__class__ is field.default.__class__ and (value == field.default) is True
    if field.default_factory is value.__class__ and hasattr(value, "__pydantic_fields_set__"):
        return all(_has_default(value, each) for each in model_fields(value.__class__))
    return value.__class__ in (list, dict, set) and not value


def _mark_unset(value: Any, plain: Any) -> Any:
    names: Any = plain.get(DEFAULTED) if plain.__class__ is dict else None
    if names.__class__ is list and hasattr(value, "__pydantic_fields_set__"):
        value.__pydantic_fields_set__.difference_update(map(str, names))
    return plain


def _unmarked(plain: Any) -> Any:
    if plain.__class__ is dict:
        members = plain.copy()
        members.pop(DEFAULTED, None)
        for name, member in members.items():
            if member.__class__ not in SCALARS:
                members[name] = _unmarked(member)
        return members
    if plain.__class__ is list:
        return [member if member.__class__ in SCALARS else _unmarked(member) for member in plain]
    return plain
