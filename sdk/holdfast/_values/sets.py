"""Sorts serialised sets. Their iteration order can differ between processes, and replay compares values as JSON.

Serialisers turn a set into a list in iteration order, so the value and its serialised form are walked side by side.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from decimal import Decimal
from functools import lru_cache
from typing import Any, cast
from uuid import UUID

import msgspec

_NUMBERS = int | float | Decimal | UUID


def sort_sets(value: Any, plain: Any) -> Any:
    """Return ``plain``, the serialised form of ``value`` as builtin types, with the lists that came from sets sorted.

    Parts whose order is already deterministic stay unchanged, because existing journals contain them in that order:
    sets of numbers, and the output of the user's own serialisers.
    """
    return amended(value, plain, _sorted_if_set)


def _sorted_if_set(value: Any, plain: Any) -> Any:
    is_unordered = isinstance(value, set | frozenset) and not all(map(_is_numbers, cast("set[Any]", value)))
    return sorted(plain, key=_text) if is_unordered and plain.__class__ is list else plain


def amended(value: Any, plain: Any, amend: Callable[[Any, Any], Any]) -> Any:
    """Return ``plain`` after replacing each of its lists and dicts with ``amend(part of value, part of plain)``."""
    own = _own_serialisers(cast("Any", type(value)))
    if own is None or not isinstance(plain, list | dict):
        return plain
    if getattr(value, "__pydantic_root_model__", False):
        return amended(value.root, plain, amend)
    if isinstance(plain, list):
        return _amended_list(value, cast("Any", plain), amend)
    members = cast("dict[str, Any]", plain)
    if isinstance(value, dict):
        values: list[Any] = [*value.values()]  # pyright: ignore[reportUnknownMemberType]
        if len(values) != len(members):
            return members
        return {name: amended(one, made, amend) for one, (name, made) in zip(values, members.items(), strict=True)}
    names = _attributes_of(type(value))
    fields = {
        name: made if (field := names.get(name, name)) in own else amended(getattr(value, field, None), made, amend)
        for name, made in members.items()
    }
    return amend(value, fields)


def _amended_list(value: Any, plain: list[Any], amend: Callable[[Any, Any], Any]) -> Any:
    if isinstance(value, msgspec.Struct):  # An array-like struct, whose tag may come first.
        names = value.__struct_fields__
        value = [None] * (len(plain) - len(names)) + [getattr(value, name) for name in names]
    if not isinstance(value, set | frozenset | list | tuple | deque) or len(cast("list[Any]", value)) != len(plain):
        return plain
    pairs = zip(cast("list[Any]", value), plain, strict=True)
    return amend(value, [amended(one, part, amend) for one, part in pairs])


def _is_numbers(member: Any) -> bool:
    """Return whether a set member consists of numbers only, so that its hash is the same in every process."""
    if isinstance(member, tuple | frozenset):
        return all(map(_is_numbers, cast("Iterable[Any]", member)))
    fields = getattr(member.__class__, "__pydantic_fields__", None) or getattr(member, "__dataclass_fields__", None)
    return all(_is_numbers(getattr(member, name, None)) for name in fields) if fields else isinstance(member, _NUMBERS)


@lru_cache(maxsize=4_096)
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
