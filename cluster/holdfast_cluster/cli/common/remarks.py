"""Keeps a command's warnings and notes for its JSON document, since with ``--json`` stderr is for the error."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import click

REMARKS = "remarks"
"""Key in the click context's ``meta``. It is there only if the command prints JSON."""
WARNINGS, NOTES = "warnings", "notes"


class Remarks:
    """The members that the command's next document gains, be that its result or its error."""

    def __init__(self) -> None:
        self._texts: dict[str, dict[str, None]] = {}
        self._fields: dict[str, Any] = {}

    def add_text(self, member: str, text: str) -> None:
        self._texts.setdefault(member, {})[text] = None

    def add_fields(self, fields: Mapping[str, Any]) -> None:
        self._fields |= fields

    def texts(self, member: str) -> list[str]:
        return list(self._texts.get(member, ()))

    def move_into(self, document: Mapping[str, Any]) -> dict[str, Any]:
        """Return the document with the remarks, and forget them. Its own members keep their values and texts."""
        texts, fields, self._texts, self._fields = self._texts, self._fields, {}, {}
        merged = {**document, **{name: value for name, value in fields.items() if name not in document}}
        for member, added in texts.items():
            own = document.get(member, ())
            merged[member] = [*own, *(text for text in added if text not in own)]
        return merged


def pending_remarks() -> Remarks | None:
    """Return None if the command prints text."""
    context = click.get_current_context(silent=True)
    return None if context is None else context.meta.get(REMARKS)
