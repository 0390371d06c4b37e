"""Writes a run's messages for a conversation, with what history processors and compaction have changed in them."""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from copy import copy
from typing import Any

from pydantic_ai.messages import ModelMessage, ModelMessagesTypeAdapter
from pydantic_core import PydanticSerializationError, from_json, to_json

from holdfast.agents._recording.json_values import json_answer, writable
from holdfast.agents._turns.revisions import RevisingResult


def turn_result(given: Sequence[Any], result: Any) -> RevisingResult:
    """Describe a run that began with the items ``given``. What Pydantic AI does anew in each run is not a change."""
    items = from_json(messages_json(result.new_messages()))
    known = {_content(each) for each in (*given, *items) if _is_merged(each)}
    history: list[Any] = []
    for each in from_json(messages_json(result.all_messages())):
        history += _separated(each) if _is_merged(each) and _content(each) not in known else [each]
    if given and history and _has_gained_system_prompt(given[0], history[0]):
        history[0] = given[0]
    output = json_answer(result.output)
    return RevisingResult(output, items, history=history, identity=_identity, content=_content)


def messages_json(messages: list[ModelMessage]) -> bytes:
    """A value that has no JSON, such as a table in a result's metadata, is written as its text."""
    try:
        return ModelMessagesTypeAdapter.dump_json(messages, warnings=False)
    except PydanticSerializationError:
        return ModelMessagesTypeAdapter.dump_json(list(map(_writable_copy, messages)))


def _writable_copy(message_or_part: Any) -> Any:
    twin = copy(message_or_part)
    fields: dict[str, Any] = twin.__dict__
    for name, value in fields.items():
        fields[name] = list(map(_writable_copy, value)) if name == "parts" else writable(value)
    return twin


def _is_merged(message: Any) -> bool:
    """A turn with structured output ends with a tool's result, which Pydantic AI joins with the next prompt."""
    kinds = [part["part_kind"] for part in message["parts"]]
    return "tool-return" in kinds and kinds[-1] == "user-prompt"


def _separated(message: Any) -> list[Any]:
    """Return the request of each turn, because a window may end between them."""
    return [message | {"parts": parts, "timestamp": None} for parts in (message["parts"][:-1], message["parts"][-1:])]


def _has_gained_system_prompt(before: Any, after: Any) -> bool:
    return bool(before["parts"] == [part for part in after["parts"] if part["part_kind"] != "system-prompt"])


def _identity(message: Any) -> Hashable:
    return (message["kind"], message["timestamp"]) if message.get("timestamp") else None


def _content(message: Any) -> Hashable:
    """Leave out the timestamps, which are new whenever a processor builds the same message again."""
    return to_json([message.get("metadata"), *(part | {"timestamp": None} for part in message["parts"])])
