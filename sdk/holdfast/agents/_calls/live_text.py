"""Sends the text of one answer to the invocation's stream, and corrects it if the model has to answer again."""

from __future__ import annotations

from collections.abc import Awaitable

from holdfast import emit
from holdfast.adapters import retract
from holdfast.agents._items import Text


class LiveText:
    """The text that readers have of one answer. Only the step that asks the model may use it."""

    def __init__(self, message_id: str) -> None:
        self._message_id = message_id
        self._fragments: list[str] = []

    @property
    def is_empty(self) -> bool:
        return not self._fragments

    def add(self, fragment: str) -> Awaitable[None]:
        self._fragments.append(fragment)
        return emit(Text(fragment, self._message_id))

    def replace(self, text: str) -> None:
        """Make ``text`` the whole text. Readers get a `Rewind` only if it does not continue what they have."""
        shown = "".join(self._fragments)
        if not text.startswith(shown):
            retract(Text(fragment, self._message_id) for fragment in self._fragments)
            shown, self._fragments = "", []
        if rest := text.removeprefix(shown):
            self.add(rest)
