"""Looks into a value: at the classes of its parts, and at the place of the part that causes an error."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Mapping
from itertools import chain, repeat
from types import NoneType
from typing import Any, cast

from holdfast._values.changes import field_names

SCALARS = frozenset((str, int, float, bool, NoneType))
SEQUENCES = (list, tuple, deque)


def parts_by_class(value: Any) -> Iterator[tuple[type[Any], list[Any]]]:
    """Yield the parts of a value other than scalars, grouped by class and level, outermost first.

    Each group is processed in loops that run in C, so a large table costs about as much as encoding it. Lists and dicts
    must not contain themselves, which encoding the value has shown.
    """
    level: list[Any] = [value]
    seen: set[int] = set()
    while kinds := set(map(type, level)) - SCALARS:
        deeper: list[Any] = []
        for kind in kinds:
            parts: list[Any] = [part for part in level if type(part) is kind]
            yield kind, parts
            if issubclass(kind, dict):
                deeper += chain.from_iterable(map(cast("Any", dict).values, parts))
            elif issubclass(kind, SEQUENCES):
                deeper += chain.from_iterable(parts)
            elif names := field_names(kind):
                parts = [part for part in parts if id(part) not in seen]  # A field that is not written may point back.
                seen.update(map(id, parts))
                for name in names:
                    deeper += map(getattr, parts, repeat(name), repeat(None))
        level = deeper


def members_of(value: Any) -> Iterator[tuple[str, Any]]:
    """Yield the items or fields of a value, each with its part of a path."""
    if isinstance(value, Mapping):
        yield from ((f".{key}", member) for key, member in cast("Any", value).items())
    elif isinstance(value, SEQUENCES):
        yield from ((f"[{number}]", member) for number, member in enumerate(cast("list[Any]", value)))
    else:
        yield from ((f".{name}", getattr(value, name, None)) for name in field_names(value.__class__))


def place_of_error(value: Any, encode: Callable[[Any], object]) -> str:
    """Return the path of the innermost part for which ``encode`` raises TypeError or ValueError."""
    place, seen = "$", {id(value)}
    while True:
        for step, member in members_of(value):
            if id(member) not in seen and _fails(encode, member):
                place, value = place + step, member
                seen.add(id(member))
                break
        else:
            return place


def _fails(encode: Callable[[Any], object], value: Any) -> bool:
    try:
        encode(value)
    except (TypeError, ValueError):
        return True
    return False
