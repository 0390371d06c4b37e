"""Looks into a value: at its parts, and at the place of the part that causes an error."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from gc import get_referents
from itertools import chain, repeat
from typing import Any

from holdfast._values.changes import SCALARS, cached_by_class, field_names
from holdfast._values.placeholder import Placeholder

PLAIN = SCALARS | {dict, list}
TEXT = frozenset({str})
BUILTINS = PLAIN | {tuple}
_WITHOUT_FLOAT = BUILTINS - {float}
_flattened, _is_dict = chain.from_iterable, dict.__instancecheck__


@cached_by_class
def container_of(kind: Any) -> type[Any] | None:
    """Return dict or list if JSON holds the instances of a class as such, and else None."""
    if issubclass(kind, Mapping):
        return dict
    return list if issubclass(kind, Sequence) and not issubclass(kind, str | bytes | bytearray | memoryview) else None


def survey(value: Any) -> tuple[bool, bool, bool]:
    """Return whether a value consists of dicts, lists, tuples and scalars, whether it may hold a float, and whether it
    also `is_plain_json` with those classes. It must not contain itself.

    This is several times faster than `parts_of`: the collector, which must see every container, lists a whole level.
    """
    level, may_hold_float = [value], False
    parts: list[Any] = []
    while level:
        if not _WITHOUT_FLOAT.issuperset(map(type, level)):
            if not BUILTINS.issuperset(map(type, level)):
                return False, True, False
            may_hold_float = True
        parts += level
        level = get_referents(*level)
    return True, may_hold_float, TEXT.issuperset(map(type, _flattened(filter(_is_dict, parts))))


def is_plain_json(value: Any, classes: frozenset[object] = PLAIN, keys: frozenset[object] = TEXT) -> bool:
    """Return whether a value consists of lists, scalars, and dicts whose keys are strings. It walks like `survey`.

    With `BUILTINS` as ``classes``, it may have tuples too. ``keys`` may allow further classes of keys."""
    level = [value]
    while level and classes.issuperset(map(type, level)):
        if not keys.issuperset(map(type, _flattened(filter(_is_dict, level)))):
            return False
        level = get_referents(*level)
    return not level


def parts_of(value: Any) -> Iterator[Any]:
    """Yield a value and its parts other than scalars, each before it is looked into.

    Lists and dicts must not contain themselves, which encoding the value shows.
    """
    parts, seen = [value], set[int]()
    for part in parts:  # The list grows.
        yield part
        if type(part) is Placeholder:
            continue
        kind = part.__class__
        container = kind if kind is dict or kind is list else container_of(kind)
        if container is dict:
            members = part.values()
        elif container is list:
            members = part
        elif (names := field_names(kind)) and id(part) not in seen:  # A field that is not written may point back.
            seen.add(id(part))
            members = map(getattr, repeat(part), names, repeat(None))
        else:
            continue
        for member in members:
            if type(member) not in SCALARS:
                parts.append(member)


def members_of(value: Any) -> Iterator[tuple[str, Any]]:
    """Yield the items or fields of a value, each with its part of a path."""
    if (container := container_of(value.__class__)) is dict:
        yield from ((f".{key}", member) for key, member in value.items())
    elif container is list:
        yield from ((f"[{number}]", member) for number, member in enumerate(value))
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
