"""Offers a tool's exception to the hooks ``on_tool_execute_error`` before the tool's step is retried.

The hooks run in the step, where the exception still has its class and its attributes, and their answer is recorded as
the tool's. A failure that ends the step reaches them in the handler instead.
"""

from __future__ import annotations

from collections.abc import Awaitable
from dataclasses import dataclass
from functools import partial
from typing import Any

from pydantic_ai import RunContext
from pydantic_ai.agent import AbstractAgent
from pydantic_ai.capabilities import AbstractCapability
from pydantic_ai.messages import ToolCallPart
from pydantic_ai.models import Model
from pydantic_ai.tools import Tool, ToolDefinition
from pydantic_ai.toolsets import AbstractToolset

from holdfast import NotDurable, RetryableError, UsageError
from holdfast.agents._options import AgentOptions, tool_options
from holdfast.agents._shared_data.own_code import watch_code
from holdfast.agents.pydantic_ai._failures import prepared_failure
from holdfast.agents.pydantic_ai._internals import as_tool_result
from holdfast.errors import FinalError


@dataclass(frozen=True, slots=True)
class ToolCall:
    """A call as the hooks see it. A toolset only knows the tool's name without its prefix."""

    part: ToolCallPart
    definition: ToolDefinition
    arguments: dict[str, Any]


async def with_error_hooks(work: Awaitable[Any], call: ToolCall, ctx: RunContext[Any], options: AgentOptions) -> Any:
    """Return the result of a tool's operation, or the answer of a hook to its exception."""
    try:
        return await work
    except Exception as error:
        if ctx.root_capability is None or not _is_offered(error, call, options):
            raise
        try:
            return await as_tool_result(partial(_ask_hooks, ctx.root_capability, call, error), ctx)
        except (NotDurable, UsageError) as misuse:  # A hook that uses the context must not prevent the retry.
            raise error from misuse


async def _ask_hooks(hooks: AbstractCapability[Any], call: ToolCall, error: Exception, ctx: RunContext[Any]) -> Any:
    watch_code(hooks, skip=(AbstractAgent, AbstractToolset, Model, Tool))
    answer = await hooks.on_tool_execute_error(
        ctx, call=call.part, tool_def=call.definition, args=call.arguments, error=error
    )
    ctx.usage.tool_calls -= 1  # The run counts only the successful calls, and will take this for one.
    return answer


def _is_offered(error: Exception, call: ToolCall, options: AgentOptions) -> bool:
    """Holdfast's own errors and a tool's retry policy take precedence over the hooks."""
    failure = prepared_failure(error, is_model=False)
    is_own = isinstance(failure, FinalError | UsageError | NotDurable) or isinstance(error, RetryableError)
    return not is_own and tool_options(options, call.part.tool_name).get("retry") is None
