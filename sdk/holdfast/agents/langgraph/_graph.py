"""Builds the copy of a compiled graph whose nodes, routers and tool calls are steps.

The copy runs in the handler. Its channels and reducers, and the choice of the next nodes, are computed again on replay.
"""

# LangGraph's annotations leave out many type arguments, and some of its packages are not marked as typed.
# pyright: reportMissingTypeStubs=false, reportUnknownArgumentType=false, reportUnknownLambdaType=false
# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false

from __future__ import annotations

import copy
from collections.abc import Awaitable
from dataclasses import replace
from typing import Any, cast

from langchain_core.messages import ToolMessage
from langchain_core.runnables import Runnable, RunnableConfig
from langgraph.constants import START
from langgraph.errors import ParentCommand
from langgraph.prebuilt import ToolNode
from langgraph.pregel import Pregel

import holdfast.agents.langgraph._internals as private
from holdfast import Context, DefinitionError, UsageError
from holdfast.adapters import current_context
from holdfast.agents._unanswered import lacks_results, note_result
from holdfast.agents.langgraph._entrypoint import Entrypoint
from holdfast.agents.langgraph._execution import Function, breakpoints_refused, guard_runnable, guard_tool
from holdfast.agents.langgraph._messages import messages_in, name_input, name_updates
from holdfast.agents.langgraph._options import NodePolicy
from holdfast.agents.langgraph._run import node_tasks, run_of

Graph = Pregel[Any, Any, Any, Any]


class _InHandler(Runnable[Any, Any]):
    """Takes the place of a node's or router's runnable."""

    def __init__(self, name: str, function: Function) -> None:
        self.name = name
        self._function = function

    def invoke(self, input: Any, config: RunnableConfig | None = None, **kwargs: Any) -> Any:
        raise UsageError(f"LangGraph called {self.name} synchronously, so it can't run as a step")

    async def ainvoke(self, input: Any, config: RunnableConfig | None = None, **kwargs: Any) -> Any:
        assert config is not None
        try:
            return await self._function(input, config)
        except ParentCommand as bubble:  # LangGraph would apply a command for this node by calling routers directly.
            namespace = config.get("configurable", {})["checkpoint_ns"]
            if bubble.args[0].graph not in (namespace, private.recast_checkpoint_ns(namespace), self.name):
                raise
            return replace(bubble.args[0], graph=None)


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

        writers = [private.with_router(writer, self._router) for writer in node.writers]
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
        elif type(node.bound) is ToolNode:
            is_known = self.tools is not None and not private.has_tool_middleware(node.bound)
            self.tools = {*(self.tools or ()), *node.bound.tools_by_name} if is_known else None
            function = _tool_calls(name, node.bound, policy, notes_results=not _filters_results(graph))
        else:
            function = self._step(name, node.bound, policy, is_router=False)
            if name == "model" and _filters_results(graph):
                function = _noting_input(function)
        return node.copy({"writers": writers, "bound": _InHandler(name, function), **kept})

    def _router(self, router: Runnable[Any, Any]) -> Runnable[Any, Any]:
        """Make a router a step, because it may call a model. LangGraph's own routers only read the state."""
        if private.is_prebuilt(router):
            return router
        name = router.name or "condition"
        return _InHandler(name, self._step(name, router, NodePolicy(), is_router=True))

    def _step(self, name: str, runnable: Runnable[Any, Any], policy: NodePolicy, is_router: bool) -> Function:
        if self.nodes is not None:
            self.nodes.add(name)

        def execute(value: Any, config: RunnableConfig) -> Awaitable[Any]:
            return guard_runnable(runnable).ainvoke(value, config)

        return lambda value, config: run_of(config).node(
            name, execute, value, config, policy=policy, is_router=is_router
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


def _noting_input(function: Function) -> Function:
    def run(state: Any, config: RunnableConfig) -> Awaitable[Any]:
        _note_results(state)
        return function(state, config)

    return run


def _note_results(value: Any) -> None:
    if lacks_results():
        for message in reversed(messages_in(value)):
            if isinstance(message, ToolMessage):
                note_result(message.tool_call_id, message.content)


def _tool_calls(name: str, node: ToolNode, policy: NodePolicy, notes_results: bool) -> Function:
    async def run_call(runner: private.ToolCallRunner, call: Any, runtime: Any) -> Any:
        def execute(state: Any, config: RunnableConfig) -> Awaitable[Any]:
            own = config.get("configurable", {})[private.RUNTIME]
            shared = {"context": own.context, "stream_writer": own.stream_writer, "execution_info": own.execution_info}
            return runner(copy.deepcopy(call), replace(runtime, state=state, config=config, **shared))

        # The model chooses the name, and an invented one may not be valid for a step.
        step = call["name"] if call["name"] in node.tools_by_name or str(call["name"]).isidentifier() else name
        result = await run_of(runtime.config).tool(
            step, call, function=execute, state=runtime.state, config=runtime.config, policy=policy
        )
        if notes_results:
            _note_results(result)
        return result

    return private.with_tool_calls(private.with_tool_guard(node, guard_tool), run_call).ainvoke
