"""Notes what JSON does not show of a stored object's class, so that another release does not misread it.

That is its *layout*: the order of its fields if it is written as an array, and the fields that hold bytes, which look
like text. An input has these in its declaration. State has none, so it gets a remark in the same syntax.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, TypeVar, get_args, get_type_hints

import msgspec

from holdfast._values.changes import SCALARS, cached_by_class, field_names, member_hints, type_parts
from holdfast._values.nested_bytes import holds_bytes, mark_of
from holdfast._values.notes import Remarks, remarked, remarks_in
from holdfast._values.parts import container_of
from holdfast._values.type_names import title_of
from holdfast.errors import InvalidValue
from holdfast_proto.values.declarations import SEPARATOR, array_parts, detail_parts, parse_declaration


def with_layout(data: bytes, value: Any) -> bytes:
    """Return ``data``, the JSON of ``value``, with the layouts of its objects if they have any."""
    arrays, with_bytes = set[tuple[str, tuple[str, ...]]](), set[tuple[str, str]]()
    for each in _objects(value, are_all_needed=False):
        title, order, binary = _layout_of(each.__class__)
        if order:
            arrays.add((title, order))
        if binary:
            with_bytes.update((title, name) for name in binary if holds_bytes(getattr(each, name, None)))
    if not (arrays or with_bytes):
        return data
    return remarked(data, Remarks(layout=array_parts(sorted(arrays)) + detail_parts({}, with_bytes, "")))


def check_layout(layout: str, value: Any) -> None:
    """Raise InvalidValue if an object in ``value`` was written by a class of its name with another layout."""
    written = parse_declaration(SEPARATOR + layout)
    for each in _objects(value, are_all_needed=bool(written.with_bytes)):
        title, order, _ = _layout_of(each.__class__)
        if order and (title, order) not in written.arrays:
            for former in (names for kind, names in written.arrays if kind == title):
                for sent, read in zip(former, order, strict=False):
                    if sent != read and (sent in order or read in former):
                        raise InvalidValue(f"this version would read the field `{sent[:80]}` of {title} as `{read}`")
        for kind, name in written.with_bytes:
            if kind == title and name not in fields_with_bytes(each.__class__) and getattr(each, name, None):
                raise InvalidValue(f"this version would read the bytes in the field `{name[:80]}` of {title} as text")


def has_read_text_as_bytes(data: bytes, value: Any, title: str, name: str) -> bool:
    """Return whether a field of a class in ``value`` has bytes, although the writer of ``data`` had none there."""
    written = parse_declaration(SEPARATOR + remarks_in(data).layout).with_bytes
    if (title, name) in written or (mark_of(data) and not written):  # Without a remark, any field may have had them.
        return False
    own = (each for each in _objects(value, are_all_needed=False) if _layout_of(each.__class__)[0] == title)
    return any(name in base64_fields(each.__class__) and _has_content(getattr(each, name, None)) for each in own)


def _has_content(member: Any) -> bool:
    return bool(member) and holds_bytes(member)


def _objects(value: Any, *, are_all_needed: bool) -> Iterator[Any]:
    """Yield the objects in a value; unless ``are_all_needed``, at least those that have a layout."""
    parts, seen = [value], set[int]()
    for part in parts:  # The list grows.
        kind = part.__class__
        if names := field_names(kind) or array_fields(kind):
            if id(part) in seen or not (are_all_needed or may_have_layout(kind)):  # A field may point back.
                continue
            seen.add(id(part))
            yield part
            members = [getattr(part, name, None) for name in names]
        elif (container := container_of(kind)) is not None or kind is set or kind is frozenset:
            members = part.values() if container is dict else part
        else:
            continue
        parts += (each for each in members if each.__class__ not in SCALARS)


@cached_by_class
def may_have_layout(hint: Any) -> bool:
    """Return whether a type names a class with a layout, or has a part that `type_parts` does not look into."""
    return any(
        any(_layout_of(part)[1:]) if isinstance(part, type) else isinstance(part, TypeVar) or hasattr(part, "__value__")
        for part in type_parts(hint, set())
    )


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
