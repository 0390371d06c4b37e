"""JSON helpers: type names and hints, detection of non-finite numbers, and merging of JSON schemas.

Serialisers silently write `null` for nan and infinity, so an amount of money could disappear; see `check_finite`.

The schema of a pydantic model is a self-contained document, whose references are relative to its root. When it is
nested in another schema they would dangle, so `hoist_definitions` moves the definitions to the outer root::

    {"items": {"$defs": {"Line": ...}, ... {"$ref": "#/$defs/Line"}}}
                                                    └─▶ resolved against the outer root, which lacks it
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
from holdfast_proto.values.schema_names import DEFINITIONS, POINTER, DefinitionNames

JSON = "application/json"
OCTETS = "application/octet-stream"


def format_type(type_hint: Any) -> str:
    return type_hint.__name__ if isinstance(type_hint, type) and type_hint.__module__ != "typing" else str(type_hint)


def hints_of(
    function: Callable[..., Any], names: Container[str], local_names: Mapping[str, Any] | None = None
) -> dict[str, Any]:
    """Resolve the type hints of the named parameters (or "return"). Raises NameError.

    Other hints are skipped, because their types may be imported for type checkers only.
    """
    hints = {name: hint for name, hint in (annotations_of(function) or {}).items() if name in names}
    generic = getattr(function, "__type_params__", ())
    needed = SimpleNamespace(__annotations__=hints, __wrapped__=function, __type_params__=generic)
    return get_type_hints(needed, localns=dict(local_names) if local_names else None, include_extras=True)


_NOT_FINITE = re.compile(rb"\xcb[\x7f\xff][\xf0-\xff]")
"""Matches the start of a non-finite float in MessagePack, which can represent them. False positives are possible."""


class NotFinite(InvalidValue):
    """A value contains nan or infinity."""

    data: Any = None
    """The value as plain data, with such numbers."""


def check_finite(value: Any, to_plain: Callable[[Any], Any] | None = None) -> None:
    """Raise InvalidValue, with the path, if ``value`` contains nan or infinity. ``to_plain`` is msgspec's ``enc_hook``.

    Call it when the value's JSON contains `null`. Encoding it again as MessagePack takes as long as the JSON did;
    walking its members would take five times as long, so that is done only after a match.
    """
    try:
        packed = msgspec.msgpack.encode(value, enc_hook=to_plain)
    except OverflowError:  # An integer of more than 64 bits.
        packed = None
    if packed is not None and _NOT_FINITE.search(packed) is None:
        return
    plain = msgspec.to_builtins(value, str_keys=True, enc_hook=to_plain)
    for number, place in _not_finite(plain, "$"):
        error = NotFinite(f"JSON cannot represent {number} - at `{place}`")
        error.data = plain
        raise error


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


REFERENCE = "$ref"
_KEYWORDS_WITH_DATA = frozenset({"const", "default", "enum", "examples"})


def hoist_definitions(schema: dict[str, Any]) -> dict[str, Any]:
    """Return a copy of the schema with all nested definitions moved to its root."""
    definitions: dict[str, Any] = {}
    taken = DefinitionNames(compares_text=True)  # Merging more than earlier releases would change apps' versions.
    moved: dict[str, Any] = _hoist(schema, {}, definitions, taken)
    return {**moved, DEFINITIONS: definitions} if definitions else moved


def _hoist(node: Any, names: Mapping[str, str], definitions: dict[str, Any], taken: DefinitionNames) -> Any:
    """Copy ``node``, moving its definitions into ``definitions`` and rewriting its references.

    ``names`` maps the definition names used in ``node`` to their names at the root.
    """
    if isinstance(node, list):
        items: list[Any] = node  # pyright: ignore[reportUnknownVariableType]
        return [_hoist(item, names, definitions, taken) for item in items]
    if not isinstance(node, dict):
        return node
    members: dict[str, Any] = {**node}
    own: dict[str, Any] = members.pop(DEFINITIONS, {})
    names = {**names, **taken.assign(own)}
    for name, definition in own.items():
        if names[name] not in definitions:
            definitions[names[name]] = _hoist(definition, names, definitions, taken)
    moved = dict(members)
    for key, value in members.items():
        if key == "properties" and value.__class__ is dict:  # Its keys are the names of fields, not keywords.
            moved[key] = {name: _hoist(each, names, definitions, taken) for name, each in value.items()}
        elif key not in _KEYWORDS_WITH_DATA:
            moved[key] = _hoist(value, names, definitions, taken)
    if REFERENCE in members:
        moved[REFERENCE] = _renamed(members[REFERENCE], names)
    if "propertyName" in members and members.get("mapping").__class__ is dict:  # This is a union's discriminator.
        moved["mapping"] = {tag: _renamed(each, names) for tag, each in moved["mapping"].items()}
    return moved


def _renamed(reference: Any, names: Mapping[str, str]) -> Any:
    if not isinstance(reference, str) or not reference.startswith(POINTER):
        return reference
    name = reference.removeprefix(POINTER)
    return f"{POINTER}{names.get(name, name)}"
