"""Declares the errors of Pydantic AI that a step records with their class, and decides which of them are terminal."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from pydantic_ai import exceptions
from pydantic_ai.durable_exec import is_non_retryable
from pydantic_ai.exceptions import (
    AgentRunError,
    ModelAPIError,
    ModelHTTPError,
    ModelRequestRejectedError,
    RunCancelled,
    UserError,
)
from pydantic_ai.messages import ModelMessage, ToolReturnPart
from pydantic_core import PydanticSerializationError

from holdfast import TerminalError
from holdfast.agents._model_errors import classify_provider_error
from holdfast.agents._recording.errors import FRAMEWORK_ERROR_CODE, as_terminal, status_of
from holdfast.agents._recording.json_values import has_json
from holdfast.errors import FinalError

_PUBLIC: list[Any] = [getattr(exceptions, name) for name in exceptions.__all__]
_ERRORS = [
    kind
    for kind in _PUBLIC
    if isinstance(kind, type) and issubclass(kind, AgentRunError | UserError) and not issubclass(kind, RunCancelled)
]

_HTTP_ERRORS: dict[type, type[ModelHTTPError]] = {
    kind: type(f"HTTP{kind.__name__}", (ModelHTTPError, kind), {})
    for kind in _ERRORS
    if issubclass(kind, ModelAPIError) and kind not in (ModelAPIError, ModelHTTPError)
}
"""For each category of error, such as a rate limit, a class that is also a ModelHTTPError. Pydantic AI's own classes of
this kind are private, and have the name of their category, so a journal could not tell the two apart."""

TOOL_ERRORS = (*_ERRORS, *_HTTP_ERRORS.values())
MODEL_ERRORS = (*TOOL_ERRORS, TimeoutError)


def prepared_failure(error: Exception, *, is_model: bool) -> Exception:
    """Return the exception with which a step should fail. A tool can raise a model's errors if it runs an agent."""
    if isinstance(error, FinalError):
        return error
    if isinstance(error, ModelHTTPError) and type(error).__module__ == exceptions.__name__:
        category = next((kind for kind in type(error).__mro__ if kind in _HTTP_ERRORS), None)
        if category is not None:
            error.__class__ = _HTTP_ERRORS[category]
    if isinstance(error, ModelRequestRejectedError) or is_non_retryable(error):
        return as_terminal(error, status_of(error) or FRAMEWORK_ERROR_CODE)
    if is_model and isinstance(error, NotImplementedError):
        return as_terminal(UserError(f"{error}; if this model can't stream, pass stream=False to durable"))
    if isinstance(error, ModelAPIError | exceptions.FallbackExceptionGroup):
        return classify_provider_error(error)
    return error


def unsendable_result(error: Exception, messages: Sequence[ModelMessage]) -> TerminalError | None:
    """Return the run's failure if the error comes from a tool's result that has no JSON. A retry would find it again.

    The tool's step can't refuse such a result, because a hook may yet convert it."""
    for message in reversed(messages) if isinstance(error, PydanticSerializationError) else ():
        for part in message.parts:
            if isinstance(part, ToolReturnPart) and not has_json(part.content):
                return TerminalError(
                    f"the result of {part.tool_name} can't be sent to the model: {error}. Convert it to JSON values, "
                    "or put it into the metadata of a ToolReturn",
                    error=type(error).__name__,
                )
    return None
