"""The state of one durable run in a handler, and the steps that run the user's functions with its context."""

from __future__ import annotations

import asyncio
import copy
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from inspect import isawaitable, iscoroutinefunction
from typing import Any, TypeVar

from agents import AgentBase, AgentsException, ModelProvider, RunContextWrapper

from holdfast.agents._errors import as_terminal
from holdfast.agents._failures import FailureLatch
from holdfast.agents._mcp.scopes import Scope
from holdfast.agents._shared import Shared
from holdfast.agents._steps import AgentSteps, Call, record
from holdfast.agents._values import decode, encode

Wrapper = TypeVar("Wrapper", bound=RunContextWrapper[Any])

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
    ) -> Any:
        """Call a function in the step that ``start_step`` starts, and preserve what it changes in the run context.

        If ``start_step`` returns None, the function is called as handler code."""
        shared = self._contexts[id(wrapper.context)] = Shared.of(wrapper.context, (AgentBase,))

        async def execute() -> bytes | Exception:
            async with loan.draft() as draft:
                own = copy.copy(wrapper)
                own.context = draft.value
                try:
                    result = await draft.watch(function(own))
                except AgentsException as error:
                    raise as_terminal(error) from error
                return record(lambda: encode([result, draft.commit()], masks_secrets=masks_secrets))

        with shared.lend("context", name) as loan, self.failures.watching():
            if (content := await start_step(execute)) is None:
                return await function(wrapper)
            result, changes = decode(content)
            loan.apply(changes)
        return result


async def call_function(function: Callable[..., Any], *arguments: Any) -> Any:
    """In a step: call a user's function. A plain one runs in a thread, because it may block."""
    is_async = iscoroutinefunction(function)
    result = function(*arguments) if is_async else await asyncio.to_thread(function, *arguments)
    return await result if isawaitable(result) else result
