"""Finds the unions of records in a type, whose reader chooses a class by the members of a JSON object."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import is_dataclass
from enum import Enum
from itertools import combinations
from types import UnionType
from typing import Annotated, Any, Literal, Union, get_args, get_origin, get_type_hints

import msgspec

from holdfast._values.changes import field_names, member_hints, runs_own_code
from holdfast._values.classes.objects import is_data_class, is_model
from holdfast._values.classes.rows import is_row_class
from holdfast._values.coercions import typed_fields
from holdfast._values.type_names import keys_of


def record_unions(hint: Any) -> Iterator[list[type]]:
    """Yield the records and TypedDicts of each union that has several, in a type and in its fields."""
    hints = [hint]
    for each in hints:  # The list grows.
        kind = _bare(each)
        parts = [*get_args(each), *(member_hints(each) if isinstance(each, type) else [kind])]
        hints += [part for part in parts if part not in hints]
        if get_origin(each) in (Union, UnionType) and len(records := list(_records_among(each))) > 1:
            yield records


def twins_in(union: Sequence[type]) -> Iterator[tuple[type, type]]:
    """Yield each pair of a union's members that take the same JSON. A reader builds the first."""
    forms = [(each, (dict(typed_fields(each).values()), _tags_of(each))) for each in union if not runs_own_code(each)]
    return ((first, later) for (first, form), (later, other) in combinations(forms, 2) if form == other)


def _records_among(hint: Any) -> Iterator[type]:
    kind = _bare(hint)
    if get_origin(kind) in (Union, UnionType):
        for each in get_args(kind):
            yield from _records_among(each)
    elif keys_of(kind) or (is_data_class(kind) and _is_read_from_object(kind)):
        yield kind


def _is_read_from_object(kind: type) -> bool:
    is_record = bool(field_names(kind)) or is_model(kind) or is_dataclass(kind) or is_row_class(kind)
    return (is_record or issubclass(kind, msgspec.Struct | Mapping)) and not issubclass(kind, Enum)


def _bare(hint: Any) -> Any:
    """Return a type without its annotations and arguments, or the value of an alias. A union keeps its members."""
    kind = get_origin(hint) or hint
    if kind is Annotated:
        return _bare(get_args(hint)[0])
    if kind in (Union, UnionType):
        return hint
    return _bare(kind.__value__) if not isinstance(kind, type) and hasattr(kind, "__value__") else kind


def is_discriminated(union: Sequence[type], sent: Mapping[str, Any]) -> bool:
    """Return whether a JSON object has a member that only one record of a union accepts, as their tag."""
    tags = [_tags_of(each) for each in union]
    shared = (name for name in sent if all(name in each for each in tags))
    return any(sum(sent[name] in each[name] for each in tags) == 1 for name in shared)


def _tags_of(kind: Any) -> dict[str, list[Any]]:
    """Return the values of each field that is a `Literal`, and a struct's tag."""
    if msgspec.Struct in kind.__mro__ and (name := kind.__struct_config__.tag_field):
        return {name: [kind.__struct_config__.tag]}
    hints: dict[str, Any] = {}
    if is_model(kind):
        hints = {each.alias or name: each.annotation for name, each in kind.model_fields.items()}
    else:
        with suppress(NameError, TypeError):  # As in `member_hints`.
            hints = get_type_hints(kind)
    literals = {name: get_args(hint) for name, hint in hints.items() if get_origin(hint) is Literal}
    return {name: [getattr(each, "value", each) for each in values] for name, values in literals.items()}
