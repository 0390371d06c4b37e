"""Notes what JSON does not show of a stored object's class, so that another release does not misread it.

That is its *layout*: the order of its fields if it is written as an array, and the fields that hold bytes, which look
like text. An input has these in its declaration. State has none, so it gets a remark in the same syntax.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from functools import lru_cache
from itertools import chain, repeat
from operator import attrgetter, methodcaller
from typing import Any, TypeVar, get_args, get_type_hints

import msgspec

from holdfast._values.changes import SCALARS, cached_by_class, field_names, member_hints, type_parts
from holdfast._values.nested_bytes import holds_bytes, mark_of
from holdfast._values.notes import Remarks, remarked, remarks_in
from holdfast._values.parts import container_of
from holdfast._values.spelled_bytes import has_same_forms, misread_bytes, spelled_fields, spelled_in_model
from holdfast._values.type_names import title_of
from holdfast.errors import InvalidValue
from holdfast_proto.values.declarations import (
    SEPARATOR,
    Declaration,
    array_parts,
    detail_parts,
    parse_declaration,
    spelled_parts,
)

_class_of = attrgetter("__class__")


def with_layout(data: bytes, value: Any, writer: Any = None) -> bytes:
    """Return ``data``, the JSON of ``value``, with the layouts of its objects if they have any.

    ``writer`` is its serde, if that has a declared type."""
    spelled = set(() if writer is None else spelled_fields(writer))
    arrays, with_bytes = set[tuple[str, tuple[str, ...]]](), set[tuple[str, str]]()
    for kind, objects in _objects(value, are_all_needed=False):
        title, order, binary = _layout_of(kind)
        spelled |= spelled_in_model(kind)
        if order:
            arrays.add((title, order))
        if binary:
            with_bytes.update((title, name) for name in binary if holds_bytes(list(_column(objects, name))))
    if not (arrays or with_bytes or spelled):
        return data
    layout = array_parts(sorted(arrays)) + detail_parts({}, with_bytes, "", 0) + spelled_parts(spelled)
    return remarked(data, Remarks(layout=layout))


@lru_cache(maxsize=1_024)
def has_same_layout(layout: str, reader: Any) -> bool:
    """Return whether a serde's type has each class of a remark as it was written, so that no value needs a check."""
    written, parts = parse_declaration(SEPARATOR + layout), list(type_parts(reader.type_hint, set()))
    own = [(title_of(part), part) for part in parts if isinstance(part, type)]
    return (
        not any(map(_is_opaque, parts))
        and has_same_forms(written, spelled_fields(reader))
        and {title for title, _ in (*written.arrays, *written.with_bytes)} <= {title for title, _ in own}
        and all(array_fields(kind) == order for name, order in written.arrays for title, kind in own if title == name)
        and all(key in fields_with_bytes(kind) for of, key in written.with_bytes for title, kind in own if title == of)
    )


def check_layout(layout: str, value: Any, data: bytes, reader: Any) -> None:
    """Raise InvalidValue if an object in ``value`` was written by a class of its name with another layout."""
    written = parse_declaration(SEPARATOR + layout)
    if problem := misread_bytes(written, spelled_fields(reader), data, value):
        raise InvalidValue(problem)
    for own, objects in _objects(value, are_all_needed=bool(written.with_bytes)):
        title, order, _ = _layout_of(own)
        if order and (title, order) not in written.arrays:
            for former in (names for kind, names in written.arrays if kind == title):
                for sent, read in zip(former, order, strict=False):
                    if sent != read and (sent in order or read in former):
                        raise InvalidValue(f"this version would read the field `{sent[:80]}` of {title} as `{read}`")
        for kind, name in written.with_bytes:
            is_text = kind == title and name not in fields_with_bytes(own) and (kind, name) not in written.spelled
            if is_text and any(_column(objects, name)):
                raise InvalidValue(f"this version would read the bytes in the field `{name[:80]}` of {title} as text")


def has_read_text_as_bytes(data: bytes, value: Any, title: str, name: str) -> bool:
    """Return whether a field of a class in ``value`` has bytes, although the writer of ``data`` had none there."""
    written = parse_declaration(SEPARATOR + remarks_in(data).layout).with_bytes
    if (title, name) in written or (mark_of(data) and not written):  # Without a remark, any field may have had them.
        return False
    return any(
        _layout_of(kind)[0] == title and name in base64_fields(kind) and _has_content(_column(objects, name))
        for kind, objects in _objects(value, are_all_needed=False)
    )


def field_with_decoded_text(data: bytes, value: Any, written: Declaration) -> str | None:
    """Return a field in ``value`` that has bytes from ``data``, although the writer has declared none there.

    Only the field's name counts, since its class may have been renamed."""
    known = {name for _, name in written.with_bytes}
    for kind, objects in _objects(value, are_all_needed=False):
        for name in _layout_of(kind)[2]:
            if name not in known and f'"{name}":'.encode() in data and _has_content(_column(objects, name)):
                return name
    return None


def _has_content(members: Iterable[Any]) -> bool:
    return holds_bytes([each for each in members if each])


def _column(objects: list[Any], name: str) -> Iterator[Any]:
    return map(getattr, objects, repeat(name), repeat(None))


def _objects(value: Any, *, are_all_needed: bool) -> Iterator[tuple[Any, list[Any]]]:
    """Yield the objects in a value in groups, each with its class; unless ``are_all_needed``, at least those that have
    a layout. A group is looked into as a whole, so a long list of one class takes no loop in Python."""
    groups, seen = _by_class([value]), set[int]()
    for kind, parts in groups:  # The list grows.
        if names := field_names(kind) or array_fields(kind):
            if not (are_all_needed or may_have_layout(kind)):
                continue
            objects = [each for each in parts if id(each) not in seen] if seen else parts  # A field may point back.
            if objects:
                yield kind, objects
                if inner := [group for name in names for group in _by_class(list(_column(objects, name)))]:
                    seen.update(map(id, objects))
                    groups += inner
        elif (container := container_of(kind)) is not None or kind is set or kind is frozenset:
            members = map(methodcaller("values"), parts) if container is dict else parts
            groups += _by_class(list(chain.from_iterable(members)))


def _by_class(parts: list[Any]) -> list[tuple[Any, list[Any]]]:
    """Return the parts other than scalars, grouped by their class."""
    kinds = set(map(_class_of, parts))
    if kinds <= SCALARS:
        return []
    if len(kinds) == 1:
        return [(kinds.pop(), parts)]
    groups: dict[Any, list[Any]] = {}
    for each in parts:
        groups.setdefault(each.__class__, []).append(each)
    return [group for group in groups.items() if group[0] not in SCALARS]


@cached_by_class
def may_have_layout(hint: Any) -> bool:
    """Return whether a type names a class with a layout, or has an opaque part."""
    parts = type_parts(hint, set())
    return any(_has_layout(part) if isinstance(part, type) else _is_opaque(part) for part in parts)


def _has_layout(kind: Any) -> bool:
    return bool(array_fields(kind) or (field_names(kind) and fields_with_bytes(kind)))


def _is_opaque(part: Any) -> bool:
    """Return whether a part of a type is a variable or an alias, which `type_parts` does not look into."""
    return not isinstance(part, type) and (isinstance(part, TypeVar) or hasattr(part, "__value__"))


@cached_by_class
def _layout_of(kind: Any) -> tuple[str, tuple[str, ...], tuple[str, ...]]:
    return title_of(kind), array_fields(kind), base64_fields(kind)


def base64_fields(kind: Any) -> tuple[str, ...]:
    """Return the fields whose bytes are written as base64. A model writes the text that they spell, by default."""
    is_plain = hasattr(kind, "model_dump_json") and kind.model_config.get("ser_json_bytes", "utf8") == "utf8"
    return () if is_plain or not (field_names(kind) or array_fields(kind)) else tuple(fields_with_bytes(kind))


@cached_by_class
def fields_with_bytes(kind: Any) -> list[str]:
    if not any(map(has_bytes, member_hints(kind))):
        return []
    hints = {name: each.annotation for name, each in model_fields(kind).items()} or get_type_hints(kind)
    return [name for name, hint in hints.items() if has_bytes(hint)]


def has_bytes(hint: Any) -> bool:
    """The fields of the classes in a type don't count."""
    return hint is bytes or hint is bytearray or any(map(has_bytes, get_args(hint)))


@cached_by_class
def array_fields(kind: Any) -> tuple[str, ...]:
    """Return the fields of a class that is written as an array, and nothing for any other."""
    if issubclass(kind, msgspec.Struct):
        return kind.__struct_fields__ if kind.__struct_config__.array_like else ()
    return getattr(kind, "_fields", ()) if tuple in kind.__mro__ else ()


def model_fields(kind: Any) -> Mapping[str, Any]:
    """Return the fields of a model, which pydantic 2.9 has only under this name."""
    return kind.model_fields if hasattr(kind, "model_dump_json") else {}
