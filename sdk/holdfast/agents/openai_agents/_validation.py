"""Validates an agent's answer and the arguments of its tools in steps, if their schemas run code."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from agents import FunctionTool, ItemHelpers, ModelBehaviorError
from agents.tool_context import ToolContext

import holdfast.agents.openai_agents._internals as private
from holdfast.agents._calls.validation import Outcome, schema_of, validate_once
from holdfast.agents._shared_data.shared import Shared
from holdfast.agents.openai_agents._run import AgentRun
from holdfast.errors import FinalError

ANSWER = "the answer"
"""Stands for the agent's answer among the ids of tool calls."""


def needing_steps(request: dict[str, Any], output: list[Any]) -> list[str]:
    """Return the ids of the calls in a model's response whose validation runs code, or `ANSWER`."""
    if calls := [item for item in output if item["type"] in ("function_call", "custom_tool_call")]:
        called = {call["name"] for call in calls}
        tools = [tool for tool in request["tools"] if isinstance(tool, FunctionTool) and tool.name in called]
        names = {t.name for t in tools if (parser := private.parser_of(t)) and schema_of(parser.validator).runs_code}
        return [call["call_id"] for call in calls if call["name"] in names]
    schema = request["output_schema"]
    is_structured = schema is not None and not schema.is_plain_text()
    return [ANSWER] if is_structured and schema_of(private.output_validator(schema)).runs_code else []


async def validate_answer(run: AgentRun, schema: Any, output: list[Any]) -> None:
    """Validate an answer now, and keep the outcome for the runner's call of ``validate_json``, which can't wait."""
    messages = [item for item in output if item.type == "message"]
    if schema is None or not messages or not (text := ItemHelpers.extract_text(messages[-1])):
        return

    def validate(_context: None) -> Outcome:
        try:
            return {"result": schema.__class__.validate_json(schema, text)}
        except ModelBehaviorError as error:
            return {"invalid": error.message}

    def recorded(given: str) -> Any:
        outcome = outcomes[given].pop(0) if outcomes.get(given) else {}
        if "invalid" in outcome:
            raise ModelBehaviorError(outcome["invalid"])
        return outcome["result"] if outcome else schema.__class__.validate_json(schema, given)

    classes = schema_of(private.output_validator(schema)).classes
    read = await validate_once(run.steps, "", validate, classes, Shared.of(None, ()))
    outcomes: dict[str, list[Outcome]] = schema.__dict__.setdefault(
        "holdfast_outcomes", {}
    )  # Parallel runs may share it.
    outcomes.setdefault(text, []).append(read())
    schema.__dict__["validate_json"] = recorded


async def validate_arguments(
    run: AgentRun, tool: FunctionTool, call_id: str, text: str
) -> Callable[[ToolContext[Any]], None]:
    """Return a function that gives the validated arguments of a call to one execution of the tool, or rejects them."""
    if call_id not in run.validated_calls or (parser := private.parser_of(tool)) is None:
        return lambda _: None

    def validate(_context: None) -> Outcome:
        try:
            return {"result": parser.parse(tool.name, text)}
        except ModelBehaviorError as error:
            return {"invalid": error.message}
        except Exception:  # noqa: BLE001 - the tool's step raises it again, and gives it to failure_error_function
            return {}

    def supply(context: ToolContext[Any]) -> None:
        if "invalid" in (outcome := read()):
            raise ModelBehaviorError(outcome["invalid"])
        if outcome:
            parser.supply(context, text, outcome["result"])

    with run.failures.watching(FinalError):
        read = await validate_once(
            run.steps, call_id, validate, schema_of(parser.validator).classes, Shared.of(None, ())
        )
    return supply
