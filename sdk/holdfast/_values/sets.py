"""Sorts serialised sets. Their iteration order can differ between processes, and replay compares bytes.

Serialisers turn a set into a list in iteration order, so the value and its serialised form are walked side by side.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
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
    own = _own_serialisers(cast("Any", type(value)))
    if own is None:
        return plain
    if isinstance(plain, list):
        return _list_in_order(value, plain)  # pyright: ignore[reportUnknownArgumentType]
    if not isinstance(plain, dict):
        return plain
    members = cast("dict[str, Any]", plain)
    if isinstance(value, dict):
        values: list[Any] = [*value.values()]  # pyright: ignore[reportUnknownMemberType]
        if len(values) != len(members):
            return members
        return {name: sort_sets(one, made) for one, (name, made) in zip(values, members.items(), strict=True)}
    if getattr(value, "__pydantic_root_model__", False):
        return sort_sets(value.root, members)
    names = _attributes_of(type(value))
    return {
        name: made if (field := names.get(name, name)) in own else sort_sets(getattr(value, field, None), made)
        for name, made in members.items()
    }


def _list_in_order(value: Any, plain: list[Any]) -> list[Any]:
    if getattr(value, "__pydantic_root_model__", False):
        value = value.root
    if isinstance(value, msgspec.Struct):  # An array-like struct, whose tag may come first.
        names = value.__struct_fields__
        value = [None] * (len(plain) - len(names)) + [getattr(value, name) for name in names]
    is_set = isinstance(value, set | frozenset)
    if not (is_set or isinstance(value, list | tuple | deque)) or len(cast("list[Any]", value)) != len(plain):
        return plain
    values = list(cast("list[Any]", value))
    made = [sort_sets(one, part) for one, part in zip(values, plain, strict=True)]
    return sorted(made, key=_text) if is_set and not all(map(_is_numbers, values)) else made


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
