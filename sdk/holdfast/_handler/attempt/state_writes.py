"""Checks a value of state before it is written, against the type with which the attempt has read that state.

A writer declares no type, so that type is the best evidence of how the next call will read the value. A value that it
can't read at all is a migration, unless the value has an object of one of that type's classes that this class refuses.
"""

from __future__ import annotations

from typing import Any

from holdfast._calls import wire
from holdfast._handler.attempt.received import TYPED_SERDES
from holdfast._handler.attempt.state import State, state_key
from holdfast._handler.attempt.state_values import NULL_BYTES, state_reader
from holdfast._handler.diagnostics.location import caller
from holdfast._handler.journal.journal import Journal
from holdfast._handler.journal.mistakes import stop_for_mistake
from holdfast._values.changes import SCALARS, LossyValue, field_names, type_parts
from holdfast._values.json import format_type
from holdfast._values.mode import MODE, Mode, in_mode
from holdfast._values.open_types import Kept, check_kept
from holdfast._values.subclasses import check_classes, check_stored_subclasses, outermost
from holdfast._values.unions import choices_of
from holdfast.serde import Serde, serde_if_any, serde_of, write_part


def write_state(journal: Journal, state: State, name: str, value: Any, serde: Serde[Any] | None) -> bytes:
    """Return the bytes for ``ctx.set``. Raises TerminalError, and MistakeFound if a reader would not get the value."""
    try:
        try:
            content = (serde if serde is not None else serde_of(value)).serialize(value)
            kind = type(value)  # pyright: ignore[reportUnknownVariableType]
            # A string may be the JSON form of whatever its reader names, such as a date.
            is_exact = kind is str or (kind in SCALARS and state.read_types.get(name, kind) is kind)
            if serde is None and not is_exact and MODE.get().refuses_losses:
                return _checked(journal, state, name, value, content)
        except LossyValue as error:
            stop_for_mistake(journal, f"state {name!r} can't be stored, in {caller()}: {error}")
            with in_mode(Mode.accepting_losses):  # The journal has this write already.
                content = (serde if serde is not None else serde_of(value)).serialize(value)
    except (ValueError, TypeError) as error:
        raise wire.unserialisable(f"state {name!r}", error) from error
    return content


def _checked(journal: Journal, state: State, name: str, value: Any, content: bytes) -> bytes:
    """Return what to store, which is ``content`` or a form of it that is not ambiguous. Raises LossyValue."""
    if content == b"null":
        return content if value is None or value.__class__ is not bytes else NULL_BYTES
    if name not in state.read_types:
        return content
    hint = state.read_types[name]
    reader: Any = state_reader(hint, journal.rules)
    choices = choices_of(hint)
    if reader.__class__ not in TYPED_SERDES:
        if bytes in choices and value.__class__ is bytes and reader.deserialize(content) != value:
            raise LossyValue(f"{format_type(hint)} would read these bytes as JSON. Read the state as `bytes`")
        return content
    try:
        read = reader.deserialize(content)
    except Exception:  # noqa: BLE001 - a validator may raise anything
        _check_named_classes(hint, value)
        return content
    check_classes(reader, value, read)
    if reader.kept:
        check_kept(Kept.KEYS, hint, value, content, lambda _: read)
    if stored := state.values.get(state_key(name), state.narrowed.get(name)):
        check_stored_subclasses(reader, stored, content)
    return content


def _check_named_classes(hint: Any, value: Any) -> None:
    """Raise LossyValue if a class of the type can't read its own object in the value, as when a field is mistyped."""
    named = [part for part in type_parts(hint, set()) if isinstance(part, type) and field_names(part)]
    for part in outermost(value):
        if part.__class__ in named and (reader := serde_if_any(part.__class__)) is not None:
            data = write_part(part)
            try:
                reader.deserialize(data)
            except Exception as error:  # A validator may raise anything.
                raise LossyValue(f"its own class {format_type(part.__class__)} can't read it: {error}") from error
