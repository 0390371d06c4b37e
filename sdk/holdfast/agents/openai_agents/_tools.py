"""Copies of an agent's tools and guardrails whose functions run as steps."""

from __future__ import annotations

import asyncio
import copy
import json
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from typing import Any, TypeVar, cast

import agents
from agents import FunctionTool, Tool
from agents.tool_context import ToolContext

import holdfast.agents.openai_agents._internals as private
from holdfast import NotDurable, RetryableError, UsageError
from holdfast.adapters import began_on_earlier_sdk, ignore_shield, watch_data
from holdfast.agents._options import is_handler_code, tool_options
from holdfast.agents._shared_data.own_code import watch_code
from holdfast.agents._steps import call_identity
from holdfast.agents._turns.unanswered import NO_RESULT, note_call
from holdfast.agents.openai_agents._run import INPUT_CHECKS, IS_IN_TOOL, AgentRun, call_function
from holdfast.agents.openai_agents._validation import validate_arguments
from holdfast.errors import FinalError

Guardrail = TypeVar("Guardrail")
Invoker = Callable[[ToolContext[Any], str], Awaitable[Any]]

HOSTED_TOOLS = (
    agents.WebSearchTool,
    agents.FileSearchTool,
    agents.CodeInterpreterTool,
    agents.ImageGenerationTool,
    agents.HostedMCPTool,
    agents.ToolSearchTool,
    agents.ProgrammaticToolCallingTool,
)
"""The tools that the provider runs, as part of a model call."""


def is_hosted(tool: Tool) -> bool:
    return isinstance(tool, HOSTED_TOOLS) or (isinstance(tool, agents.ShellTool) and tool.executor is None)


def is_supported(tool: Tool) -> bool:
    """Return whether a tool can be made durable. The others act on a local machine, whose state a replay would lack."""
    return isinstance(tool, FunctionTool | agents.CustomTool) or is_hosted(tool)


def step_tool(tool: Tool, run: AgentRun) -> Tool:
    """Return a copy of a supported tool whose calls are steps."""
    if isinstance(tool, agents.CustomTool):
        return _custom_tool(tool, run)
    if not isinstance(tool, FunctionTool):
        return tool
    if private.agent_of_tool(tool) is not None or is_handler_code(run.steps.options, tool.name):
        twin = private.with_invoker(tool, _noted(tool, partial(_invoke_agent, tool, run)))
    else:
        twin = private.with_invoker(tool, _noted(tool, partial(_invoke_function, tool, run)))
        twin.timeout_seconds = None  # It applies to each execution in the step, not to the wait for its retries.
    twin.tool_input_guardrails = [_tool_guardrail(each, run) for each in tool.tool_input_guardrails or ()]
    twin.tool_output_guardrails = [_tool_guardrail(each, run) for each in tool.tool_output_guardrails or ()]
    return twin


def step_guardrail(guardrail: Guardrail, run: AgentRun) -> Guardrail:
    """Return a copy of an input or output guardrail that is a step. It has a model's options, as most call one."""
    original = cast("agents.InputGuardrail[Any]", guardrail)
    name = original.get_name()

    async def check(wrapper: Any, agent: Any, value: Any) -> Any:
        async def execute(own: Any) -> Any:
            watch_data("input" if isinstance(guardrail, agents.InputGuardrail) else "output", value)
            return await call_function(original.guardrail_function, own, original_of(agent), value)

        return await run.call(name, wrapper, execute, partial(run.steps.model, name))

    async def check_input(wrapper: Any, agent: Any, value: Any) -> Any:
        INPUT_CHECKS.get().append(verdict := asyncio.get_running_loop().create_future())
        try:
            output = await check(wrapper, agent, value)
        except Exception as error:
            verdict.set_result(error)
            raise
        tripped = agents.InputGuardrailTripwireTriggered(agents.InputGuardrailResult(original, output))
        verdict.set_result(tripped if output.tripwire_triggered else None)
        return output

    is_awaited = isinstance(guardrail, agents.InputGuardrail) and not began_on_earlier_sdk()
    return cast("Guardrail", replace(original, guardrail_function=check_input if is_awaited else check, name=name))


async def _await_input_checks() -> None:
    """Hold a tool back until the input guardrails have passed. The model may answer while one of them is retried."""
    for verdict in INPUT_CHECKS.get():
        if (error := verdict.result() if verdict.done() else await asyncio.shield(verdict)) is not None:
            raise error


def step_behavior(decide: Any, run: AgentRun) -> Any:
    """Return an agent's ``tool_use_behavior``. A function, which produces the final output, becomes a step."""
    if not callable(decide):
        return decide
    name = function_name(decide)

    async def call(wrapper: Any, results: Any) -> Any:
        start = partial(run.steps.callback, name, "", option=name)
        return await run.call(name, wrapper, lambda own: call_function(decide, own, results), start)

    return call


def function_name(function: object) -> str:
    return getattr(function, "__name__", type(function).__name__)


def original_of(twin: Any) -> Any:
    """Return the user's agent or configuration for the adapter's copy. A step can't run with the copy."""
    return getattr(twin, "holdfast_original", twin)


def json_arguments(arguments: str | None) -> Any:
    """Return the arguments of a tool call as a JSON value, or as they are if the model has sent invalid JSON."""
    try:
        return json.loads(arguments or "{}", parse_constant=str)
    except (ValueError, RecursionError):
        return arguments


def _noted(tool: FunctionTool | agents.CustomTool, invoke: Invoker) -> Invoker:
    """Return an invoker that waits for the input guardrails, and notes the call for a conversation."""
    is_guarded = isinstance(tool, FunctionTool) and bool(tool.tool_output_guardrails)

    async def call(context: ToolContext[Any], arguments: str) -> Any:
        ignore_shield()  # The runner shields the task of each call, and passes a cancellation on to it.
        await _await_input_checks()
        noted = note_call(tool.name, context.tool_call_id, json_arguments(arguments))
        result = await invoke(context, arguments)
        noted.finish(NO_RESULT if is_guarded else result)
        return result

    return call


async def _invoke_function(tool: FunctionTool, run: AgentRun, context: ToolContext[Any], arguments: str) -> Any:
    is_raised = partial(_is_raised, tool.name, run)
    supply_arguments = await validate_arguments(run, tool, context.tool_call_id, arguments)

    async def execute(own: ToolContext[Any]) -> Any:
        watch_code(tool, skip=(agents.AgentBase,))
        own.agent, own.run_config = original_of(own.agent), original_of(own.run_config)
        return [await private.invoke_tool(tool, own, arguments, supply_arguments, is_raised), private.tool_notes(own)]

    start = partial(run.steps.tool, tool.name, context.tool_call_id, json_arguments(arguments))
    with run.failures.watching(FinalError):  # The runner would replace it with an error of its own.
        result, notes = await run.call(tool.name, context, execute, start, masks_secrets=True)
    vars(context).update(notes)
    return result


async def _invoke_agent(tool: FunctionTool, run: AgentRun, context: ToolContext[Any], arguments: str) -> Any:
    """Invoke an agent that is used as a tool, or a tool that runs agents. Those have steps of their own."""
    token, shown = IS_IN_TOOL.set(True), json_arguments(arguments)
    try:
        async with run.steps.tool_items(tool.name, context.tool_call_id, shown):
            with run.steps.delegating(call_identity(context.tool_call_id, tool.name, shown)):
                if private.agent_of_tool(tool) is None:
                    supply = await validate_arguments(run, tool, context.tool_call_id, arguments)
                    with run.failures.watching(FinalError):
                        result = await private.invoke_tool(tool, context, arguments, supply, _ends_run)
                else:
                    result = await tool.on_invoke_tool(context, arguments)
            run.failures.check()
            return result
    finally:
        IS_IN_TOOL.reset(token)


def _is_raised(tool: str, run: AgentRun, error: Exception) -> bool:
    """The SDK passes a tool's errors to the model. Holdfast's own errors and retry policies take precedence."""
    has_policy = tool_options(run.steps.options, tool).get("retry") is not None
    return (has_policy and not isinstance(error, agents.ModelBehaviorError)) or _ends_run(error)


def _ends_run(error: Exception) -> bool:
    return isinstance(error, FinalError | RetryableError | UsageError | NotDurable | agents.ToolTimeoutError)


def _custom_tool(tool: agents.CustomTool, run: AgentRun) -> agents.CustomTool:
    async def invoke(context: ToolContext[Any], text: str) -> Any:
        if is_handler_code(run.steps.options, tool.name):
            with run.steps.delegating(call_identity(context.tool_call_id, tool.name, text)):
                return await call_function(tool.on_invoke_tool, context, text)
        start = partial(run.steps.tool, tool.name, context.tool_call_id, text)
        with run.failures.watching(FinalError):
            return await run.call(tool.name, context, lambda own: call_function(tool.on_invoke_tool, own, text), start)

    twin = copy.copy(tool)
    twin.on_invoke_tool = _noted(tool, invoke)
    return twin


def _tool_guardrail(guardrail: Any, run: AgentRun) -> Any:
    name = guardrail.get_name()

    async def check(data: Any) -> Any:
        async def execute(own: Any) -> Any:
            given = replace(data, context=own, agent=original_of(data.agent))
            return await call_function(guardrail.guardrail_function, given)

        with run.failures.watching(FinalError):
            start = partial(run.steps.other, name, identity=data.context.tool_call_id)
            return await run.call(name, data.context, execute, start)

    return replace(guardrail, guardrail_function=check, name=name)
