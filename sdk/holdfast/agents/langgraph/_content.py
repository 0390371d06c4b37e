"""Gives a streamed answer the content that it would have had without a stream.

The adapter asks for streams where the graph has not, and LangChain's integrations build other content from those. For
example, ``ChatAnthropic`` with tools returns a text as a string, but a streamed text as a list of blocks.
"""

from __future__ import annotations

import json
from contextlib import suppress
from typing import Any

from langchain_core.messages import AIMessage


def whole_content(message: AIMessage) -> Any:
    """Return the content for a message that was joined from chunks."""
    metadata: dict[str, Any] = message.response_metadata
    content: Any = message.content
    convert = _BY_PROVIDER.get(metadata.get("model_provider", ""))
    if convert is None or metadata.get("output_version") == "v1":  # That version always has a list of blocks.
        return content
    if isinstance(content, str):
        return content if content or convert is not _anthropic else []
    return convert([_block(each) for each in content if each], metadata)


def _block(part: Any) -> dict[str, Any]:
    if isinstance(part, str):
        return {"type": "text", "text": part}
    return {key: value for key, value in part.items() if key != "index"}


def _anthropic(blocks: list[dict[str, Any]], _metadata: dict[str, Any]) -> Any:
    if len(blocks) == 1 and blocks[0].get("type") == "text" and not blocks[0].get("citations"):
        return blocks[0]["text"]
    for block in blocks:
        if "partial_json" in block:
            with suppress(ValueError):  # The message lists this call as invalid.
                block["input"] = json.loads(block["partial_json"] or "{}") or block.get("input", {})
                del block["partial_json"]
    return blocks


def _openai(blocks: list[dict[str, Any]], metadata: dict[str, Any]) -> Any:
    for block in blocks if metadata.get("object") == "response" else ():
        if block.get("type") == "text":
            block.setdefault("annotations", [])
        elif block.get("type") == "function_call" and metadata.get("status") == "completed":
            block.setdefault("status", "completed")
    return blocks


def _google(blocks: list[dict[str, Any]], _metadata: dict[str, Any]) -> Any:
    return blocks


_BY_PROVIDER = {"anthropic": _anthropic, "openai": _openai, "google_genai": _google}
