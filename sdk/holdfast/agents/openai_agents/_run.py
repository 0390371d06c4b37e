"""The state of one durable run in a handler, and the steps that run the user's functions with its context."""

from __future__ import annotations

import asyncio
import copy
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from inspect import isawaitable, iscoroutinefunction
from typing import Any, TypeVar

from agents import AgentBase, AgentsException, ModelProvider, RunContextWrapper
from agents.usage import deserialize_usage

import holdfast.agents.openai_agents._internals as private
from holdfast.adapters import began_on_earlier_sdk
from holdfast.agents._calls.failures import FailureLatch
from holdfast.agents._mcp.scopes import Scope
from holdfast.agents._recording.errors import as_terminal
from holdfast.agents._recording.values import decode, encode
from holdfast.agents._shared_data.shared import Shared
from holdfast.agents._steps import AgentSteps, Call, record

Wrapper = TypeVar("Wrapper", bound=RunContextWrapper[Any])

DETAIL_RULES = 5
"""The SDK's rules from which steps record usage and a session's window, and a streamed run yields more events."""

IS_IN_TOOL: ContextVar[bool] = ContextVar("holdfast_is_in_agent_tool", default=False)
"""Whether the running agent is another agent's tool. Its text is then a tool's result, and is not emitted."""
INPUT_CHECKS: ContextVar[list[asyncio.Future[Exception | None]]] = ContextVar("holdfast_input_checks")
"""For each input guardrail of the running agent, the error with which it ends the run, or None if it has passed."""


class AgentRun:
    """What all agents of one run share."""

    def __init__(self, steps: AgentSteps, default_provider: ModelProvider) -> None:
        self.steps = steps
        self.scope = Scope(steps.ctx)
        self.default_provider = default_provider
        """The provider of models that are given by name, if there is no ``run_config``."""
        self.failures = FailureLatch()
        self.validated_calls: set[str] = set()
        """The ids of the tool calls whose arguments are validated in a step of their own."""
        self._contexts: dict[int, Shared] = {}

    async def call(
        self,
        name: str,
        wrapper: Wrapper,
        function: Callable[[Wrapper], Awaitable[Any]],
        start_step: Callable[[Call], Awaitable[bytes | None]],
        *,
        masks_secrets: bool = False,
        is_cleanup: bool = False,
    ) -> Any:
        """Call a function in the step that ``start_step`` starts, and preserve what it changes in the run context.

        If ``start_step`` returns None, the function is called as handler code."""
        shared = self._contexts[id(wrapper.context)] = Shared.of(wrapper.context, (AgentBase,))
        records_usage = not began_on_earlier_sdk(DETAIL_RULES)

        async def execute() -> bytes | Exception:
            async with loan.draft() as draft:
                own = copy.copy(wrapper)
                own.context = draft.value
                used = private.lend_usage(own) if records_usage else list[Any]
                try:
                    result = await draft.watch(function(own))
                except AgentsException as error:
                    raise as_terminal(error) from error
                return record(lambda: encode([result, draft.commit(), *used()], masks_secrets=masks_secrets))

        with shared.lend("context", name) as loan, self.failures.watching(is_cleanup=is_cleanup):
            if (content := await start_step(execute)) is None:
                return await function(wrapper)
            result, changes, *usages = decode(content)
            loan.apply(changes)
        for usage in usages:
            wrapper.usage.add(deserialize_usage(usage))
        return result


async def call_function(function: Callable[..., Any], *arguments: Any) -> Any:
    """In a step: call a user's function. A plain one runs in a thread, because it may block."""
    is_async = iscoroutinefunction(function)
    result = function(*arguments) if is_async else await asyncio.to_thread(function, *arguments)
    return await result if isawaitable(result) else result
