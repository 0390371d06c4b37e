"""Gives each call of a ``ToolNode`` a step, also if the node is a subclass or is wrapped.

| the wrapper | becomes |
|---|---|
| ``with_config``, ``with_types`` | handler code |
| ``with_retry`` | retries inside each step, so that they repeat only what has failed |
| ``with_fallbacks`` | handler code, which gets the recorded exception of a tool |
| a pipe | a step for the runnables between its tool nodes |

Anything else could hide effects around the calls, which handler code would repeat. It stays one step, and
`InnerToolCalls` keeps its finished calls from running again.
"""

# LangGraph's annotations leave out many type arguments, and some of its packages are not marked as typed.
# pyright: reportMissingTypeStubs=false, reportUnknownArgumentType=false, reportUnknownLambdaType=false
# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false

from __future__ import annotations

import asyncio
import copy
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from itertools import groupby
from typing import Any

from langchain_core.language_models import BaseLanguageModel
from langchain_core.messages import ToolMessage
from langchain_core.runnables import (
    Runnable,
    RunnableBinding,
    RunnableConfig,
    RunnableLambda,
    RunnableSequence,
    RunnableWithFallbacks,
)
from langchain_core.runnables.retry import RunnableRetry
from langchain_core.tools import BaseTool
from langgraph.errors import GraphBubbleUp
from langgraph.prebuilt import ToolNode

import holdfast.agents.langgraph._internals as private
from holdfast import Cancelled, UsageError
from holdfast.adapters import is_in_step
from holdfast.agents._shared_data.own_code import watch_code
from holdfast.agents._turns.unanswered import lacks_results, note_result
from holdfast.agents.langgraph._arguments import Arguments
from holdfast.agents.langgraph._caught import Catches
from holdfast.agents.langgraph._execution import Function, guard_tool
from holdfast.agents.langgraph._messages import messages_in
from holdfast.agents.langgraph._options import NodePolicy
from holdfast.agents.langgraph._run import InHandler, run_of
from holdfast.errors import FinalError

AnyRunnable = Runnable[Any, Any]


def tool_nodes_in(runnable: Any) -> list[ToolNode]:
    """Return the tool nodes whose calls can be steps."""
    if private.is_plain_tool_node(runnable):
        return [runnable]
    inner: list[Any] = []
    if type(runnable) is RunnableSequence:
        inner = runnable.steps
    elif type(runnable) is RunnableWithFallbacks:
        inner = list(runnable.runnables)
    elif type(runnable) in (RunnableBinding, RunnableRetry) and not (runnable.kwargs or runnable.config_factories):
        inner = [runnable.bound]
    return [node for each in inner for node in tool_nodes_in(each)]


@dataclass(frozen=True)
class ToolSteps:
    """Rebuilds the runnable of one node for the handler."""

    name: str
    policy: NodePolicy
    notes_results: bool
    as_step: Callable[[AnyRunnable, Catches], Function]
    """Makes a runnable without tool nodes a step."""
    retries: tuple[RunnableRetry[Any, Any], ...] = ()
    """The wrappers around the current runnable, innermost first."""
    catches: Catches = ()

    def build(self, runnable: Any) -> AnyRunnable:
        if not tool_nodes_in(runnable):
            return InHandler(self.name, self.as_step(self._retried(runnable), self.catches))
        if isinstance(runnable, ToolNode):
            return InHandler(self.name, self._calls(runnable))
        if isinstance(runnable, RunnableSequence):
            parts: list[AnyRunnable] = []
            for has_tools, group in groupby(runnable.steps, lambda each: bool(tool_nodes_in(each))):
                steps = list(group)
                parts += map(self.build, steps if has_tools or len(steps) == 1 else [RunnableSequence(*steps)])
            return RunnableSequence(*parts, name=runnable.name)
        if isinstance(runnable, RunnableWithFallbacks):
            *tried, last = runnable.runnables
            caught = replace(self, retries=(), catches=(*runnable.exceptions_to_handle, *self.catches))
            first, *fallbacks = [*map(caught.build, tried), self.build(last)]
            return runnable.model_copy(update={"runnable": first, "fallbacks": fallbacks})
        inner = replace(self, retries=(runnable, *self.retries)) if isinstance(runnable, RunnableRetry) else self
        return RunnableBinding(bound=inner.build(runnable.bound), config=runnable.config)

    def _retried(self, runnable: AnyRunnable) -> AnyRunnable:
        for retry in self.retries:
            runnable = retry.model_copy(update={"bound": runnable, "config": {}})
        return runnable

    def _calls(self, node: ToolNode) -> Function:
        guarded = private.with_tool_guard(node, guard_tool)

        async def run(value: Any, config: RunnableConfig) -> Any:
            tasks: list[Any] = []

            async def run_call(runner: private.ToolCallRunner, call: Any, runtime: Any) -> Any:
                tasks.append(asyncio.current_task())
                return await self.call(node, call, runtime, runner)

            try:
                return await private.with_tool_calls(guarded, run_call).ainvoke(value, config)
            except FinalError as error:
                if self.catches and not isinstance(error, Cancelled):  # The run goes on, so no call may be abandoned.
                    await asyncio.gather(*tasks, return_exceptions=True)
                raise

        return run

    async def call(self, node: ToolNode, call: Any, runtime: Any, runner: private.ToolCallRunner) -> Any:
        """Run one call as a step."""

        def runtime_with(state: Any, config: RunnableConfig) -> Any:
            own = config.get("configurable", {})[private.RUNTIME]
            shared = {"context": own.context, "stream_writer": own.stream_writer, "execution_info": own.execution_info}
            return replace(runtime, state=state, config=config, **shared)

        def arguments(state: Any, config: RunnableConfig) -> Arguments:
            return Arguments(node, node.tools_by_name.get(call["name"]), call, runtime_with(state, config))

        async def attempt(state: Any, config: RunnableConfig) -> Any:
            try:
                return await runner(copy.deepcopy(call), runtime_with(state, config))
            except GraphBubbleUp as bubble:  # An interrupt is no failure, so it must pass the retries.
                return bubble

        async def execute(state: Any, config: RunnableConfig) -> Any:
            watch_code(node, node.tools_by_name.get(call["name"]), skip=(BaseLanguageModel, BaseTool))
            function = self._retried(RunnableLambda(attempt, name=self.name)).ainvoke if self.retries else attempt
            if isinstance(result := await function(state, config), GraphBubbleUp):
                raise result
            return result

        # The model chooses the name, and an invented one may not be valid for a step.
        step = call["name"] if call["name"] in node.tools_by_name or str(call["name"]).isidentifier() else self.name
        result = await run_of(runtime.config).tool(
            step,
            call,
            arguments=arguments,
            function=execute,
            state=runtime.state,
            config=runtime.config,
            policy=self.policy,
            node=self.name,
            catches=self.catches,
        )
        if self.notes_results:
            note_results(result)
        return result


@dataclass(frozen=True)
class HandlerToolCalls:
    """The `ToolCallHook` of a node that is handler code, where each call can be a step."""

    steps: ToolSteps
    namespace: str
    """That of the node. A graph that it calls is not durable, so the ids of its calls differ on replay."""

    def run(self, node: Any, call: Any, runtime: Any, execute: Callable[[Any], Any]) -> Any:
        if self._applies(runtime):
            raise UsageError(f"{self.steps.name} is handler code, so it must await the ainvoke of its ToolNode")
        return execute(runtime)

    async def arun(self, node: Any, call: Any, runtime: Any, execute: Callable[[Any], Awaitable[Any]]) -> Any:
        if self._applies(runtime):
            return await self.steps.call(node, call, runtime, lambda _, own: execute(own))
        return await execute(runtime)

    def _applies(self, runtime: Any) -> bool:
        return runtime.config["configurable"]["checkpoint_ns"] == self.namespace and not is_in_step()


def note_results(value: Any) -> None:
    if lacks_results():
        for message in reversed(messages_in(value)):
            if isinstance(message, ToolMessage):
                note_result(message.tool_call_id, message.content)
