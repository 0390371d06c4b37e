"""Writes an agent's messages as JSON, although they may hold whatever a tool can return, such as a table."""

# These values have any type, so the members of a container are unknown.
# pyright: reportUnknownArgumentType=false, reportUnknownVariableType=false

from __future__ import annotations

from dataclasses import fields, is_dataclass
from typing import Any

from pydantic import BaseModel
from pydantic_core import to_json, to_jsonable_python

from holdfast import TerminalError
from holdfast.agents._recording.errors import FRAMEWORK_ERROR_CODE


def has_json(value: Any) -> bool:
    try:
        to_json(value, bytes_mode="base64")
    except ValueError:  # Pydantic wraps the errors of serialisers in a subclass.
        return False
    return True


def writable(value: Any, enclosing: tuple[int, ...] = ()) -> Any:
    """Return the value, or a copy that has text for each part that Pydantic can't write as JSON."""
    if has_json(value):
        return value
    if id(value) in enclosing:
        return "..."
    enclosing += (id(value),)
    if isinstance(value, dict):
        return {_text(key): writable(each, enclosing) for key, each in value.items()}
    if isinstance(value, list | tuple | set | frozenset):
        return [writable(each, enclosing) for each in value]
    if isinstance(value, BaseModel):
        names = [name for name, field in type(value).model_fields.items() if not field.exclude]
    elif is_dataclass(value):
        names = [field.name for field in fields(value)]
    else:
        return _text(value)
    return {name: writable(getattr(value, name, None), enclosing) for name in names}


def json_value(value: Any) -> Any:
    return to_jsonable_python(writable(value), bytes_mode="base64")


def json_answer(output: Any) -> Any:
    """Return a turn's answer as a JSON value. Raises TerminalError, as the caller must not get text in its place."""
    try:
        return to_jsonable_python(output)
    except (ValueError, TypeError) as error:
        message = f"the agent's answer is not JSON: {error}"
        raise TerminalError(message, code=FRAMEWORK_ERROR_CODE, error=type(error).__name__) from error


def _text(value: Any) -> str:
    try:
        return str(value).encode(errors="replace").decode()
    except Exception:  # noqa: BLE001 - a detached row, for example, can't load the attributes that it prints
        return f"<{type(value).__name__}>"
