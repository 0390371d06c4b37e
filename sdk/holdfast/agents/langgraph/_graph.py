"""Builds the copy of a compiled graph whose nodes, routers and tool calls are steps.

The copy runs in the handler. Its channels and reducers, and the choice of the next nodes, are computed again on replay.
"""

# LangGraph's annotations leave out many type arguments, and some of its packages are not marked as typed.
# pyright: reportMissingTypeStubs=false, reportUnknownArgumentType=false, reportUnknownLambdaType=false
# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false

from __future__ import annotations

import copy
from collections.abc import Awaitable
from functools import partial
from typing import Any, cast

from langchain_core.language_models import BaseLanguageModel
from langchain_core.runnables import Runnable, RunnableConfig
from langchain_core.tools import BaseTool
from langgraph.constants import START
from langgraph.prebuilt import ToolNode
from langgraph.pregel import Pregel

import holdfast.agents.langgraph._internals as private
from holdfast import Context, DefinitionError
from holdfast.adapters import began_on_earlier_sdk, current_context
from holdfast.agents._recording.values import AGENT_RULES
from holdfast.agents._shared_data.own_code import watch_code
from holdfast.agents.langgraph._caught import Catches
from holdfast.agents.langgraph._checkpoints import MAY_BLOCK
from holdfast.agents.langgraph._entrypoint import Entrypoint
from holdfast.agents.langgraph._execution import Function, breakpoints_refused, guard_runnable
from holdfast.agents.langgraph._messages import name_input, name_updates
from holdfast.agents.langgraph._middleware import call_plain_hook
from holdfast.agents.langgraph._options import NodePolicy
from holdfast.agents.langgraph._run import InHandler, node_tasks, run_of
from holdfast.agents.langgraph._states import deferred, validated
from holdfast.agents.langgraph._tool_nodes import HandlerToolCalls, ToolSteps, note_results, tool_nodes_in

Graph = Pregel[Any, Any, Any, Any]


class GraphBuilder:
    """Copies a graph with its subgraphs, and collects the names that options may refer to."""

    def __init__(self) -> None:
        self.nodes: set[str] | None = set()
        """The names of the nodes and routers that are steps; None if tasks add names at run time."""
        self.tools: set[str] | None = set()
        """The names of the tools; None if middleware can add tools at run time."""
        self.has_stateful_subgraph = False

    def build(self, graph: Graph) -> Graph:
        """Raises DefinitionError if the graph has a feature that can't be made durable."""
        if graph.interrupt_before_nodes or graph.interrupt_after_nodes:
            raise breakpoints_refused(f"the graph {graph.name}", DefinitionError)
        if graph.cache is not None:
            raise DefinitionError(
                f"the graph {graph.name} has a cache, whose content could differ on replay: compile it without one, "
                "and use the cache inside the nodes"
            )
        twin = copy.copy(graph)
        twin.retry_policy = ()
        twin.nodes = {name: self._node(graph, name, node) for name, node in graph.nodes.items()}
        return twin

    def _node(self, graph: Graph, name: str, node: Any) -> Any:
        def name_messages(writes: list[tuple[str, Any]]) -> None:
            name_updates(cast("Context", current_context()), graph.channels, writes)

        writers = [private.with_router(writer, self._router, deferred) for writer in node.writers]
        writers[:1] = [private.with_updates(writer, name_messages) for writer in writers[:1]]
        if name == START:
            return node.copy({"writers": writers})
        policy = NodePolicy(node.retry_policy or graph.retry_policy, node.timeout, node.error_handler_node is not None)
        if problem := policy.problem():
            raise DefinitionError(f"the node {name} {problem}")
        # A step retries and times its executions itself. For a group of steps, LangGraph does so with durable timers.
        kept: dict[str, Any] = {"retry_policy": None, "timeout": None}
        if isinstance(node.bound, Pregel):
            self.has_stateful_subgraph |= node.bound.checkpointer is True
            function = _subgraph(self.build(node.bound))
            kept = {"retry_policy": [each._replace(jitter=False) for each in policy.retries]}
        elif private.PREVIOUS_CHANNEL in graph.channels:
            self.nodes = None
            function = _entrypoint(name, node.bound, policy)
            del kept["timeout"]
        else:
            runnable = private.with_plain_hooks(node.bound, call_plain_hook)
            function = self._function(name, runnable, policy, notes_results=not _filters_results(graph))
            if name == "model" and _filters_results(graph):
                function = _noting_input(function)
        if (schema := private.schema_of(node.mapper)) is not None:
            kept["mapper"] = deferred(schema)
        return node.copy({"writers": writers, "bound": _in_handler(name, _noting_start(function)), **kept})

    def _function(self, name: str, runnable: Runnable[Any, Any], policy: NodePolicy, notes_results: bool) -> Function:
        """Return the function of a node that is one step, or a step for each call of its tool nodes."""
        steps = ToolSteps(name, policy, notes_results, as_step=partial(_step, name, policy))
        tool_nodes = tool_nodes_in(runnable)
        for each in tool_nodes:
            is_known = self.tools is not None and not private.has_tool_middleware(each)
            self.tools = {*(self.tools or ()), *each.tools_by_name} if is_known else None
        if type(runnable) is ToolNode:
            return steps.build(runnable).ainvoke
        if self.nodes is not None:
            self.nodes.add(name)
        whole = _step(name, policy, runnable)
        split = steps.build(runnable).ainvoke if tool_nodes else whole

        def run(value: Any, config: RunnableConfig) -> Awaitable[Any]:
            if began_on_earlier_sdk(AGENT_RULES):
                return whole(value, config)
            if not run_of(config).is_handler_code(name):
                return split(value, config)
            outer = config.get("configurable", {})
            hook = HandlerToolCalls(steps, outer["checkpoint_ns"])
            return whole(value, {**config, "configurable": outer | {private.TOOL_CALL_HOOK: hook}})

        return run

    def _router(self, router: Runnable[Any, Any], schema: Any) -> Runnable[Any, Any]:
        """Make a router a step, because it may call a model. LangGraph's own routers only read the state."""
        name = router.name or "condition"
        if private.is_prebuilt(router):
            return router if schema is None else _in_handler(name, router.ainvoke)
        if self.nodes is not None:
            self.nodes.add(name)
        return _in_handler(name, _step(name, NodePolicy(), router, is_router=True))


def _in_handler(name: str, function: Function) -> InHandler:
    async def run(value: Any, config: RunnableConfig) -> Any:
        return await function(await validated(run_of(config), name, value), config)

    return InHandler(name, run)


def _step(
    name: str, policy: NodePolicy, runnable: Runnable[Any, Any], catches: Catches = (), *, is_router: bool = False
) -> Function:
    async def execute(value: Any, config: RunnableConfig) -> Any:
        MAY_BLOCK.set(private.runs_in_thread(runnable))
        # The node that asks an agent's model knows the tools, but does not call them.
        unused = (BaseTool, ToolNode) if private.is_function(runnable) else ()
        watch_code(runnable, skip=(BaseLanguageModel, *unused))
        return await guard_runnable(runnable).ainvoke(value, config)

    return lambda value, config: run_of(config).node(
        name, execute, value, config, policy=policy, is_router=is_router, catches=catches
    )


def _subgraph(graph: Graph) -> Function:
    async def run(value: Any, config: RunnableConfig) -> Any:
        with node_tasks(graph, config) as inner:
            return await graph.ainvoke(name_input(run_of(config).steps.ctx, graph.channels, value), inner)

    return run


def _entrypoint(name: str, body: Runnable[Any, Any], policy: NodePolicy) -> Function:
    return lambda value, config: Entrypoint(name, body, policy, config).run(value)


def _filters_results(graph: Graph) -> bool:
    """Return whether middleware of ``create_agent`` may redact or block a tool's result before the model reads it."""
    return any(name.endswith(".before_model") for name in graph.nodes)


def _noting_start(function: Function) -> Function:
    def run(state: Any, config: RunnableConfig) -> Awaitable[Any]:
        if (waiting := run_of(config).waiting) is not None:
            waiting.note_node(config)
        return function(state, config)

    return run


def _noting_input(function: Function) -> Function:
    def run(state: Any, config: RunnableConfig) -> Awaitable[Any]:
        note_results(state)
        return function(state, config)

    return run
