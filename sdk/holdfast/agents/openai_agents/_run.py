"""Holds what the agents of one run share, and calls the user's tools, guardrails and callbacks as steps.

A *run* is one call of the framework's runner in a handler. The framework passes each function a *wrapper*, with the
user's own object as ``context`` and the tokens used so far as ``usage``. A function may change both, but a replay does
not call it. So a step works on a copy, and records its changes with its result. The handler then applies that record to
the real wrapper, in the first attempt as in a replay.

`Shared` tracks the user's object. A `Loan` is the handler's side of one step's use of it, and a `Draft` the step's.
"""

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
from holdfast.agents._shared_data.late_changes import with_late_changes
from holdfast.agents._shared_data.own_code import watch_code
from holdfast.agents._shared_data.shared import Shared
from holdfast.agents._steps import AgentSteps, Call, record

Wrapper = TypeVar("Wrapper", bound=RunContextWrapper[Any])

DETAIL_RULES = 5
"""Since this version of the SDK's rules (`journal.rules`), steps record their usage and a session's limit on its
history, and a streamed run yields more events. An invocation that began under earlier rules keeps them."""

IS_IN_TOOL: ContextVar[bool] = ContextVar("holdfast_is_in_agent_tool", default=False)
"""Whether the running agent is another agent's tool. Its text is then a tool's result, and is not emitted."""
INPUT_CHECKS: ContextVar[list[asyncio.Future[Exception | None]]] = ContextVar("holdfast_input_checks")
"""For each input guardrail of the running agent, the error with which it ends the run, or None if it has passed."""


class AgentRun:
    """What all agents of one run share."""

    def __init__(self, steps: AgentSteps, default_provider: ModelProvider) -> None:
        self.steps = steps
        self.scope = Scope(steps.ctx)
        """Decides which MCP sessions the run's steps use, and when they end."""
        self.default_provider = default_provider
        """The provider of models that are given by name, if there is no ``run_config``."""
        self.failures = FailureLatch()
        self.validated_calls: set[str] = set()
        """The ids of the tool calls whose arguments are validated in a step of their own."""
        self._contexts: dict[int, Shared] = {}  # Never read: it keeps alive what `Shared.of` refers to only weakly.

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
        """Call ``function`` in a step, apply its changes to ``wrapper``, and return its result.

        ``start_step`` runs its argument as a step and returns the record. If it returns None instead, the function is
        called as handler code. ``is_cleanup`` allows the step after the run has failed; see `FailureLatch.watching`."""
        shared = self._contexts[id(wrapper.context)] = Shared.of(wrapper.context, opaque=(AgentBase,))
        records_usage = not began_on_earlier_sdk(DETAIL_RULES)
        loan = shared.lend("context", step=name)

        async def execute() -> bytes | Exception:
            """In the step: return the record, which lists the result, the context's changes, and any added usage."""
            async with loan.draft() as draft:
                own = copy.copy(wrapper)
                own.context = draft.value
                added_usage: Callable[[], list[Any]] = private.lend_usage(own) if records_usage else list
                try:
                    result = await draft.watch(function(own))
                except AgentsException as error:
                    raise as_terminal(error) from error
                return record(lambda: encode([result, draft.commit(), *added_usage()], masks_secrets=masks_secrets))

        with loan, self.failures.watching(is_cleanup=is_cleanup):
            if (recorded := await with_late_changes(loan, _changes_in, start_step(execute))) is None:
                return await function(wrapper)
            result, changes, *usages = decode(recorded)
            loan.apply(changes)
        for usage in usages:
            wrapper.usage.add(deserialize_usage(usage))
        return result


def _changes_in(recorded: bytes) -> Any:
    """A function that has to run as handler code has an empty record."""
    return decode(recorded)[1] if recorded else []


async def call_function(function: Callable[..., Any], *arguments: Any) -> Any:
    """In a step: call a user's function. A plain one runs in a thread, because it may block."""
    watch_code(function)
    is_async = iscoroutinefunction(function)
    result = function(*arguments) if is_async else await asyncio.to_thread(function, *arguments)
    return await result if isawaitable(result) else result
