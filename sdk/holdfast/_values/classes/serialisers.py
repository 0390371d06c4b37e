"""Applies the custom serialisers of a pydantic class to an object, so that what they hide is not recorded.

A field that a serialiser changes becomes what was written. If the class's validators undo the change, as with
encryption, the class's JSON is recorded instead of the field, and is validated again on reading.
"""

# These values have any type, so the members of a container are unknown.
# pyright: reportUnknownArgumentType=false, reportUnknownVariableType=false, reportUnknownMemberType=false

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from operator import methodcaller
from typing import Any, NamedTuple

from holdfast._values.changes import cached_by_class, field_names, runs_own_code, type_parts
from holdfast._values.classes.objects import ABSENT, excluded_fields, field_values
from holdfast._values.parts import parts_of
from holdfast.errors import InvalidValue

_LIBRARIES = ("pydantic", "pydantic_core", "sqlmodel")
"""The packages whose serialisers hide only secrets, which are refused."""
_METHODS = ("model_dump_json", "model_dump")
_ALL = "*"
_NOT_OF_FIELDS = ("definitions", "default", "metadata", "config", "computed_fields")
"""The members of a core schema that do not say how a field is written."""


def custom_fields(value: Any) -> set[str]:
    """Return the fields of an object that a custom serialiser writes."""
    names = _custom_names(value.__class__)
    if not names:
        return set()
    return {name for name in field_values(value) if name in names or _ALL in names} - {*excluded_fields(value)}


class Masks(NamedTuple):
    fields: dict[str, Any]
    """What to record for each field that a serialiser changes, or `ABSENT`."""
    notes: dict[str, Any]
    """What `restored_fields` needs."""


def masks_of(value: Any) -> Masks:
    """Raises any error of a serialiser."""
    if not (names := custom_fields(value)):
        return Masks({}, {})
    kind, values, written = value.__class__, field_values(value), _written(value, names)
    members: dict[str, Any] = written if written.__class__ is dict else {}
    if getattr(kind, "__pydantic_root_model__", False):
        members = {"root": written}
    masked: dict[str, Any] = {}
    for name in names:
        field = kind.__pydantic_fields__.get(name)
        member = members.get(getattr(field, "serialization_alias", None) or name, members.get(name, ABSENT))
        is_omitted_default = member is ABSENT and values[name] is getattr(field, "default", None)
        if not (values[name] is None or is_omitted_default or _is_json_of(values[name], member)):
            masked[name] = member if field is None or member is ABSENT else _typed(member, field.annotation)
    with suppress(Exception):  # A validator may refuse a mask in any way.
        if masked:
            read = _validated(kind, text := json.dumps(_written(value)))
            if restored := sorted(name for name in masked if getattr(read, name) == values[name]):
                return Masks(masked | dict.fromkeys(restored), {"restored": restored, "json": text})
    return Masks(masked, {})


def json_of_fields(value: Any, is_wanted: Callable[[Any], bool]) -> dict[str, Any]:
    """Return the notes from which `restored_fields` gets the wanted fields back, or {} if it would not."""
    if names := sorted(name for name in custom_fields(value) if is_wanted(getattr(value, name))):
        with suppress(Exception):  # The class's own code may fail in any way. The caller then refuses the fields.
            notes = {"restored": names, "json": json.dumps(_written(value))}
            if restored_fields(value.__class__, notes, is_declared=True) == {n: getattr(value, n) for n in names}:
                return notes
    return {}


def restored_fields(kind: Any, notes: dict[str, Any], is_declared: bool) -> dict[str, Any]:
    """Return the fields that only the class's validators can read. Raises any error of theirs."""
    if "restored" not in notes:
        return {}
    if not (is_declared or _custom_names(kind)):  # Recorded data must not run the validators of just any class.
        raise InvalidValue(
            f"a recorded {kind.__name__} was written by a serialiser that is gone: annotate the function"
        )
    fields = field_values(_validated(kind, notes["json"]))
    return {name: fields[name] for name in notes["restored"] if name in fields}


def _written(value: Any, names: set[str] | None = None) -> Any:
    """Return the JSON data that the class writes, at least for these fields. The others may have no JSON."""
    kind = value.__class__
    if _is_custom(getattr(kind, "model_dump_json", None)):
        return json.loads(value.model_dump_json(by_alias=True))
    if _is_custom(getattr(kind, "model_dump", None)):
        return value.model_dump(mode="json", by_alias=True)
    include = None if _ALL in _custom_names(kind) else names
    return kind.__pydantic_serializer__.to_python(value, mode="json", by_alias=True, include=include, warnings=False)


def _is_json_of(value: Any, written: Any) -> bool:
    to_json = sys.modules["pydantic_core"].to_json
    with suppress(ValueError, AttributeError):  # Only the custom serialiser can write it.
        one, other = (to_json(each, inf_nan_mode="null", fallback=methodcaller("tolist")) for each in (value, written))
        return bool(json.loads(one) == json.loads(other))
    return False


def _validated(kind: Any, text: str) -> Any:
    if _is_custom(getattr(kind, "model_validate", None)):
        return kind.model_validate(json.loads(text))
    return kind.__pydantic_validator__.validate_json(text)


def _typed(written: Any, hint: Any) -> Any:
    """Return JSON data as the declared type, if it fits and no validator could convert it a second time."""
    if written.__class__ is not hint and not any(map(runs_own_code, type_parts(hint, set()))):
        pydantic = sys.modules["pydantic"]
        with suppress(ValueError, pydantic.PydanticUserError):
            return pydantic.TypeAdapter(hint).validate_json(json.dumps(written))
    return written


def _is_custom(function: Any) -> bool:
    module = getattr(getattr(function, "func", function), "__module__", None)  # It may be a partial.
    return function is not None and str(module).partition(".")[0] not in _LIBRARIES


@cached_by_class
def _custom_names(kind: Any) -> frozenset[str]:
    """Return the fields with a custom serialiser. `_ALL` stands for a serialiser of the whole class."""
    if not (hasattr(kind, "__pydantic_serializer__") and hasattr(kind, "__pydantic_fields__")):
        return frozenset()
    if any(_is_custom(getattr(kind, method, None)) for method in _METHODS):
        return frozenset([_ALL])
    try:
        schema = dict(kind.__pydantic_core_schema__)
    except sys.modules["pydantic"].PydanticUserError:  # An annotation can't be resolved, so the class writes nothing.
        return frozenset()
    nodes = [part for part in parts_of(schema) if part.__class__ is dict]
    definitions = {node["ref"]: node for node in nodes if node.get("ref").__class__ is str}
    return frozenset(_custom_in(schema, kind, definitions))


def _custom_in(schema: dict[str, Any], kind: Any, definitions: dict[str, Any]) -> Iterator[str]:
    """Yield the field that holds each custom serialiser in a core schema. Nested pydantic classes apply their own."""
    nodes: list[tuple[Any, str]] = [(schema, _ALL)]
    seen = set[tuple[int, str]]()
    for node, field in nodes:  # The list grows.
        if (id(node), field) in seen:
            continue
        seen.add((id(node), field))
        if node.__class__ in (list, tuple):
            nodes += [(each, field) for each in node]
        elif node.__class__ is dict and node.get("type").__class__ is not str:  # Fields or choices, by their names.
            nodes += [
                (each, name if field == _ALL and name in field_names(kind) else field) for name, each in node.items()
            ]
        elif node.__class__ is dict:
            owner = node["name"] if field == _ALL and node["type"] == "dataclass-field" else field
            function = node.get("serialization", {}).get("function")
            nested = getattr(node.get("cls"), "__pydantic_decorators__", None) if field != _ALL else None
            own = [each.func for each in nested.model_serializers.values()] if nested else []
            if _is_custom(function) and function not in own:
                yield owner
            elif nested is None:
                nodes += [(each, owner) for name, each in node.items() if name not in _NOT_OF_FIELDS]
                nodes.append((definitions.get(node.get("schema_ref", "")), owner))
