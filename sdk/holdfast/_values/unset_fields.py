"""Keeps which fields of a pydantic model were not set, so that ``model_dump(exclude_unset=True)`` stays right.

A partial update relies on that: otherwise it overwrites data with defaults. Such fields are named in one more member::

    {"email": "ada@example.com", "is_active": true, "$defaulted": ["is_active"]}

Leaving them out instead would give a replay another value after a release has changed a default. Only arguments and the
results of steps get the member, because any other value may have a reader that takes its JSON as it is.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

import msgspec

from holdfast._values.changes import HAS_EARLIER_CHECKS
from holdfast._values.parts import parts_of
from holdfast._values.sets import amended
from holdfast.errors import InvalidValue

T = TypeVar("T")
_MEMBER = "$defaulted"
MARK = f'"{_MEMBER}":'.encode()
_decode = msgspec.json.Decoder(float_hook=lambda number: msgspec.Raw(number.encode())).decode


def serialize_with_unset(serde: Any, value: Any) -> bytes:
    """Like ``serde.serialize``, for a value that this serde will read."""
    data: bytes = serde.serialize(value)
    if getattr(serde, "reads_models", False) and any(map(_unset, parts_of(value))) and not HAS_EARLIER_CHECKS.get():
        return msgspec.json.encode(amended(value, _decode(data), _name_unset))
    return data


def read_with_unset(data: bytes, read: Callable[[bytes], T]) -> T:
    """Apply ``read`` to JSON that contains `MARK`. Raises InvalidValue."""
    try:
        plain = _decode(data)
        value = read(msgspec.json.encode(_unmarked(plain)))
        amended(value, plain, _mark_unset)
    except (msgspec.DecodeError, RecursionError) as error:
        raise InvalidValue(str(error)) from None
    return value


def without_unset(data: bytes) -> bytes:
    """Return JSON without the names of unset fields, and any other data unchanged."""
    try:
        return msgspec.json.encode(_unmarked(_decode(data))) if MARK in data else data
    except (msgspec.DecodeError, RecursionError):
        return data


def _unset(value: Any) -> list[str]:
    given = getattr(value, "__pydantic_fields_set__", None)
    return [] if given is None else [name for name in value.__class__.model_fields if name not in given]


def _name_unset(value: Any, plain: Any) -> Any:
    return {**plain, _MEMBER: names} if plain.__class__ is dict and (names := _unset(value)) else plain


def _mark_unset(value: Any, plain: Any) -> Any:
    names: Any = plain.get(_MEMBER) if plain.__class__ is dict else None
    if names.__class__ is list and hasattr(value, "__pydantic_fields_set__"):
        value.__pydantic_fields_set__.difference_update(map(str, names))
    return plain


def _unmarked(plain: Any) -> Any:
    if plain.__class__ is dict:
        return {name: _unmarked(member) for name, member in plain.items() if name != _MEMBER}
    return list(map(_unmarked, plain)) if plain.__class__ is list else plain
