"""Checks a value of state before it is written, against the type with which the attempt has read that state.

A writer declares no type, so that type is the best evidence of how the next call will read the value.
"""

from __future__ import annotations

from typing import Any

from holdfast._calls import wire
from holdfast._handler.attempt.received import TYPED_SERDES
from holdfast._handler.attempt.state import State, state_key
from holdfast._handler.diagnostics.location import caller
from holdfast._handler.journal.journal import Journal
from holdfast._handler.journal.mistakes import stop_for_mistake
from holdfast._values.changes import LossyValue
from holdfast._values.mode import MODE, Mode, in_mode
from holdfast._values.open_types import Kept, check_kept
from holdfast._values.subclasses import check_stored_subclasses, check_subclasses
from holdfast.serde import Serde, as_serde, serde_of

_OPTIONAL_BYTES = bytes | None


def write_state(journal: Journal, state: State, name: str, value: Any, serde: Serde[Any] | None) -> bytes:
    """Return the bytes for ``ctx.set``. Raises TerminalError, and MistakeFound if a part would be lost."""
    try:
        try:
            content = (serde if serde is not None else serde_of(value)).serialize(value)
            if serde is None and name in state.read_types and MODE.get().refuses_losses:
                _check(state, name, value, content)
        except LossyValue as error:
            stop_for_mistake(journal, f"state {name!r} can't be stored, in {caller()}: {error}")
            with in_mode(Mode.tolerating_losses):  # The journal has this write already.
                content = (serde if serde is not None else serde_of(value)).serialize(value)
    except (ValueError, TypeError) as error:
        raise wire.unserialisable(f"state {name!r}", error) from error
    return content


def _check(state: State, name: str, value: Any, content: bytes) -> None:
    hint = state.read_types[name]
    if value.__class__ is bytes and content == b"null" and hint == _OPTIONAL_BYTES:
        raise LossyValue('`bytes | None` would read b"null" as None. Read it as `bytes`, and clear the state for None')
    reader: Any = as_serde(hint)
    if reader.__class__ not in TYPED_SERDES:
        return
    check_subclasses(reader, value, content)
    if reader.kept:
        check_kept(Kept.KEYS, hint, value, content, reader.deserialize)
    if stored := state.values.get(state_key(name)):
        check_stored_subclasses(reader, stored, content)
