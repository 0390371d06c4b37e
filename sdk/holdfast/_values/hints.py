"""Follows a type hint into the parts of a value that was read with it. Where that is not possible, the hint is None."""

# A hint may be any class, so its type arguments are unknown.
# pyright: reportUnknownArgumentType=false

from __future__ import annotations

from collections.abc import Collection, Mapping
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from types import UnionType
from typing import Annotated, Any, Literal, TypeVar, Union, get_args, get_origin, get_type_hints
from uuid import UUID

from holdfast._values.changes import SCALARS, cached_by_class, field_names

_UNIONS = (Union, UnionType)
_EXACT = SCALARS | {bytes, bytearray, Decimal, UUID, date, timedelta}


def is_open(hint: Any) -> bool:
    return hint is Any or hint is object or isinstance(hint, TypeVar)


@cached_by_class
def inexact_fields(kind: Any) -> tuple[str, ...]:
    """Return the fields of an object's class for which `is_exact_hint` is false."""
    return tuple(name for name in field_names(kind) if not is_exact_hint(field_hints(kind)[name]))


def is_exact_hint(hint: Any, outer: tuple[Any, ...] = ()) -> bool:
    """Return whether a type has neither a time of day nor a part that is left open. ``outer`` are its owners."""
    kind: Any = get_origin(hint) or hint
    arguments = [each for each in get_args(hint) if each is not Ellipsis]
    if kind is Literal or hint is None:
        return True
    if kind is Annotated or kind in _UNIONS:
        return all(is_exact_hint(each, outer) for each in (arguments[:1] if kind is Annotated else arguments))
    if not isinstance(kind, type) or issubclass(kind, datetime | time):
        return False
    if kind in _EXACT or kind in outer or issubclass(kind, Enum):
        return True
    if fields := field_hints(kind):
        return all(is_exact_hint(each, (*outer, kind)) for each in fields.values())
    return bool(arguments) and not has_open_keys(hint) and all(is_exact_hint(each, outer) for each in arguments)


def narrowed(hint: Any, value: Any) -> Any:
    """Return the part of a hint that describes the value, without aliases, annotations and unions."""
    kind: Any = get_origin(hint) or hint
    if kind is Annotated:
        return narrowed(get_args(hint)[0], value)
    if kind in _UNIONS:
        choices = (narrowed(each, value) for each in get_args(hint))
        return next((each for each in choices if each is not None), None)
    if isinstance(hint, TypeVar) and hint.__bound__ is not None:
        return narrowed(hint.__bound__, value)
    if not isinstance(kind, type) and hasattr(kind, "__value__"):  # from a `type` statement
        return narrowed(_filled(kind.__value__, hint), value)
    if is_open(hint):
        return value.__class__
    if not isinstance(kind, type):
        return None
    return hint if isinstance(value, dict if hasattr(kind, "__required_keys__") else kind) else None


def has_open_keys(hint: Any) -> bool:
    """Return whether the type is a mapping whose keys have no type, or one of several. A TypedDict has fields."""
    kind: Any = get_origin(hint) or hint
    if not (isinstance(kind, type) and issubclass(kind, Mapping)) or hasattr(kind, "__required_keys__"):
        return False
    key = next(iter(get_args(hint)), Any)
    return is_open(key) or get_origin(key) in _UNIONS


def hint_of_member(hint: Any, name: Any) -> Any:
    """Return the type of a field, of a dict's value, or of the item at a position. ``hint`` is `narrowed`."""
    kind: Any = get_origin(hint) or hint
    if not isinstance(kind, type):
        return None
    if fields := field_hints(kind):
        is_position = issubclass(kind, tuple) and name < len(fields)
        return _filled([*fields.values()][name] if is_position else fields.get(name), hint)
    if not (arguments := get_args(hint)):
        return Any if issubclass(kind, Collection) else None
    if kind is tuple and arguments[-1] is not Ellipsis:
        return arguments[name] if name < len(arguments) else None
    return arguments[-1] if issubclass(kind, Mapping) else arguments[0]


@cached_by_class
def field_hints(kind: Any) -> dict[str, Any]:
    """Return the types of the fields of a class, a TypedDict or a NamedTuple."""
    if (fields := getattr(kind, "__pydantic_fields__", None)) is not None:
        return {name: field.annotation for name, field in fields.items()}
    names = field_names(kind)
    if not (names or issubclass(kind, dict | tuple)):
        return {}
    try:
        hints = get_type_hints(kind)
    except (NameError, TypeError):  # The serde reports a hint that it needs and can't resolve.
        hints = {}
    return {name: hints.get(name, Any) for name in names} if names else hints


def _filled(hint: Any, generic: Any) -> Any:
    """Replace the type variables in a hint with the arguments of the generic class or alias that it belongs to."""
    given: dict[Any, Any] = dict(
        zip(getattr(get_origin(generic), "__parameters__", ()), get_args(generic), strict=False)
    )
    if isinstance(hint, TypeVar):
        return given.get(hint, hint)
    variables = getattr(hint, "__parameters__", ()) if given and get_origin(hint) is not None else ()
    return hint[tuple(given.get(each, each) for each in variables)] if variables else hint
