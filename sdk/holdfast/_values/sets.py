"""Sorts serialised sets. Their iteration order can differ between processes, and replay compares values as JSON.

Serialisers turn a set into a list in iteration order, so the value and its serialised form are walked side by side.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from decimal import Decimal
from typing import Any, cast
from uuid import UUID

import msgspec

from holdfast._values.changes import SCALARS, cached_by_class
from holdfast._values.mode import MODE

_NUMBERS = int | float | Decimal | UUID
_CONTAINERS = (list, dict)
_COLLECTIONS = (list, tuple, set, frozenset, deque)


def sort_sets(value: Any, plain: Any) -> Any:
    """Return ``plain``, the serialised form of ``value`` as builtin types, with the lists that came from sets sorted.

    Parts whose order is already deterministic stay unchanged, because existing journals contain them in that order:
    sets of numbers, and the output of the user's own serialisers. Only `Mode.canonical` sorts those too.
    """
    return amended(value, plain, _sorted_if_any_set if MODE.get().sorts_all_sets else _sorted_if_set)


def _sorted_if_any_set(value: object, plain: Any) -> Any:
    if plain.__class__ is list:
        return sorted(plain, key=_text) if isinstance(value, set | frozenset) else plain
    kind: Any = type(value)
    if not (layout := _layout_of(kind)).own_serialisers:
        return plain
    names: list[str] = list(plain)
    fields: dict[str, object] = {name: getattr(value, layout.attributes.get(name, name), None) for name in names}
    return {
        name: _sorted_if_any_set(fields[name], made) if made.__class__ is list else made for name, made in plain.items()
    }


def _sorted_if_set(value: Any, plain: Any) -> Any:
    is_unordered = isinstance(value, set | frozenset) and not all(map(_is_numbers, cast("set[Any]", value)))
    return sorted(plain, key=_text) if is_unordered and plain.__class__ is list else plain


def amended(value: Any, plain: Any, amend: Callable[[Any, Any], Any]) -> Any:
    """Return ``plain`` after replacing each of its lists and dicts with ``amend(part of value, part of plain)``.

    Most members are scalars, so they are passed over without a call.
    """
    kind: Any = type(value)  # pyright: ignore[reportUnknownVariableType]
    layout, members = _layout_of(kind), plain
    if not isinstance(plain, _CONTAINERS) or (layout.has_model_serialiser and not MODE.get().sorts_all_sets):
        return members
    if layout.is_root_model:
        return amended(value.root, members, amend)
    if isinstance(plain, list):
        return _amended_list(value, members, amend)
    if issubclass(kind, dict):
        if len(value) != len(members):
            return members
        return dict(zip(members, _amended_each(value.values(), members.values(), amend), strict=True))
    given: dict[str, Any] = members
    fields = dict(given)
    for name, made in given.items():
        if made.__class__ not in SCALARS and (field := layout.attributes.get(name, name)) not in layout.own_serialisers:
            fields[name] = amended(getattr(value, field, None), made, amend)
    return amend(value, fields)


def _amended_list(value: Any, plain: list[Any], amend: Callable[[Any, Any], Any]) -> Any:
    if isinstance(value, msgspec.Struct):  # An array-like struct, whose tag may come first.
        names = value.__struct_fields__
        value = [None] * (len(plain) - len(names)) + [getattr(value, name) for name in names]
    members = value
    if not isinstance(value, _COLLECTIONS) or len(members) != len(plain):
        return plain
    return amend(members, _amended_each(members, plain, amend))


def _amended_each(values: Iterable[Any], plain: Iterable[Any], amend: Callable[[Any, Any], Any]) -> list[Any]:
    pairs = zip(values, plain, strict=True)
    return [made if made.__class__ in SCALARS else amended(one, made, amend) for one, made in pairs]


def _is_numbers(member: Any) -> bool:
    """Return whether a set member consists of numbers only, so that its hash is the same in every process."""
    if isinstance(member, tuple | frozenset):
        return all(map(_is_numbers, cast("Iterable[Any]", member)))
    fields = getattr(member.__class__, "__pydantic_fields__", None) or getattr(member, "__dataclass_fields__", None)
    return all(_is_numbers(getattr(member, name, None)) for name in fields) if fields else isinstance(member, _NUMBERS)


class _Layout(msgspec.Struct, frozen=True):
    """How the fields of a class appear in its serialised form."""

    is_root_model: bool
    attributes: dict[str, str]
    own_serialisers: frozenset[str]
    has_model_serialiser: bool
    """If so, only `Mode.canonical` looks for the fields under their names."""


@cached_by_class
def _layout_of(kind: Any) -> _Layout:
    own = _own_serialisers(kind)
    is_root_model = getattr(kind, "__pydantic_root_model__", False)
    return _Layout(is_root_model, _attributes_of(kind), own or frozenset(), has_model_serialiser=own is None)


def _own_serialisers(kind: Any) -> frozenset[str] | None:
    """Return the fields of a pydantic model that have a custom serialiser, or None if the whole model has one."""
    decorators = getattr(kind, "__pydantic_decorators__", None)
    if decorators is None:
        return frozenset()
    names = {name for each in decorators.field_serializers.values() for name in each.info.fields}
    if decorators.model_serializers or "*" in names:
        return None
    for name, field in cast("dict[str, Any]", getattr(kind, "__pydantic_fields__", {})).items():
        if any(type(each).__name__ in ("PlainSerializer", "WrapSerializer") for each in field.metadata):
            names.add(name)
    return frozenset(names)


def _text(plain: Any) -> bytes:
    return msgspec.json.encode(plain, order="deterministic")


def _attributes_of(kind: Any) -> dict[str, str]:
    """Return a map from the serialised names of a class's fields to their attribute names."""
    if issubclass(kind, msgspec.Struct):
        return dict(zip(kind.__struct_encode_fields__, kind.__struct_fields__, strict=True))
    fields = cast("dict[str, Any]", getattr(kind, "__pydantic_fields__", {}))
    return {field.serialization_alias: name for name, field in fields.items() if field.serialization_alias}
