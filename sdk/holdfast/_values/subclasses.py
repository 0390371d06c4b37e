"""Refuses a value without a declared type, such as state, if an object in it would be read as another class.

That is its base class, or another member of a union. Reading it as the subclass instead would pass fields such as a
password's hash to code that has asked for a narrower class. The value is read back only if a declared class has a
subclass, or the type has a union.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import msgspec

from holdfast._values.changes import SCALARS, ChangeCheck, LossyValue, cached_by_class, check_for, field_names
from holdfast._values.fields import unread_members
from holdfast._values.json import format_type
from holdfast._values.parts import container_of
from holdfast._values.unions import check_unions, may_confuse


def check_classes(reader: Any, value: Any, read: Any) -> None:
    """Raise LossyValue if the serde ``reader``, which has made ``read`` of ``value``, has confused two classes."""
    if (check := _check_of(reader)) is not None and check.may_read_other_class:
        check.check_subclasses(value, read)
    if may_confuse(reader):
        check_unions(reader.type_hint, value, read)


def check_own_fields(value: Any, reader_for: Callable[[type], Any], write: Callable[[Any], bytes]) -> None:
    """Apply `check_classes` to each outermost object in a value, as if its reader named its class.

    ``reader_for`` returns the serde for a class, or None."""
    readers = dict[type, Any]()
    for part in outermost(value):
        if (kind := part.__class__) not in readers:
            readers[kind] = reader_for(kind) if field_names(kind) else None
            if readers[kind] is not None and not _may_read_other_class(readers[kind]):
                readers[kind] = None
        if readers[kind] is not None:
            data = write(part)
            try:
                read = readers[kind].deserialize(data)
            except Exception:  # noqa: BLE001 - whoever reads the value reports that it does not fit its type
                continue
            check_classes(readers[kind], part, read)


def _may_read_other_class(reader: Any) -> bool:
    return may_confuse(reader) or ((check := _check_of(reader)) is not None and check.may_read_other_class)


def holds_subclass(value: Any) -> bool:
    """Return whether a reader could lose fields by naming a base class of one of the outermost objects."""
    return any(_adds_fields(part.__class__) for part in outermost(value))


def check_read_subclasses(reader: Any, value: Any, data: bytes) -> None:
    """Raise LossyValue if ``value``, which was read from ``data``, lacks a field of a subclass that was written.

    Only a Python sender remarks on subclasses, so a webhook's extra members are ignored whatever their names are."""
    for name, subclass in _dropped_fields(reader, data, lambda _: value):
        raise LossyValue(f"it would lose the field `{name}` of {format_type(subclass)}; declare that class too")


def check_stored_subclasses(reader: Any, stored: bytes, data: bytes) -> None:
    """Raise LossyValue if ``data`` replaces ``stored`` without a subclass's field, which ``reader`` has not read."""
    for name, subclass in _dropped_fields(reader, stored, reader.deserialize):
        if f'"{name}"'.encode() not in data:
            raise LossyValue(
                f"it has the field `{name}` of {format_type(subclass)}, which reading it as "
                f"{format_type(reader.type_hint)} has dropped. Read it with that class, or with a union of the classes "
                "that may occur. To discard the field, clear the state first"
            )


def _dropped_fields(reader: Any, data: bytes, read: Callable[[bytes], Any]) -> list[tuple[str, type]]:
    """Return each member of ``data`` that ``reader`` ignores although a subclass has it, with that subclass."""
    if (check := _check_of(reader)) is None or not check.has_subclasses:
        return []
    try:
        unread = unread_members(data, read(data))
    except ValueError:  # The handler's own reading reports that.
        return []
    return [(name, subclass) for name in unread if (subclass := check.subclass_with(name)) is not None]


def outermost(value: Any) -> Iterator[Any]:
    """Yield the parts of a value that are neither scalars nor containers, and lie within no other such part."""
    parts = [value]
    for part in parts:  # The list grows.
        if (container := container_of(part.__class__)) is None:
            yield part
        else:
            parts += (each for each in (part.values() if container is dict else part) if each.__class__ not in SCALARS)


@cached_by_class
def _adds_fields(kind: Any) -> bool:
    bases = (base for base in kind.__mro__[1:] if base not in msgspec.Struct.__mro__)  # Those have no real fields.
    return any(0 < len(field_names(base)) < len(field_names(kind)) for base in bases)


@cached_by_class
def _check_of(reader: Any) -> ChangeCheck | None:
    return check_for(reader.type_hint)
