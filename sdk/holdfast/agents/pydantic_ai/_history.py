"""Tells a conversation what history processors and compaction have changed in a run's messages."""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from typing import Any

from pydantic_core import from_json, to_json, to_jsonable_python

from holdfast.agents._revisions import RevisingResult


def turn_result(given: Sequence[Any], result: Any) -> RevisingResult:
    """Describe a run that began with the items ``given``. What Pydantic AI does anew in each run is not a change."""
    items = from_json(result.new_messages_json())
    known = {_content(each) for each in (*given, *items) if _is_merged(each)}
    history: list[Any] = []
    for each in from_json(result.all_messages_json()):
        history += _separated(each) if _is_merged(each) and _content(each) not in known else [each]
    if given and history and _has_gained_system_prompt(given[0], history[0]):
        history[0] = given[0]
    output = to_jsonable_python(result.output)
    return RevisingResult(output, items, history=history, identity=_identity, content=_content)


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
