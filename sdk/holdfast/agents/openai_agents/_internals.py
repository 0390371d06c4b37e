"""The private and experimental names of the Agents SDK that the adapter needs. No other module uses one.

The SDK has no extension point for durable execution, so the adapter runs copies of the agents, whose models, tools and
guardrails it replaces. That needs a few facts which the SDK keeps to itself. `check_names` lists them.
"""

# pyright: reportPrivateUsage=false

from __future__ import annotations

import copy
import inspect
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable
from contextvars import ContextVar
from dataclasses import dataclass, replace
from functools import cache, lru_cache, wraps
from typing import Any, cast

from agents import (
    Agent,
    AgentOutputSchema,
    FunctionTool,
    Handoff,
    Model,
    OpenAIChatCompletionsModel,
    RunContextWrapper,
    Runner,
)
from agents import tool as sdk_tool
from agents.mcp.server import _MCPServerWithClientSession
from agents.memory.session import _current_history_window, _HistoryWindow
from agents.models.chatcmpl_stream_handler import ChatCmplStreamHandler
from agents.models.fake_id import FAKE_RESPONSES_ID
from agents.run import AgentRunner, get_default_agent_runner, set_default_agent_runner
from agents.tool import invoke_function_tool, maybe_invoke_function_tool_failure_error_function
from agents.tool_context import ToolContext
from agents.usage import _usage_delta, serialize_usage

from holdfast.agents._recording.values import CLASSES_MAX
from holdfast_proto.frameworks import require_attributes, require_call, require_use

__all__ = [
    "FAKE_RESPONSES_ID",
    "AgentRunner",
    "get_default_agent_runner",
    "set_default_agent_runner",
]

Invoke = Callable[[ToolContext[Any], str], Awaitable[Any]]
ServerWithSession: Any = _MCPServerWithClientSession

_TOOL_NOTES = ("_custom_data", sdk_tool._DEFAULT_FAILURE_HANDLED_ATTR)
"""The attributes of its context in which a tool call leaves information for the runner."""


def check_names() -> None:
    """Raise AttributeError or TypeError if the SDK has changed a name that importing this module does not check."""
    for entry in (Runner.run, Runner.run_streamed):
        require_use(entry, "DEFAULT_AGENT_RUNNER")
    require_use(cast("Any", Agent).as_tool, "Runner", "run", "run_streamed")
    require_attributes(Model, "_get_request_settings")
    require_use(OpenAIChatCompletionsModel.stream_response, "handle_stream", "_client")
    require_use(OpenAIChatCompletionsModel.get_response, "_fetch_response")
    require_call(ChatCmplStreamHandler.handle_stream, "response", "stream")
    invoker = sdk_tool._FailureHandlingFunctionToolInvoker
    require_call(invoker.prepare_arguments, invoker, "arguments", "tool")
    require_call(invoker.__agents_bind_function_tool__, invoker, "tool")
    require_attributes(invoker, "_get_wrapped_callable")
    require_attributes(FunctionTool, "_agent_instance")
    require_attributes(ServerWithSession, "_error_name")
    require_attributes(_HistoryWindow, "reader", "limit")
    require_attributes(Handoff, "_agent_ref")
    require_use(cast("Any", ToolContext).__init__, "_custom_data", "_function_tool_arguments")
    require_use(cast("Any", AgentOutputSchema).validate_json, "_type_adapter")
    require_use(sdk_tool.function_tool, "params_pydantic_model", "__agents_prepare_arguments__")
    require_call(sdk_tool.set_function_tool_failure_error_function, "tool", None)
    require_call(invoke_function_tool, function_tool=None, context=None, arguments="")
    require_call(maybe_invoke_function_tool_failure_error_function, function_tool=None, context=None, error=None)


@dataclass(slots=True)
class ChatEnding:
    """How an answer of the Chat Completions API has ended. The SDK's own events and responses don't tell."""

    finish_reason: str | None = None
    lacks_reason: bool = False  # Its stream has ended, without an error and without a reason.

    async def watch(self, chunks: AsyncIterator[Any]) -> AsyncIterator[Any]:
        async for chunk in chunks:
            for choice in chunk.choices or ():
                self.finish_reason = choice.finish_reason or self.finish_reason
            yield chunk
        self.lacks_reason = self.finish_reason is None


CHAT_ENDING: ContextVar[ChatEnding | None] = ContextVar("holdfast_chat_ending", default=None)


@cache
def watch_chat_streams() -> None:
    """Pass each stream of the Chat Completions API through `CHAT_ENDING`, where that is set."""
    kind: Any = ChatCmplStreamHandler
    handle = kind.handle_stream.__func__

    @wraps(handle)
    def handle_stream(cls: Any, response: Any, stream: Any, *args: Any, **kwargs: Any) -> Any:
        watcher = CHAT_ENDING.get()
        return handle(cls, response, stream if watcher is None else watcher.watch(stream), *args, **kwargs)

    kind.handle_stream = classmethod(handle_stream)


def watch_whole_answers(model: Model) -> None:
    """Note the finish reasons of whole answers in `CHAT_ENDING`. The classes for LiteLLM and any-llm are optional."""
    for kind in (OpenAIChatCompletionsModel, *type(model).__mro__):  # A user's model may delegate to the first.
        for name in ("_fetch_response", "_fetch_chat_response"):
            if kind.__module__.startswith("agents.") and name in vars(kind):
                _watch_fetch(cast("Any", kind), name)


@cache
def _watch_fetch(kind: Any, name: str) -> None:
    fetch = getattr(kind, name)

    @wraps(fetch)
    async def watched(*args: Any, **kwargs: Any) -> Any:
        response = await fetch(*args, **kwargs)
        if (ending := CHAT_ENDING.get()) is not None and (choices := getattr(response, "choices", None)):
            ending.finish_reason = getattr(choices[0], "finish_reason", None)
        return response

    setattr(kind, name, watched)


def is_about_answer(error: Exception) -> bool:
    """Return whether the SDK has rejected an answer that the model has written, as it does at the token limit."""
    return getattr(error, "_terminal_usage", None) is not None


def name_without_credentials(server: object) -> str:
    return str(getattr(server, "_error_name", type(server).__name__))


def url_of(model: Model) -> str:
    return str(getattr(getattr(model, "_client", model), "base_url", ""))


class ModelProxy(Model):
    """Forwards the private methods with which the runner adapts its requests to a model."""

    def __init__(self, model: Model) -> None:
        self._model = model

    def _get_request_settings(self, settings: Any, **options: Any) -> Any:
        return self._model._get_request_settings(settings, **options)

    def _supports_default_prompt_cache_key(self) -> bool:
        return bool(getattr(self._model, "_supports_default_prompt_cache_key", bool)())


class _Invoker(sdk_tool._FailureHandlingFunctionToolInvoker):
    """Replaces a tool's ``on_invoke_tool``. With this base class, a ``needs_approval`` function keeps the SDK's check
    that the tool gets the same arguments as the function has seen."""

    def __init__(self, original: object, invoke: Invoke) -> None:
        self._original = original
        self._invoke = invoke

    def __agents_bind_function_tool__(self, function_tool: FunctionTool) -> _Invoker:
        return self

    def _get_wrapped_callable(self) -> Any:
        return self._invoke

    def prepare_arguments(self, input: str, tool_name: str) -> Any:
        prepare = getattr(self._original, "prepare_arguments", None)
        return None if prepare is None else prepare(input, tool_name)

    async def __call__(self, ctx: ToolContext[Any], input: str) -> Any:
        return await self._invoke(ctx, input)


def with_invoker(tool: FunctionTool, invoke: Invoke) -> FunctionTool:
    twin = _copy(tool)
    twin.on_invoke_tool = _Invoker(tool.on_invoke_tool, invoke)
    return twin


def _copy(tool: FunctionTool) -> FunctionTool:
    """Copy a tool without checking its schema again, as ``copy.copy`` would for each run and call."""
    twin = object.__new__(type(tool))
    vars(twin).update(vars(tool))
    return twin


async def invoke_tool(
    tool: FunctionTool,
    context: ToolContext[Any],
    arguments: str,
    supply_arguments: Callable[[ToolContext[Any]], None],
    is_raised: Callable[[Exception], bool],
) -> Any:
    """Call a tool with its own timeout. Its ``failure_error_function`` gets only the errors that are not raised."""
    bare = sdk_tool.set_function_tool_failure_error_function(_copy(tool), None)
    if (bind := getattr(tool.on_invoke_tool, "__agents_bind_function_tool__", None)) is not None:
        bare.on_invoke_tool = bind(bare)
    try:
        supply_arguments(context)
        if bind is not None and tool.timeout_seconds is None:  # The SDK would first inspect the function's annotations.
            return await bare.on_invoke_tool(context, arguments)
        return await invoke_function_tool(function_tool=bare, context=context, arguments=arguments)
    except Exception as error:
        if is_raised(error):
            raise
        text = await maybe_invoke_function_tool_failure_error_function(function_tool=tool, context=context, error=error)
        if text is None:
            raise
        return text


def output_validator(schema: Any) -> Any:
    """Return the validator of an output schema, or None if the schema validates with a method of its own."""
    kind: Any = schema.__class__
    return schema._type_adapter.validator if kind.validate_json is AgentOutputSchema.validate_json else None


class Parser:
    """Turns the JSON of a call into the arguments of a function that ``function_tool`` has wrapped."""

    def __init__(self, prepare: Any) -> None:
        self._empty = prepare("{", "")  # For invalid JSON it runs no validator, and returns its parser as ``owner``.
        schema = inspect.getclosurevars(self._empty.owner).nonlocals["schema"]
        self.validator: Any = schema.params_pydantic_model.__pydantic_validator__

    def parse(self, tool: str, text: str) -> list[Any]:
        parsed = self._empty.owner(text, tool)
        return [parsed.args, parsed.kwargs]

    def supply(self, context: ToolContext[Any], text: str, parsed: list[Any]) -> None:
        """Make the next call with this context use a result of `parse`."""
        context._function_tool_arguments = replace(self._empty, arguments=text, args=parsed[0], kwargs=parsed[1])


_parser = lru_cache(maxsize=CLASSES_MAX)(Parser)


def parser_of(tool: FunctionTool) -> Parser | None:
    """Return None for a tool that parses its arguments itself."""
    invoker = getattr(tool.on_invoke_tool, "_original", tool.on_invoke_tool)
    prepare = getattr(getattr(invoker, "_invoke_tool_impl", None), "__agents_prepare_arguments__", None)
    return None if prepare is None else _parser(prepare)


def tool_notes(context: ToolContext[Any]) -> dict[str, Any]:
    """Return the attributes that must be copied from a step's context to the runner's."""
    return {name: value for name in _TOOL_NOTES if (value := getattr(context, name, None))}


def lend_usage(context: RunContextWrapper[Any]) -> Callable[[], list[Any]]:
    """Give a step's context a copy of the usage. The returned function lists what was added to it, if anything."""
    before, count = copy.copy(context.usage), len(context.usage.request_usage_entries)
    own = context.usage = copy.copy(before)
    before.request_usage_entries, own.request_usage_entries = (before.request_usage_entries[:] for _ in range(2))

    def added() -> list[Any]:
        if own == before:
            return []
        delta = _usage_delta(before, own)
        delta.request_usage_entries = own.request_usage_entries[count:]
        return [serialize_usage(delta)]

    return added


def watch_window(get_items: Any) -> _HistoryWindow:
    """In a step: return the object in which a store notes the ``limit`` that it applies of its own accord."""
    _current_history_window.set(window := _HistoryWindow(reader=get_items))
    return window


def report_window(limit: int) -> None:
    """Pass that limit to the runner, which then drops the results whose calls lie outside of the window."""
    if (window := _current_history_window.get()) is not None:
        window.limit = limit


def agent_of_tool(tool: FunctionTool) -> Agent[Any] | None:
    """Return the agent of a tool that ``Agent.as_tool`` has made."""
    return cast("Agent[Any] | None", tool._agent_instance)


def target_of(handoff: Handoff[Any, Any]) -> Agent[Any] | None:
    """Return the agent that was passed to ``handoff()``. A hand-built Handoff chooses its agent when it is invoked."""
    return None if handoff._agent_ref is None else cast("Agent[Any] | None", handoff._agent_ref())


def set_target(handoff: Handoff[Any, Any], agent: Agent[Any]) -> None:
    handoff._agent_ref = weakref.ref(agent)
