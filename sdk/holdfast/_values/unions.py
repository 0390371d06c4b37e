"""Keeps a union from reading a value as another of its members, as ``Decimal | str`` would read the string "12".

That needs a writer that knows the union. A string that is a whole value then gets a remark, and any other part is
refused. Other strings get no remark: their writer may well mean the date or the number that they spell.
"""

from __future__ import annotations

from collections.abc import Iterator
from types import NoneType, UnionType
from typing import Annotated, Any, Union, get_args, get_origin

from holdfast._values.changes import SCALARS, LossyValue, cached_by_class, field_names, member_hints, type_parts
from holdfast._values.hints import hint_of_member, narrowed
from holdfast._values.json import format_type
from holdfast._values.mode import MODE
from holdfast._values.notes import Remarks, remarked
from holdfast._values.parts import container_of
from holdfast._values.record_unions import record_unions
from holdfast._values.type_names import keys_of

_TEXT_TRAILER = remarked(b"", Remarks(is_text=True))


def as_text(data: bytes) -> bytes:
    """Return the JSON of a string with the remark that it is one."""
    return data + _TEXT_TRAILER if MODE.get().uses_notes and data.endswith(b'"') else data


def with_text_marked(reader: Any, data: bytes) -> bytes:
    """Prepare state or a message for a serde. A union would take any string for its bytes, but those travel raw."""
    choices = choices_of(getattr(reader, "type_hint", None))
    return as_text(data) if bytes in choices and str in choices and data.startswith(b'"') else data


def choices_of(hint: Any) -> tuple[Any, ...]:
    """Return the members of a union, and nothing for any other type."""
    hint = hint if isinstance(hint, type) else getattr(hint, "__value__", hint)  # from a `type` statement
    return get_args(hint) if get_origin(hint) in (Union, UnionType) else ()


@cached_by_class
def may_confuse(reader: Any) -> bool:
    """Return whether a serde's type has a union whose members JSON may not tell apart."""
    classes = [part for part in type_parts(reader.type_hint, set()) if isinstance(part, type)]
    pending = [reader.type_hint, *(hint for kind in classes for hint in member_hints(kind))]
    for hint in pending:  # The list grows.
        choices = [each for each in choices_of(hint) if each is not NoneType]
        if len(choices) > 1 and not all(isinstance(each, type) and each in SCALARS for each in choices):
            return True
        pending += get_args(hint)
    return False


@cached_by_class
def classes_in_unions(serde: Any) -> frozenset[type]:
    """Return the classes among which a serde chooses when it reads a JSON object. A TypedDict is read as a dict."""
    unions = record_unions(getattr(serde, "type_hint", None))
    return frozenset(dict if keys_of(kind) else kind for union in unions for kind in union)


def check_unions(hint: Any, sent: Any, read: Any) -> None:
    """Raise LossyValue if a part of ``sent``, whose own class a union names, was read as another member."""
    for place, kind, read_kind in _confusions(hint, sent, read, "$"):
        raise LossyValue(
            f"`{place}` is of type {format_type(kind)}, and would be read as {format_type(read_kind)}, since JSON does "
            "not tell them apart. Declare only one of them, or give each a field of its own"
        )


def _confusions(hint: Any, sent: Any, read: Any, place: str) -> Iterator[tuple[str, Any, Any]]:
    kind, read_kind = sent.__class__, read.__class__
    if kind is not read_kind:
        choices = choices_of(get_args(hint)[0] if get_origin(hint) is Annotated else hint)
        is_named = any((get_origin(each) or each) is kind for each in choices)
        if is_named and not field_names(kind) and not field_names(read_kind):  # `subclasses` compares objects.
            yield place, kind, read_kind
    if read_kind in SCALARS:
        return
    hint, container = narrowed(hint, read), container_of(read_kind)
    if container is dict and container_of(kind) is dict:
        members = [(key, f".{key}", sent[key], each) for key, each in read.items() if key in sent]
    elif container is list and container_of(kind) is list:
        members = [(at, f"[{at}]", *pair) for at, pair in enumerate(zip(sent, read, strict=False))]
    else:
        names = field_names(read_kind) if isinstance(sent, read_kind) else ()
        members = [(name, f".{name}", getattr(sent, name, None), getattr(read, name, None)) for name in names]
    for name, step, one, other in members:
        if one.__class__ is not other.__class__ or one.__class__ not in SCALARS:
            yield from _confusions(hint_of_member(hint, name), one, other, place + step)
