"""Finishes the reading of a value that has a note, wherever it is read, and acts on its writer's remarks."""

from __future__ import annotations

from typing import Any

import msgspec

from holdfast._values.changes import check_for
from holdfast._values.json import format_type
from holdfast._values.layouts import check_layout, has_same_layout
from holdfast._values.notes import Remarks, remarked, restored
from holdfast._values.placeholder import Placeholder
from holdfast._values.subclasses import check_read_subclasses
from holdfast._values.unions import choices_of
from holdfast._values.unset_fields import apply_unset

LOSS_CHARACTERS_MAX = 400
"""A note takes eight bytes for each of its own, and a loss may quote a key of any length."""


def with_loss(data: bytes, writer: Any, loss: str) -> bytes:
    """Return JSON that a reader of the serde ``writer``'s type does not take for the value.

    Without a ``writer``, that applies to any reader that builds classes."""
    declared = "" if writer is None else format_type(getattr(writer, "type_hint", Any))
    text = loss[:LOSS_CHARACTERS_MAX].encode(errors="backslashreplace").decode()
    return remarked(data, Remarks(loss=text, declared=declared))


def read_with_note(reader: Any, value: Any, data: bytes) -> Any:
    """Return ``value``, which the serde ``reader`` has just made of ``data``, with what the note says.

    A value that its writer knew to be lost becomes a placeholder, because a caller may only wait for the end of a job.
    Raises InvalidValue."""
    hint = reader.type_hint
    value, remarks = restored(value, hint, data)
    if remarks is None:
        return value
    if remarks.loss and (remarks.declared == format_type(hint) if remarks.declared else check_for(hint) is not None):
        return Placeholder(remarks.loss)
    if remarks.is_text and str in choices_of(hint) and data.startswith(b'"'):
        return msgspec.json.decode(data)
    if remarks.layout and not has_same_layout(remarks.layout, reader):
        check_layout(remarks.layout, value, data, reader)
    if remarks.unset is not None and reader.reads_models:
        apply_unset(remarks.unset, value, data)
    if remarks.has_subclass:
        check_read_subclasses(reader, value, data)
    return value
