"""Refuses a value without a declared type, such as state, if a subclass in it would be read as its base class.

Reading it as the subclass instead would pass fields such as a password's hash to code that has asked for a narrower
class. The value is read back only if a declared class has a subclass.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from holdfast._values.changes import SCALARS, ChangeCheck, LossyValue, cached_by_class, check_for, field_names
from holdfast._values.fields import unread_members
from holdfast._values.json import format_type
from holdfast._values.parts import container_of


def check_subclasses(reader: Any, value: Any, data: bytes) -> None:
    """Raise LossyValue if the serde ``reader`` would lose the fields of a subclass when it reads ``data``."""
    if (check := _check_of(reader)) is not None and check.has_subclasses:
        check.check_subclasses(value, data, reader.deserialize)


def check_own_fields(value: Any, reader_for: Callable[[type], Any], write: Callable[[Any], bytes]) -> None:
    """Apply `check_subclasses` to each outermost object in a value, as if its reader named its class.

    ``reader_for`` returns the serde for a class, or None."""
    parts, readers = [value], dict[type, Any]()
    for part in parts:  # The list grows.
        kind = part.__class__
        if (container := container_of(kind)) is not None:
            parts += (each for each in (part.values() if container is dict else part) if each.__class__ not in SCALARS)
            continue
        if kind not in readers:
            check = _check_of_fields(kind)
            readers[kind] = reader_for(kind) if check is not None and check.has_subclasses else None
        if readers[kind] is not None:
            check_subclasses(readers[kind], part, write(part))


def check_stored_subclasses(reader: Any, stored: bytes, data: bytes) -> None:
    """Raise LossyValue if ``data`` replaces ``stored`` without a subclass's field, which ``reader`` has not read."""
    if (check := _check_of(reader)) is None or not check.has_subclasses:
        return
    try:
        unread = unread_members(stored, reader.deserialize(stored))
    except ValueError:  # The handler has seen that error, or has read another value.
        return
    for name in unread:
        if (subclass := check.subclass_with(name)) is not None and f'"{name}"'.encode() not in data:
            raise LossyValue(
                f"it has the field `{name}` of {format_type(subclass)}, which reading it as "
                f"{format_type(reader.type_hint)} has dropped. Read it with that class, or with a union of the classes "
                "that may occur. To discard the field, clear the state first"
            )


@cached_by_class
def _check_of(reader: Any) -> ChangeCheck | None:
    return check_for(reader.type_hint)


@cached_by_class
def _check_of_fields(kind: Any) -> ChangeCheck | None:
    return check_for(kind) if field_names(kind) else None
