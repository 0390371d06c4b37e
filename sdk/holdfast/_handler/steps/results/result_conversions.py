"""Makes JSON's conversions in a result that is recorded with its classes.

Otherwise a date under `Any` would be a string in most invocations, and a date in those where another part is ``nan`` or
a subclass. The function's own value is never changed.
"""

# These values have any type, so the members of a container are unknown.
# pyright: reportUnknownArgumentType=false, reportUnknownVariableType=false, reportUnknownMemberType=false

from __future__ import annotations

import json
import sys
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from copy import copy
from itertools import repeat
from types import NoneType, UnionType
from typing import Annotated, Any, TypeVar, Union, get_args, get_origin, get_type_hints

import msgspec

from holdfast._values.changes import SCALARS, cached_by_class, field_names
from holdfast._values.classes.encoding import is_secret
from holdfast._values.classes.names import generic_origin
from holdfast._values.classes.objects import field_values, with_fields
from holdfast._values.classes.rows import is_row_class
from holdfast._values.classes.serialisers import custom_fields
from holdfast._values.json import NotFinite
from holdfast._values.notes import noted, restored
from holdfast._values.parts import container_of, parts_of
from holdfast._values.pydantic_serde import is_pydantic, may_change
from holdfast._values.sets import sort_sets
from holdfast.serde import ANY
from holdfast_proto.values.notes import NOTE_ENDINGS

_Convert = Callable[[Any], Any]
_SEQUENCES: tuple[Any, ...] = (list, tuple, deque)


def with_classes_of(sent: Any, read: Any) -> Any:
    """Return ``read``, which JSON has made of ``sent``, with the subclasses that ``sent`` has."""
    kind, read_kind = sent.__class__, read.__class__
    if read_kind in SCALARS:
        return read
    if (container := container_of(read_kind)) is None:
        if not issubclass(kind, generic_origin(read_kind)):
            return read
        if is_row_class(kind) or not field_names(read_kind):
            return read if kind is read_kind else sent
        own, fields = field_values(sent), field_values(read)
        added = {*field_names(kind)} - {*field_names(read_kind)}
        names = (own.keys() & fields.keys()) - added - custom_fields(sent)  # A mask is applied once, when recording.
        return with_fields(sent, {name: with_classes_of(own[name], fields[name]) for name in names})
    if container is not container_of(kind):
        return read
    if container is list:
        return getattr(read_kind, "_make", read_kind)(map(with_classes_of, sent, read))
    merged = copy(read)
    for key, in_order in zip(read, sent, strict=False):
        if key in sent or len(sent) == len(read):
            merged[key] = with_classes_of(sent[key if key in sent else in_order], read[key])
    return merged


def with_declared_classes(sent: Any, read: Any) -> Any:
    """Return ``sent`` with the objects that JSON has made of its dicts in ``read``."""
    kind = sent.__class__
    if kind is dict and field_names(read.__class__):
        return read
    if kind is dict and read.__class__ is dict and len(sent) == len(read):
        return dict(zip(sent, map(with_declared_classes, sent.values(), read.values()), strict=True))
    if kind in _SEQUENCES and read.__class__ in _SEQUENCES and len(sent) == len(read):
        return kind(map(with_declared_classes, sent, read))
    return sent


def with_open_parts_converted(value: Any, hint: Any) -> Any:
    """Return a value that JSON can't restore, with plain data wherever ``hint`` leaves the type open."""
    try:
        return _converted(value, Any if isinstance(hint, TypeVar) else hint, _plain, {})
    except RecursionError:  # Recording reports that it contains itself.
        return value


def _converted(value: Any, hint: Any, plain: _Convert, variables: dict[Any, Any]) -> Any:
    """``variables`` holds the arguments of the generic classes around the value."""
    if value.__class__ in SCALARS:
        return value
    if isinstance(hint, TypeVar):
        hint = variables.get(hint, hint.__bound__ or Any)
    if _is_open(hint):
        return plain(value)
    kind: Any = get_origin(hint) or hint
    arguments = get_args(hint)
    if kind is Annotated or kind in (Union, UnionType):
        choices = arguments[:1] if kind is Annotated else [each for each in arguments if each is not NoneType]
        return _converted(value, choices[0], plain, variables) if len(choices) == 1 else value
    given = [variables.get(each, each) if isinstance(each, TypeVar) else each for each in arguments]
    variables = variables | dict(zip(getattr(kind, "__parameters__", ()), given, strict=False))
    if not isinstance(kind, type):
        return _converted(value, kind.__value__, plain, variables) if hasattr(kind, "__value__") else value
    if field_names(kind):
        return _converted_object(value, kind, plain, variables)
    return _converted_members(value, kind, arguments, plain, variables)


def _converted_members(
    value: Any, kind: Any, arguments: tuple[Any, ...], plain: _Convert, variables: dict[Any, Any]
) -> Any:
    def convert(member: Any, hint: Any) -> Any:
        return _converted(member, hint, plain, variables)

    if container_of(kind) is None or container_of(kind) is not container_of(value.__class__):
        return value
    if hasattr(kind, "__required_keys__"):  # a TypedDict
        return {key: convert(each, _field_hints(kind).get(key)) for key, each in value.items()}
    if kind in (dict, list) and all(each is str or _is_open(each) for each in arguments):
        return plain(value)
    if value.__class__ is dict:
        key_hint, member_hint = arguments if len(arguments) == 2 else (Any, Any)
        keys = plain(dict.fromkeys(value)) if _is_open(key_hint) else value
        members = map(convert, value.values(), repeat(member_hint))
        return dict(zip(keys if len(keys) == len(value) else value, members, strict=True))
    if value.__class__ not in _SEQUENCES or hasattr(kind, "_fields"):
        return value
    if kind is tuple and arguments and arguments[-1] is not Ellipsis:
        return tuple(map(convert, value, arguments)) if len(value) == len(arguments) else value
    return value.__class__(map(convert, value, repeat(arguments[0] if arguments else Any)))


def _converted_object(value: Any, kind: Any, plain: _Convert, variables: dict[Any, Any]) -> Any:
    if not isinstance(value, generic_origin(kind)) or is_row_class(value.__class__):
        return value
    if is_pydantic(kind):
        if may_change(kind):  # Its JSON is used only if it converts nothing.
            return value
        plain = _plain_in_model
    hints = _field_hints(kind if value.__class__ is generic_origin(kind) else value.__class__)
    fields = field_values(value)
    names = (fields.keys() & field_names(kind)) - custom_fields(value)
    return with_fields(value, {name: _converted(fields[name], hints.get(name), plain, variables) for name in names})


def _is_open(hint: Any) -> bool:
    return hint is Any or hint is object


@cached_by_class
def _field_hints(kind: Any) -> dict[str, Any]:
    if is_pydantic(kind):
        return {name: field.annotation for name, field in kind.__pydantic_fields__.items()}
    try:
        return get_type_hints(kind)
    except (NameError, TypeError):  # No field is known to be open.
        return {}


def _plain(value: Any) -> Any:
    """Return what a reader of `Any` gets, or the value itself if it holds a type that JSON can't write."""
    with suppress(ValueError, TypeError):
        try:
            return ANY.deserialize(ANY.serialize(value))
        except NotFinite:
            data = msgspec.to_builtins(value, str_keys=True, enc_hook=_plain_member)
            return _with_keys_and_zones(value, sort_sets(value, json.loads(json.dumps(data))))
    return value


def _plain_member(value: Any) -> Any:
    if (container := container_of(value.__class__)) is not None:
        return container(value)
    try:
        return ANY.deserialize(ANY.serialize(value))
    except NotFinite as error:
        if any(map(is_secret, parts_of(value))):
            raise
        return error.data


def _plain_in_model(value: Any) -> Any:
    """Like `_plain`. pydantic writes bytes and durations in its own way."""
    with suppress(ValueError, TypeError):
        return _with_keys_and_zones(value, sort_sets(value, json.loads(sys.modules["pydantic_core"].to_json(value))))
    return value


def _with_keys_and_zones(sent: Any, read: Any) -> Any:
    note = noted(sent, b"null")
    return restored(read, Any, note)[0] if note.endswith(NOTE_ENDINGS) else read
