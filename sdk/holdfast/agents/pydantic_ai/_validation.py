"""Validates a run's output and the arguments of its tools in steps, if their schemas run code.

Pydantic AI calls a validator without waiting. So the last hook before that call runs the step, and a `Validator`, which
stands in for the real one, then returns the recorded outcome. All hooks remain handler code.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Sequence
from contextvars import ContextVar
from dataclasses import replace
from typing import Any

from pydantic import ValidationError
from pydantic_ai import ModelRetry, RunContext
from pydantic_ai.exceptions import ToolFailed
from pydantic_ai.toolsets import ToolsetTool, WrapperToolset
from pydantic_core import PydanticCustomError, from_json

from holdfast.agents._calls.validation import Outcome, schema_of

REJECTIONS = (ModelRetry, ValidationError, ToolFailed)
"""The errors that the model gets."""

_RECORDED: ContextVar[tuple[Validator, Any, Outcome] | None] = ContextVar("holdfast_validated", default=None)
"""The validator that is called next, its input and its outcome."""


class Validator:
    """Stands in for the function that validates an output, or for the validator of a tool's arguments."""

    def __init__(self, key: str, original: Any, validators: Sequence[Any]) -> None:
        """``key`` identifies it in the records of the model's steps. ``validators`` are those of Pydantic."""
        schemas = [schema_of(each) for each in validators]
        self.key = key
        self.runs_code = any(schema.runs_code for schema in schemas)
        self.classes = tuple(kind for schema in schemas for kind in schema.classes)
        self._original = original

    def outcome_of(self, data: Any, ctx: RunContext[Any], context: Any) -> Outcome:
        """In a step: validate as Pydantic AI would."""
        data = copy.deepcopy(data)
        try:
            if callable(self._original):
                own = replace(ctx, validation_context=context)
                return {"result": self._original(data, run_context=own, allow_partial=ctx.partial_output)}
            if isinstance(data, str):
                return {"result": self._original.validate_json(data or "{}", context=context)}
            return {"result": self._original.validate_python(data or {}, context=context)}
        except REJECTIONS as error:
            return outcome_of_rejection(error)

    def expect(self, data: Any, outcome: Outcome) -> None:
        _RECORDED.set((self, data, outcome) if outcome else None)

    def __call__(self, data: Any, **options: Any) -> Any:
        return self._validate(self._original, data, options)

    def validate_json(self, input: Any, **options: Any) -> Any:
        return self._validate(self._original.validate_json, input, options)

    def validate_python(self, input: Any, **options: Any) -> Any:
        return self._validate(self._original.validate_python, input, options)

    def _validate(self, function: Callable[..., Any], data: Any, options: dict[str, Any]) -> Any:
        recorded = _RECORDED.get()
        if recorded is None or recorded[0] is not self or (recorded[1] and recorded[1] != data):
            return function(data, **options)
        _RECORDED.set(None)
        raise_rejection(recorded[2])
        return recorded[2]["result"]


class ValidatedToolset(WrapperToolset[Any]):
    """Gives each tool a `Validator`."""

    async def get_tools(self, ctx: RunContext[Any]) -> dict[str, ToolsetTool[Any]]:
        tools = {name: copy.copy(tool) for name, tool in (await super().get_tools(ctx)).items()}
        for name, tool in tools.items():
            tool.args_validator = Validator(name, tool.args_validator, [tool.args_validator])
        return tools


def outcome_of_rejection(error: ModelRetry | ValidationError | ToolFailed) -> Outcome:
    if isinstance(error, ValidationError):
        return {"invalid": [error.title, from_json(error.json(include_url=False, include_context=False))]}
    return {"failed" if isinstance(error, ToolFailed) else "retry": error.message}


def raise_rejection(outcome: Outcome) -> None:
    if "retry" in outcome:
        raise ModelRetry(outcome["retry"])
    if "failed" in outcome:
        raise ToolFailed(outcome["failed"])
    if "invalid" in outcome:
        title, errors = outcome["invalid"]
        details: list[Any] = [
            {"type": PydanticCustomError(each["type"], each["msg"]), "loc": tuple(each["loc"]), "input": each["input"]}
            for each in errors
        ]
        raise ValidationError.from_exception_data(title, details)
