"""Converts protobuf messages to JSON documents, for both the command line and the REST interface."""

from __future__ import annotations

import base64
import json
import math
from collections.abc import Callable
from functools import lru_cache, partial
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from google.protobuf.message import Message

DEPTH_MAX = 200
"""Deepest nesting of a value inside a document. Encoders recurse, and one deep value must not fail a whole listing."""


def document_of(message: Message) -> dict[str, Any]:
    """Convert a message to JSON, with the field names of the .proto file, and bytes as `value_of` interprets them.

    Unlike protobuf's own JSON mapping, this writes 64-bit integers as numbers. `rest.openapi` describes the result.
    """
    return {
        name: None if is_optional and not message.HasField(name) else convert(getattr(message, name))
        for name, is_optional, convert in _fields(message.DESCRIPTOR)
    }


@lru_cache(maxsize=512)
def _fields(descriptor: Any) -> list[tuple[str, bool, Callable[[Any], Any]]]:
    """Return each field's name, whether it can be absent, and the function that converts its value.

    The result is cached, because inspecting the descriptors takes longer than the conversion, and the web UI polls.
    """
    found: list[tuple[str, bool, Callable[[Any], Any]]] = []
    for field in descriptor.fields:
        if field.message_type is not None and field.message_type.GetOptions().map_entry:
            found.append((field.name, False, dict))
        elif field.is_repeated:
            found.append((field.name, False, partial(_convert_list, _converter(field))))
        else:
            found.append((field.name, field.has_presence, _converter(field)))
    return found


def _convert_list(convert: Callable[[Any], Any], values: Any) -> list[Any]:
    return [convert(value) for value in values]


def _converter(field: Any) -> Callable[[Any], Any]:
    if field.message_type is not None:
        return document_of
    if field.enum_type is not None:
        return partial(enum_name, field.enum_type)
    return value_of if field.type == field.TYPE_BYTES else _identity


def _identity(value: Any) -> Any:
    return value


def enum_name(descriptor: Any, number: int) -> str:
    """Return the name of an enum value in lower case, as the command line's options spell it."""
    known = descriptor.values_by_number.get(number)
    return str(number) if known is None else known.name.lower()


def value_of(value: bytes) -> Any:
    """Interpret bytes as JSON if possible, else as text, else as base64. Return None for no bytes."""
    if not value:
        return None
    try:
        parsed = parse_json(value)
        if b"\\u" in value:
            json.dumps(parsed, ensure_ascii=False).encode()  # Half of a surrogate pair cannot be printed.
        if value.count(b"[") + value.count(b"{") <= DEPTH_MAX or not _is_too_deep(parsed):
            return parsed
    except (ValueError, RecursionError):
        pass  # The value need not be JSON.
    try:
        return value.decode()
    except UnicodeDecodeError:
        return {"base64": base64.b64encode(value).decode()}


def text_of(value: bytes) -> str | None:
    """Decode bytes as UTF-8, or return None if they are not text."""
    try:
        return value.decode()
    except UnicodeDecodeError:
        return None


def parse_json(text: str | bytes) -> Any:
    """Parse a user's JSON so that it is valid JSON when it is written again. Raises ValueError, RecursionError.

    A number that no float can hold, such as 1e999, becomes a string with its digits. So do NaN and Infinity.
    """
    return json.loads(text, parse_float=_finite_float, parse_constant=str)


def _finite_float(text: str) -> float | str:
    number = float(text)
    return number if math.isfinite(number) else text


def _is_too_deep(value: Any) -> bool:
    level = [value]
    for _ in range(DEPTH_MAX):
        children = (
            each.values() if isinstance(each, dict) else each for each in level if isinstance(each, dict | list)
        )
        level = [child for each in children for child in each]
    return bool(level)
