"""The private names of LangGraph that the adapter needs. No other module imports one.

LangGraph has no extension point for running a node elsewhere. Its middleware exists only for ``create_agent``, and a
checkpointer can neither name a step nor retry it. So the adapter replaces the runnables in a copy of the compiled
graph, and passes its own functions under the private keys of a node's config. `check_names` lists them.
A function may call any ``ToolNode``, so four methods of that class are wrapped; see `install_tool_call_hook`.
"""

# pyright: reportPrivateUsage=false
# LangGraph's annotations leave out many type arguments, and some of its packages are not marked as typed.
# pyright: reportMissingTypeStubs=false, reportUnknownArgumentType=false, reportUnknownLambdaType=false
# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false

from __future__ import annotations

import copy
import itertools
import sys
from collections.abc import Awaitable, Callable
from functools import partial, wraps
from importlib import import_module
from inspect import isasyncgenfunction, isgeneratorfunction, unwrap
from types import CellType, FunctionType, SimpleNamespace
from typing import Any, Protocol, cast

from langchain_core.runnables import Runnable, RunnableLambda
from langchain_core.runnables.config import run_in_executor
from langchain_core.tools import BaseTool, StructuredTool, Tool
from langgraph._internal import _constants
from langgraph._internal._config import recast_checkpoint_ns
from langgraph._internal._runnable import RunnableCallable
from langgraph._internal._scratchpad import PregelScratchpad
from langgraph.checkpoint.serde.types import _DeltaSnapshot
from langgraph.graph._branch import BranchSpec
from langgraph.graph.state import _coerce_state
from langgraph.prebuilt import ToolNode
from langgraph.pregel import Pregel
from langgraph.pregel._checkpoint import achannels_from_checkpoint, empty_checkpoint
from langgraph.pregel._messages import StreamMessagesHandler, ensure_message_ids
from langgraph.pregel._read import PregelNode
from langgraph.pregel._write import ChannelWrite, ChannelWriteTupleEntry
from langgraph.types import _interrupt_id, interrupt

from holdfast.adapters import is_in_step
from holdfast_proto.frameworks import require_attributes, require_call, require_use

__all__ = [
    "StreamMessagesHandler",
    "achannels_from_checkpoint",
    "empty_checkpoint",
    "ensure_message_ids",
    "recast_checkpoint_ns",
]

interrupt_id = _interrupt_id
DeltaSnapshot = _DeltaSnapshot
TranscriptWrite: Any = import_module("langgraph.pregel._checkpoint")._TranscriptWrite
"""That module defines a substitute if the installed ``langgraph-checkpoint`` has no transcripts."""

CALL = _constants.CONFIG_KEY_CALL
CHECKPOINTER = _constants.CONFIG_KEY_CHECKPOINTER
READ = _constants.CONFIG_KEY_READ
RESUMING = _constants.CONFIG_KEY_RESUMING
RUNTIME = _constants.CONFIG_KEY_RUNTIME
SCRATCHPAD = _constants.CONFIG_KEY_SCRATCHPAD
SEND = _constants.CONFIG_KEY_SEND
SUBMIT = _constants.CONFIG_KEY_RUNNER_SUBMIT
TASK_ID = _constants.CONFIG_KEY_TASK_ID
READ_ONLY_KEYS = (READ, _constants.CONFIG_KEY_READ_STATE, _constants.CONFIG_KEY_NODE_ERROR)
"""The private keys of a node's config that a step may use, because they change nothing in the handler."""

NULL_TASK_ID = _constants.NULL_TASK_ID
"""The task of the pending writes that a run applies before its input."""
PREVIOUS_CHANNEL = _constants.PREVIOUS
"""The channel that only the graph of an ``@entrypoint`` has."""
SCHEDULING_PREFIXES = ("branch:", "join:", _constants.TASKS)
"""Begin the names of the channels that say which nodes run next."""
STATUS_CHANNELS = (_constants.RESUME, _constants.INTERRUPT, _constants.ERROR, _constants.ERROR_SOURCE_NODE)
"""The channels whose writes describe an unfinished task."""

_AGENT_FACTORY = "langchain.agents.factory"
_HOOK_VARIABLES = ("awrap_model_call_handler", "single_handler", "outer", "inner")
"""The variables through which the closures of ``create_agent`` reach the async hooks of middleware."""
_MISSING_HOOKS = {f"AgentMiddleware.a{name}": name for name in ("wrap_model_call", "wrap_tool_call")}

ToolCallRunner = Callable[[Any, Any], Awaitable[Any]]
"""A function that takes a tool call and its ``ToolRuntime``, and returns the tool's message or command."""
TOOL_CALL_HOOK = "__holdfast_tool_call_hook"
"""The key of a config under which a `ToolCallHook` applies to all tool nodes that get that config."""
ARGUMENTS_HOOK = "__holdfast_arguments_hook"
"""Likewise for an `ArgumentsHook`."""


class ToolCallHook(Protocol):
    """Runs in place of each call of a ``ToolNode``. ``execute`` makes the call with a ``ToolRuntime``."""

    def run(self, node: Any, call: Any, runtime: Any, execute: Callable[[Any], Any]) -> Any: ...

    async def arun(self, node: Any, call: Any, runtime: Any, execute: Callable[[Any], Awaitable[Any]]) -> Any: ...


class ArgumentsHook(Protocol):
    """Runs in place of each execution of a tool, after its middleware. ``execute`` takes the tool to execute."""

    def run(self, node: Any, request: Any, execute: Callable[[Any], Any]) -> Any: ...

    async def arun(self, node: Any, request: Any, execute: Callable[[Any], Awaitable[Any]]) -> Any: ...


def check_names() -> None:
    """Raise AttributeError or TypeError if LangGraph has changed a name that importing this module does not check."""
    require_use(Pregel.astream, "CONFIG_KEY_RUNNER_SUBMIT")
    require_use(Pregel.astream, "_defaults")
    require_use(Pregel._defaults, "CONFIG_KEY_DURABILITY")
    require_call(Pregel._resolve_checkpointer, Pregel, "config")
    require_use(PregelNode.__init__, "bound", "writers", "retry_policy", "timeout", "error_handler_node")
    require_use(ToolNode._afunc, "_arun_one")
    require_use(ToolNode._func, "_run_one")
    require_use(PregelNode.__init__, "mapper")
    require_attributes(Pregel, "_output_mapper")
    require_call(interrupt, value=None)
    require_call(ToolNode._arun_one, ToolNode, "call", "input type", "runtime")
    require_use(ToolNode._arun_one, "_execute_tool_async", "_execute_tool_sync")
    require_use(ToolNode.__init__, "_wrap_tool_call", "_awrap_tool_call")
    require_use(RunnableCallable.__init__, "func", "afunc", "kwargs")
    require_attributes(BaseTool, "_run", "_arun")
    require_use(BaseTool._to_args_and_kwargs, "_parse_input")
    require_call(BaseTool._parse_input, BaseTool, "input", "call id")
    require_call(ToolNode._inject_tool_args, ToolNode, "call", "runtime", "tool")
    require_call(ToolNode._execute_tool_sync, ToolNode, "request", "input type", "config")
    require_call(ToolNode._execute_tool_async, ToolNode, "request", "input type", "config")
    require_attributes(BranchSpec, "path", "_replace", "run")
    require_use(BranchSpec.run, "RunnableCallable", "_aroute")
    require_attributes(ChannelWriteTupleEntry, "mapper", "_replace")
    require_use(ChannelWrite.__init__, "writes")
    require_call(ensure_message_ids, "channels", "writes", input_run_id=None)
    require_call(achannels_from_checkpoint, "channels", "checkpoint", saver=None, config=None)
    require_call(interrupt_id, "namespace", 0)
    require_call(recast_checkpoint_ns, "namespace")
    scratchpad(cast("PregelScratchpad", SimpleNamespace(step=0, stop=0)), bool)


def scratchpad(outer: PregelScratchpad, next_answer: Callable[[bool], Any]) -> PregelScratchpad:
    """Return the counters for one execution of a node. ``interrupt`` gets its result from ``next_answer``, also in
    nested graphs, and raises if that returns None."""
    return PregelScratchpad(
        step=outer.step,
        stop=outer.stop,
        call_counter=itertools.count().__next__,
        interrupt_counter=itertools.count().__next__,
        subgraph_counter=itertools.count().__next__,
        resume=[],
        get_null_resume=next_answer,
    )


def is_plain_function(runnable: object) -> bool:
    """Return whether a node's runnable was made from a plain ``def``."""
    return isinstance(runnable, RunnableCallable) and runnable.func is not None


def runs_in_thread(runnable: object) -> bool:
    """Return whether a runnable's ``ainvoke`` leaves the event loop free, because it calls a function in a thread."""
    if type(runnable) in (StructuredTool, Tool):
        return cast("Any", runnable).coroutine is None
    if isinstance(runnable, BaseTool):
        return type(runnable)._arun is BaseTool._arun
    function = runnable.afunc if type(runnable) is RunnableCallable else None
    return isinstance(function, partial) and function.func is run_in_executor


def is_prebuilt(runnable: object) -> bool:
    """Return whether a runnable only calls a function of LangGraph or LangChain."""
    function = runnable.func if isinstance(runnable, RunnableCallable) else None
    return str(getattr(function, "__module__", "")).startswith(("langgraph.prebuilt.", "langchain.agents."))


def schema_of(mapper: Any) -> Any:
    """Return the class of the states that a node's or graph's mapper builds, or None."""
    return mapper.args[0] if isinstance(mapper, partial) and mapper.func is _coerce_state else None


def defer_output(graph: Any, defer: Callable[[Any], Any]) -> None:
    """Replace the mapper of the values that a graph returns with ``version="v2"`` by ``defer(schema)``."""
    if (schema := schema_of(graph._output_mapper)) is not None:
        graph._output_mapper = defer(schema)


def with_router(writer: Any, wrap: Callable[[Runnable[Any, Any], Any], Any], defer: Callable[[Any], Any]) -> Any:
    """Return a node's writer with ``wrap(router, schema)`` and the mapper ``defer(schema)``, if it has a router."""
    branch = getattr(getattr(writer, "afunc", None), "__self__", None)
    if not isinstance(branch, BranchSpec):
        return writer
    reader = writer.kwargs["reader"]
    if (schema := schema_of(getattr(reader, "keywords", {}).get("mapper"))) is not None:
        # Without an input schema, LangGraph would merge the mapper's dict into another one.
        branch, reader = branch._replace(input_schema=schema), partial(reader, mapper=defer(schema))
    return branch._replace(path=wrap(branch.path, schema)).run(writer.kwargs["writer"], reader)


def with_updates(writer: Any, edit: Callable[[list[tuple[str, Any]]], None]) -> Any:
    """Return a node's writer that lets ``edit`` change the node's updates before the reducers get them."""
    if not (isinstance(writer, ChannelWrite) and isinstance(entry := writer.writes[0], ChannelWriteTupleEntry)):
        return writer

    def updates(result: Any) -> list[tuple[str, Any]]:
        writes = list(entry.mapper(result) or ())
        edit(writes)
        return writes

    return ChannelWrite((entry._replace(mapper=updates), *writer.writes[1:]), tags=writer.tags)


def asked_question() -> Any:
    """In ``next_answer``: return the value that was passed to ``interrupt``."""
    frame = sys._getframe(1)
    while frame.f_code is not interrupt.__code__ and frame.f_back is not None:
        frame = frame.f_back
    return frame.f_locals.get("value")


def is_function(runnable: object) -> bool:
    """Return whether LangGraph has made a runnable from a function."""
    return type(runnable) is RunnableCallable


def with_functions(runnable: Runnable[Any, Any], wrap: Callable[[Any], Any]) -> Runnable[Any, Any]:
    """Return a copy of a tool, or of a runnable that was made from a function, with its functions wrapped.

    Each wrapper runs in the same thread or task as its function. Any other runnable is returned as it is."""
    if not isinstance(runnable, BaseTool | RunnableCallable | RunnableLambda):
        return runnable
    twin = copy.copy(runnable)
    for name in ("_run", "_arun") if isinstance(runnable, BaseTool) else ("func", "afunc"):
        function: Any = getattr(twin, name, None)
        if isinstance(function, partial) and function.func is run_in_executor:
            vars(twin)[name] = partial(run_in_executor, None, wrap(function.args[1]))
        elif function is not None and not (isgeneratorfunction(function) or isasyncgenfunction(function)):
            vars(twin)[name] = wrap(function)
    return twin


def with_plain_hooks(runnable: Any, call: Callable[..., Awaitable[Any]]) -> Any:
    """Return a node of ``create_agent`` that awaits ``call(middleware, hook, request, handler)`` for each hook that
    lacks its async form. An agent holds its middleware only in closures, so those are copied."""

    def completed(function: Any) -> Any:
        method = unwrap(function)
        if hook := _MISSING_HOOKS.get(getattr(method, "__qualname__", "")):
            return partial(call, method.__self__, hook)
        if not isinstance(function, FunctionType) or function.__module__ != _AGENT_FACTORY:
            return function
        cells = dict(zip(function.__code__.co_freevars, function.__closure__ or (), strict=True))
        hooks = {name: completed(cells[name].cell_contents) for name in _HOOK_VARIABLES if name in cells}
        if all(each is cells[name].cell_contents for name, each in hooks.items()):
            return function
        closure = tuple(CellType(hooks[name]) if name in hooks else cell for name, cell in cells.items())
        return FunctionType(function.__code__, function.__globals__, argdefs=function.__defaults__, closure=closure)

    attribute = "_awrap_tool_call" if isinstance(runnable, ToolNode) else "afunc"
    original = getattr(runnable, attribute) if isinstance(runnable, RunnableCallable) else None
    if original is None or (replacement := completed(original)) is original:
        return runnable
    twin = copy.copy(runnable)
    setattr(twin, attribute, replacement)
    return twin


def install_plain_hooks(call: Callable[..., Awaitable[Any]]) -> None:
    """Apply `with_plain_hooks` to the agents that a step calls, which the adapter does not see beforehand."""

    def completed(original: Callable[..., Awaitable[Any]]) -> Callable[..., Awaitable[Any]]:
        @wraps(original)
        async def run(node: Any, *args: Any, **kwargs: Any) -> Any:
            return await original(with_plain_hooks(node, call) if is_in_step() else node, *args, **kwargs)

        return run

    cast("Any", RunnableCallable).ainvoke = completed(RunnableCallable.ainvoke)
    cast("Any", ToolNode)._arun_one = completed(ToolNode._arun_one)


def graph_at(graph: Any, namespace: str) -> Any:
    """Return the graph, or its subgraph with ``checkpointer=True``, whose checkpoints have a namespace."""
    for name in recast_checkpoint_ns(namespace).split("|") if namespace else ():
        graph = graph.nodes[name].subgraphs[0]
    return graph


def tool_input(node: ToolNode, tool: BaseTool, call: Any, runtime: Any) -> dict[str, Any]:
    """Return the arguments of a call, together with those that the node injects."""
    return node._inject_tool_args(call, runtime, tool)["args"]


def parse_input(tool: BaseTool, given: Any, call_id: str | None) -> Any:
    """Validate a tool's input, and return the arguments of its function."""
    return tool._parse_input(given, call_id)


def with_parser(tool: BaseTool, parse: Callable[[Any, str | None], Any]) -> BaseTool:
    """Return a copy of a tool with another `parse_input`. Its functions still run on the tool, which may have state."""
    twin = copy.copy(tool)
    vars(twin).update(_parse_input=parse, _run=tool._run, _arun=tool._arun)
    return twin


def with_tool_guard(node: ToolNode, guard: Callable[[Any], Any]) -> ToolNode:
    """Return a copy of the node that executes ``guard(tool)`` whenever its middleware is about to execute a tool."""
    twin = cast("Any", copy.copy(node))

    def guarded(execute: Callable[..., Any]) -> Callable[..., Any]:
        def call(request: Any, *args: Any, **kwargs: Any) -> Any:
            tool = guard(request.tool)
            return execute(request if tool is request.tool else request.override(tool=tool), *args, **kwargs)

        return call

    twin._execute_tool_async = guarded(node._execute_tool_async)
    twin._execute_tool_sync = guarded(node._execute_tool_sync)
    return cast("ToolNode", twin)


def with_tool_calls(node: ToolNode, run: Callable[[ToolCallRunner, Any, Any], Awaitable[Any]]) -> ToolNode:
    """Return a copy of the node that calls ``run(runner, call, runtime)`` for each of its parallel tool calls. The
    runner includes the node's middleware and error handling."""
    twin = cast("Any", copy.copy(node))

    def run_one(call: Any, input_type: Any, runtime: Any) -> Awaitable[Any]:
        return run(lambda call, runtime: node._arun_one(call, input_type, runtime), call, runtime)

    twin._arun_one = run_one
    twin.afunc = twin._afunc
    return cast("ToolNode", twin)


def is_plain_tool_node(runnable: Any) -> bool:
    """Return whether a runnable is a ``ToolNode`` that runs no code of a subclass around its calls as a whole."""
    return type(runnable) is ToolNode or (
        isinstance(runnable, ToolNode)
        and type(runnable).ainvoke is ToolNode.ainvoke
        and getattr(runnable.afunc, "__func__", None) is ToolNode._afunc
    )


def install_tool_call_hook() -> None:
    """Make every ``ToolNode`` honour `TOOL_CALL_HOOK` and `ARGUMENTS_HOOK`. Other configs are not affected."""

    def hooked(original: Callable[..., Any], method: str) -> Callable[..., Any]:
        @wraps(original)
        def run_one(node: ToolNode, call: Any, input_type: Any, tool_runtime: Any) -> Any:
            if (hook := tool_runtime.config.get("configurable", {}).get(TOOL_CALL_HOOK)) is None:
                return original(node, call, input_type, tool_runtime)
            return getattr(hook, method)(node, call, tool_runtime, partial(original, node, call, input_type))

        return run_one

    def with_arguments(original: Callable[..., Any], method: str) -> Callable[..., Any]:
        @wraps(original)
        def execute(node: ToolNode, request: Any, input_type: Any, config: Any) -> Any:
            def call(tool: Any) -> Any:
                own = request if tool is request.tool else request.override(tool=tool)
                return original(node, own, input_type, config)

            hook = config.get("configurable", {}).get(ARGUMENTS_HOOK)
            return call(request.tool) if hook is None else getattr(hook, method)(node, request, call)

        return execute

    kind = cast("Any", ToolNode)
    kind._execute_tool_sync = with_arguments(ToolNode._execute_tool_sync, "run")
    kind._execute_tool_async = with_arguments(ToolNode._execute_tool_async, "arun")
    kind._run_one, kind._arun_one = hooked(ToolNode._run_one, "run"), hooked(ToolNode._arun_one, "arun")


def install_sync_durability(saver: type) -> None:
    """Make "sync" the default durability of the graphs whose checkpointer is a ``saver``.

    A key in the config would also reach graphs with ``checkpointer=False``, which fail under that durability."""
    original: Callable[..., Any] = Pregel._defaults

    @wraps(original)
    def defaults(graph: Any, config: Any, **options: Any) -> Any:
        configurable = config.get("configurable", {})
        if isinstance(configurable.get(CHECKPOINTER), saver) and graph._resolve_checkpointer(config) is not None:
            config = {**config, "configurable": {_constants.CONFIG_KEY_DURABILITY: "sync"} | configurable}
        return original(graph, config, **options)

    cast("Any", Pregel)._defaults = defaults


def has_tool_middleware(node: ToolNode) -> bool:
    return node._wrap_tool_call is not None or node._awrap_tool_call is not None


def mcp_error_handler() -> Any:
    """Return the ``handle_tool_error`` of MCP tools. Their module is optional, so `check_names` leaves it out."""
    return import_module("langchain.mcp.tools")._handle_mcp_tool_error


def with_mcp_client(adapter: Any, client: Any) -> Any:
    """Return a copy of an ``MCPAdapter`` that has another client."""
    require_attributes(adapter, "_client")
    twin = copy.copy(adapter)
    twin._client = client
    return twin
