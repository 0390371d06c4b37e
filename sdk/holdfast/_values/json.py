"""JSON and the types that go with it: their names, the numbers that it does not have, and one schema of several.

Serialisers write `null` for nan and infinity without a word, and a sum of money would turn into nothing: see
`check_finite`.

The schema of a pydantic model is a document of its own: its definitions are inside, and its references count from its
root. Where it stands within another one they would lead nowhere, so `hoist_definitions` brings them to the root::

    {"items": {"$defs": {"Line": ...}, ... {"$ref": "#/$defs/Line"}}}
                                                    └─▶ of the whole, which has no such definition
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Container, Iterator, Mapping
from types import SimpleNamespace
from typing import Any, cast, get_type_hints

import msgspec

from holdfast._values.annotations import annotations_of
from holdfast.errors import InvalidValue

JSON = "application/json"
OCTETS = "application/octet-stream"


def format_type(type_hint: Any) -> str:
    return type_hint.__name__ if isinstance(type_hint, type) and type_hint.__module__ != "typing" else str(type_hint)


def hints_of(
    function: Callable[..., Any], names: Container[str], local_names: Mapping[str, Any] | None = None
) -> dict[str, Any]:
    """The type hints of these parameters (or "return"). Others are not looked at: what they name may be imported for
    type checkers only. Raises NameError."""
    hints = {name: hint for name, hint in (annotations_of(function) or {}).items() if name in names}
    generic = getattr(function, "__type_params__", ())
    needed = SimpleNamespace(__annotations__=hints, __wrapped__=function, __type_params__=generic)
    return get_type_hints(needed, localns=dict(local_names) if local_names else None, include_extras=True)


_NOT_FINITE = re.compile(rb"\xcb[\x7f\xff][\xf0-\xff]")
"""How such a number begins in MessagePack, which has them. Other values may look so by chance."""


def check_finite(value: Any, to_plain: Callable[[Any], Any] | None = None) -> None:
    """For a value in whose JSON there is a `null`, which may stand for None as well. Raises InvalidValue, which names
    the number and its place. ``to_plain`` is msgspec's ``enc_hook``.

    Writing it once more, in another format, takes as long as the first time; a look at each of its members would take
    five times as long.
    """
    try:
        packed = msgspec.msgpack.encode(value, enc_hook=to_plain)
    except OverflowError:  # a whole number of more than 64 bits
        packed = None
    if packed is not None and _NOT_FINITE.search(packed) is None:
        return
    plain = msgspec.to_builtins(value, str_keys=True, enc_hook=to_plain)
    for number, place in _not_finite(plain, "$"):
        raise InvalidValue(f"JSON has no {number} - at `{place}`")


def _not_finite(value: Any, place: str) -> Iterator[tuple[float, str]]:
    if isinstance(value, float):
        if not math.isfinite(value):
            yield value, place
    elif isinstance(value, dict):
        for name, member in cast("dict[str, Any]", value).items():
            yield from _not_finite(member, f"{place}.{name}")
    elif isinstance(value, list | tuple):
        for number, member in enumerate(cast("list[Any]", value)):
            yield from _not_finite(member, f"{place}[{number}]")


DEFINITIONS = "$defs"
REFERENCE = "$ref"
POINTER = f"#/{DEFINITIONS}/"


def hoist_definitions(schema: dict[str, Any]) -> dict[str, Any]:
    """The same with all definitions at its root."""
    definitions: dict[str, Any] = {}
    moved: dict[str, Any] = _moved(schema, {}, definitions, {})
    return {**moved, DEFINITIONS: definitions} if definitions else moved


def _moved(node: Any, names: Mapping[str, str], definitions: dict[str, Any], sources: dict[str, Any]) -> Any:
    """``names`` are those that definitions have at the root, by the names that ``node`` calls them; ``sources`` are the
    definitions as they came."""
    if isinstance(node, list):
        items: list[Any] = node  # pyright: ignore[reportUnknownVariableType]
        return [_moved(item, names, definitions, sources) for item in items]
    if not isinstance(node, dict):
        return node
    members: dict[str, Any] = {**node}
    own: dict[str, Any] = members.pop(DEFINITIONS, {})
    names = {**names, **{name: _name(name, definition, sources) for name, definition in own.items()}}
    for name, definition in own.items():
        if names[name] not in definitions:
            definitions[names[name]] = _moved(definition, names, definitions, sources)
    moved = {key: _moved(value, names, definitions, sources) for key, value in members.items()}
    reference = members.get(REFERENCE)
    if isinstance(reference, str) and reference.startswith(POINTER):
        name = reference.removeprefix(POINTER)
        moved[REFERENCE] = f"{POINTER}{names.get(name, name)}"
    return moved


def _name(wanted: str, definition: Any, sources: dict[str, Any]) -> str:
    """Types that have only the name in common are told apart."""
    name, number = wanted, 1
    while sources.setdefault(name, definition) != definition:
        number += 1
        name = f"{wanted}{number}"
    return name
