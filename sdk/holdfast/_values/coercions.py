"""Finds what a reader's type has lost by converting JSON that was written for another type.

Only the conversion is judged: that of the JSON to a class which the annotation names. What a validator makes of the
result is deliberate, and so is whatever happens to JSON that the user's own code sees first.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Collection, Iterable, Iterator, Mapping, Set
from datetime import date
from decimal import Decimal
from types import UnionType
from typing import Any, NamedTuple, Union, cast, get_args, get_origin, get_type_hints

import msgspec

from holdfast._values.changes import PYDANTIC_VALIDATORS, cached_by_class, field_names, member_hints
from holdfast._values.classes.declared import classes_in
from holdfast._values.fields import is_written_as, json_members
from holdfast._values.type_names import title_of, without_arguments
from holdfast_proto.values.schemas import KEY_KIND, SET_KIND

_NUMBER = re.compile(r"-?(0|[1-9]\d*)(\.\d+)?([eE][-+]?\d{1,9})?|-?(Infinity|s?NaN|inf|nan)")
"""The texts that a number's own type writes."""
_ZONED_TIME = re.compile(r"\d\d:\d\d.*[Zz+-]")
_SETS = (set, frozenset)
_CONVERTED = frozenset((int, float, bool, Decimal, date, *_SETS))
_OWN_CODE = object()


class _Place(NamedTuple):
    name: str
    classes: Set[type]
    """The classes whose conversions are judged here."""
    is_validated: bool = False
    """Whether a sender of the same type would have converted its value. A dataclass's float may hold an integer."""
    fields: frozenset[tuple[str, str]] = frozenset()
    """The title and JSON name of the field, and without a title the keys that lead from there to this place."""


def lossy_conversion(content: bytes, value: Any, serdes: Iterable[Any], *, judges_sets: bool) -> str | None:
    """Describe a part of the JSON ``content`` that ``serdes`` have converted with a loss. The text quotes no value."""
    return next((text for kind, _, text in _losses(content, value, serdes) if judges_sets or kind not in _SETS), None)


def lossy_plain_value(content: bytes, value: Any, serdes: Iterable[Any], *, judges_sets: bool) -> str | None:
    """Like `lossy_conversion`, but judge only the serdes whose types have no classes."""
    plain = [each for each in serdes if not classes_in(getattr(each, "type_hint", Any))]
    losses = (each for each in _losses(content, value, plain) if not any(title for title, _ in each[1].fields))
    return next((text for kind, _, text in losses if judges_sets or kind not in _SETS), None) if plain else None


def lossy_field(content: bytes, value: Any, serde: Any, fields: Collection[tuple[str, str]]) -> str | None:
    """Like `lossy_conversion`, but judge only these fields, each given by its class's title and its name in JSON."""
    if is_written_as(value, content):
        return None  # This is usual, and takes a fraction of the time of a walk.
    # A TypedDict is read as a plain dict, which does not tell its type.
    judged = {(title, name) for kind, name in fields for title in (without_arguments(kind), "")}
    return next((text for _, place, text in _losses(content, value, [serde]) if judged & place.fields), None)


def _losses(content: bytes, value: Any, serdes: Iterable[Any]) -> Iterator[tuple[type, _Place, str]]:
    """Yield the class, the place and the description of each conversion that has lost something."""
    classes = _classes_of(getattr(each, "type_hint", _OWN_CODE) for each in serdes)
    try:
        stack = [] if classes is None else [(msgspec.json.decode(content), value, _Place("a value", classes))]
    except (msgspec.DecodeError, RecursionError):
        return  # Its serde has another format.
    while stack:
        sent, read, place = stack.pop()
        kind = read.__class__
        if kind in place.classes and (loss := _loss(sent, kind, place)):
            yield kind, place, f"this version would read {place.name} as {kind.__name__}, and lose {loss}"
        stack += _parts(sent, read, place)


def _loss(sent: Any, kind: type, place: _Place) -> str | None:
    """Return what the conversion of ``sent`` to ``kind`` loses."""
    if kind in _SETS:
        has_repeats = sent.__class__ is list and len(set(map(msgspec.json.encode, sent))) < len(sent)
        return "repeated items" if has_repeats else None
    if kind is date:
        return "its time zone" if sent.__class__ is str and _ZONED_TIME.search(sent) else None
    if kind is bool:
        return "its text" if sent.__class__ is str and sent not in ("true", "false") else None
    if sent.__class__ is str and not _NUMBER.fullmatch(sent):
        return "characters of its text"
    if kind is float and (sent.__class__ is str or (sent.__class__ is int and place.is_validated)):
        exact = Decimal(sent)
        is_kept = not exact.is_finite() or exact in (Decimal(repr(float(exact))), Decimal(float(exact)))
        return None if is_kept else "digits"
    return None


def _parts(sent: Any, read: Any, place: _Place) -> Iterator[tuple[Any, Any, _Place]]:
    """Yield each part of ``sent`` with what was read from it. For keys and the items of a set, one of its class."""
    if getattr(read.__class__, "__pydantic_root_model__", False):
        sent = {"root": sent}
    if sent.__class__ is list and isinstance(read, list | tuple | deque):
        yield from ((*pair, place) for pair in zip(sent, cast("Any", read), strict=False))
    elif sent.__class__ in (list, dict) and isinstance(read, Mapping | Set):
        unordered = cast("Any", read)
        if len(examples := {each.__class__: each for each in unordered}) == 1:
            yield from ((each, example, place) for example in examples.values() for each in sent)
    if sent.__class__ is dict:
        is_mapping = isinstance(read, Mapping)
        places = {} if is_mapping else _places_in(cast("Any", read).__class__)
        for name, member in json_members(read):
            if name in sent and is_mapping:
                yield sent[name], member, place._replace(fields=place.fields | {("", name)})
            elif name in sent and name in places:
                yield sent[name], member, places[name]


@cached_by_class
def _places_in(kind: Any) -> dict[str, _Place]:
    """Return, by their names in JSON, the fields of a record whose JSON no code of the user reads or writes."""
    decorators = getattr(kind, "__pydantic_decorators__", None)
    groups = (*PYDANTIC_VALIDATORS, "field_serializers", "model_serializers")
    hooks = [each.info for group in groups for each in getattr(decorators, group, {}).values()]
    coded = {name for each in hooks if each.mode != "after" for name in getattr(each, "fields", "*")}
    coded |= {each.name for each in getattr(kind, "__attrs_attrs__", ()) if each.converter}
    if "*" in coded or getattr(kind, "__pydantic_custom_init__", False):
        return {}
    places: dict[str, _Place] = {}
    for name, (json_name, hints) in typed_fields(kind).items():
        if name not in coded and (classes := _classes_of(hints)) is not None:
            field = frozenset([(title_of(kind), json_name)])
            places[json_name] = _Place(f"the field `{name}`", classes, decorators is not None, field)
    return places


def kinds_beyond_schema(kind: Any) -> dict[str, str]:
    """Return those `Records.kinds` of a class's fields that its JSON schema may not show."""
    kinds: dict[str, str] = {}
    for json_name, hints in typed_fields(kind).values():
        parts = [(get_origin(part), get_args(part)) for hint in hints for part in _outside_records(hint, [])]
        has_set = any(origin in _SETS for origin, _ in parts)
        has_keys = any(origin in (dict, Mapping) and keys and keys[0] in tuple(_CONVERTED) for origin, keys in parts)
        if has_set or has_keys:
            kinds[f"{title_of(kind)}.{json_name}"] = SET_KIND * has_set + KEY_KIND * has_keys
    return kinds


def typed_fields(kind: Any) -> dict[str, tuple[str, list[Any]]]:
    """Return the name in JSON, the type and the annotations of each field."""
    if fields := getattr(kind, "__pydantic_fields__", None) or getattr(kind, "model_fields", None):
        return {
            name: (each.serialization_alias or each.alias or name, [each.annotation, *each.metadata])
            for name, each in fields.items()
        }
    try:
        hints = get_type_hints(kind, include_extras=True)
    except (NameError, TypeError):
        return {}
    renamed = dict(zip(*(getattr(kind, f"__struct_{each}__", ()) for each in ("fields", "encode_fields")), strict=True))
    return {name: (renamed.get(name, name), [hint]) for name, hint in hints.items()}


def _classes_of(hints: Iterable[Any]) -> Set[type] | None:
    """Return the classes to which these types convert JSON, or None if the user's code sees it first."""
    parts = [part for hint in hints for part in _outside_records(hint, [])]
    if any(map(_reads_json_itself, parts)):
        return None
    members = {get_origin(each) or each for part in parts if _is_union(part) for each in get_args(part)}
    # A union with a member that takes the JSON as it is converts nothing, although a validator may do so later.
    kept = {int, float, bool, Decimal, date} if str in members else {float} if int in members else set[type]()
    named = {kind for part in parts if isinstance(kind := get_origin(part) or part, type)}
    return (named & _CONVERTED) - kept - set(_SETS if list in members else ())


def _is_union(hint: Any) -> bool:
    return get_origin(hint) in (Union, UnionType) and sum(each is not type(None) for each in get_args(hint)) > 1


def _reads_json_itself(part: Any) -> bool:
    is_record = hasattr(part, "__pydantic_validator__")
    has_code = hasattr(part, "__get_pydantic_core_schema__") and type(part).__name__ != "AfterValidator"
    return part is _OWN_CODE or (has_code and not is_record and get_origin(part) is None)


def _outside_records(hint: Any, seen: list[Any]) -> Iterator[Any]:
    """Yield a type and its parts. The fields of a TypedDict or a NamedTuple count, since its values are plain."""
    yield hint
    kind: Any = get_origin(hint) or hint
    parts = list(get_args(hint))
    if not any(kind is each for each in seen):  # A type may contain itself.
        seen.append(kind)
        parts += [getattr(kind, name) for name in ("__value__", "__supertype__") if hasattr(kind, name)]
        parts += member_hints(kind) if isinstance(kind, type) and issubclass(kind, dict | tuple) else []
    for part in parts:
        yield from _outside_records(part, seen)


def count_sets(hints: Iterable[Any], kinds: Iterable[type]) -> int:
    """Return how many sets these types, and the fields of the classes in them, have."""
    records = (kind for kind in kinds if field_names(kind) or hasattr(kind, "__pydantic_fields__"))
    named = (*hints, *(hint for kind in records for hint in member_hints(kind)))
    return sum((get_origin(part) or part) in _SETS for hint in named for part in _outside_records(hint, []))
