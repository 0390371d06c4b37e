"""The records by which ``ctx.ask`` announces a question, which nodes and the MCP gateway read."""

from __future__ import annotations

from typing import Any

import msgspec

OPEN_ATTRIBUTE = "holdfast.questions"
"""The awakeable indexes of the open questions, separated by spaces. It is absent while there are none."""
ASKED_ATTRIBUTE = "holdfast.asked"
"""The index of a question, set by the command that opens it. It marks that command in the journal."""


class Question(msgspec.Struct, frozen=True):
    id: str
    """The id of the awakeable that takes the answer."""
    message: str
    schema: dict[str, Any]
    """The JSON schema of the answer."""
    expires_at_ms: int | None
    """The time, by the node's clock, after which the handler stops waiting."""
    exact_names: bool = False
    """Whether the handler is known to read members only under the names in the schema, and not under aliases."""


class QuestionItem(msgspec.Struct, frozen=True):
    """The stream item that announces a question."""

    question: Question


_ITEM_PREFIX = b'{"question":'
_ITEM = msgspec.json.Decoder(QuestionItem)


def question_in(item: bytes) -> Question | None:
    """Return the question that a decoded stream item announces, or None if it is another item."""
    if not item.startswith(_ITEM_PREFIX):
        return None
    try:
        return _ITEM.decode(item).question
    except msgspec.DecodeError:
        return None  # The handler has emitted an object of its own with this member.
