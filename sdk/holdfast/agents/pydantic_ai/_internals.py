"""The private names of Pydantic AI that the adapter needs, and its patches. No other module uses such a name."""

# The copied objects are generic, and their type arguments are unknown.
# pyright: reportUnknownArgumentType=false, reportUnknownLambdaType=false, reportUnknownMemberType=false
# pyright: reportUnknownVariableType=false, reportPrivateUsage=false

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import wraps
from typing import Any, cast

from pydantic_ai import _output
from pydantic_ai._function_schema import FunctionSchema
from pydantic_ai.agent import AbstractAgent, Agent, WrapperAgent
from pydantic_ai.capabilities import CombinedCapability
from pydantic_ai.durable_exec import BaseDurabilityCapability
from pydantic_ai.durable_exec._toolset import (
    _ToolReturn,
    guard_run_context,
    is_tool_return,
    record_tool_call_result,
    unwrap_tool_call_result,
)
from pydantic_ai.models import Model
from pydantic_ai.models.fallback import FallbackModel

from holdfast import Cancelled
from holdfast.adapters import began_on_earlier_sdk, current_context
from holdfast.agents._calls.failures import ENDING_RULES
from holdfast_proto.frameworks import require_attributes, require_call, require_use

Wrap = Callable[[Any], Any]
Watch = Callable[[Any, Callable[..., Any], list[Any]], Callable[..., Any]]

_ERROR_HOOKS = ("on_node_run_error", "on_model_request_error", "on_tool_execute_error", "on_output_process_error")


def check_names() -> None:
    """Raise AttributeError or TypeError if Pydantic AI has changed a name that importing this module does not check."""
    agent, output = cast("Any", Agent), cast("Any", _output)
    require_use(agent._prepare_run, "_prepare_output_schema", "_output_validators")
    require_use(agent._run_output_toolset, "_output_toolset")
    require_call(agent._prepare_output_schema, agent, None)
    require_attributes(output, "BaseOutputProcessor", "OutputToolset")
    require_attributes(output.OutputSchema, "toolset")
    require_attributes(output.ObjectOutputProcessor, "_choice_values")
    require_call(output.ObjectOutputProcessor.call, None, "output", run_context=None, wrap_validation_errors=False)
    require_call(output.BaseObjectOutputProcessor.hook_validate, None, "data", run_context=None, allow_partial=False)
    require_attributes(output.UnionOutputProcessor, "processors")
    require_attributes(output.OutputValidator, "function", "validate")
    require_attributes(CombinedCapability, *_ERROR_HOOKS)
    require_attributes(FunctionSchema, "function", "call")


class CapabilityWithoutOperations(BaseDurabilityCapability[Any]):
    """Spares each run the search of this class for durable operations, of which a subclass must declare none.

    `check_names` leaves the method out: if Pydantic AI no longer calls it, runs are only slower.
    """

    def _has_unbound_operations(self, capability: Any, *args: Any, **kwargs: Any) -> bool:
        return type(capability) is not type(self) and super()._has_unbound_operations(capability, *args, **kwargs)


def guard_models() -> None:
    """Make ``async with model`` do nothing in a handler, for the whole process. Call it once.

    A run enters each model that a fallback or a selector chooses, and exits it at its end. In a handler that would
    close an HTTP client that the steps of other invocations use, and take the provider's lock on the handler's event
    loop, where an attempt that ends never releases it. Pydantic AI has no hook between choosing and entering a model.
    """
    _guard(Model)
    _guard(FallbackModel)


def _guard(kind: Any) -> None:
    enter, leave = kind.__aenter__, kind.__aexit__

    @wraps(enter)
    async def guarded_enter(model: object) -> object:
        return await enter(model) if current_context() is None else model

    @wraps(leave)
    async def guarded_exit(model: object, *error: object, **named: object) -> object:
        return await leave(model, *error, **named) if current_context() is None else None

    kind.__aenter__, kind.__aexit__ = guarded_enter, guarded_exit


def has_credentials_per_run(toolset: Any) -> bool:
    """Return whether an ``MCPToolset`` computes its ``auth`` or ``headers`` from the run's context."""
    return bool(toolset._resolves_per_run)


def forget_connection(toolset: Any) -> None:
    """Make a copy of an ``MCPToolset`` unconnected. Its module is optional, so `check_names` leaves it out."""
    unconnected = {"_running_count": 0, "_exit_stack": None, "_server_capabilities": None}
    require_attributes(toolset, "_enter_lock", *unconnected)
    del toolset._enter_lock
    vars(toolset).update(unconnected)


def guard_error_hooks() -> None:
    """Let an invocation's cancellation bypass the hooks that recover from errors, as asyncio's does. Call it once.

    `Cancelled` is an Exception. A capability can't hold it back, because the next hook gets whatever a hook raises.
    """

    def guard(hook: Any) -> Any:
        @wraps(hook)
        async def guarded(*args: Any, error: Exception, **kwargs: Any) -> Any:
            if isinstance(error, Cancelled) and not began_on_earlier_sdk(ENDING_RULES):
                raise error
            return await hook(*args, error=error, **kwargs)

        return guarded

    for name in _ERROR_HOOKS:
        setattr(CombinedCapability, name, guard(getattr(CombinedCapability, name)))


def split_tool_result(result: Any) -> tuple[Any, list[Any]]:
    """Return the result of a tool's operation without the tool's value, and a list that has the value if it has one."""
    if not is_tool_return(result):
        return result, []
    return _ToolReturn(None, side_effects=result.side_effects), [unwrap_tool_call_result(result)]


async def as_tool_result(function: Callable[[Any], Awaitable[Any]], ctx: Any) -> Any:
    """In a step: call a function of the run's context, and return its outcome as that of a tool's operation."""
    return await record_tool_call_result(function(guard_run_context(ctx, unit_noun="step", container_noun="handler")))


def with_tool_value(result: Any, value: Any) -> Any:
    return replace(result, result=value)


def with_outputs(agent: AbstractAgent[Any, Any], output_type: Any, wrap: Wrap, watch: Watch) -> AbstractAgent[Any, Any]:
    """Return the agent, or a copy for one run whose output functions and validators are passed through ``wrap``.

    Both have the user's ``function``. The first is used as ``call(arguments, ctx)``, the second as ``validate(output,
    ctx)``. The public hooks around them can't change their run context. ``output_type`` is the run's own.

    ``watch`` gets the definition of each structured output, the function that validates it and the validators of
    Pydantic behind that, and returns the function to use instead.
    """
    original: Any = agent
    changed: dict[str, Any] = {}
    if isinstance(agent, WrapperAgent):
        if (inner := with_outputs(agent.wrapped, output_type, wrap, watch)) is not agent.wrapped:
            changed["wrapped"] = inner
    elif hasattr(agent, "_output_validators"):
        found: list[Any] = []

        def noting(function: Any) -> Any:
            found.append(function)
            return wrap(function)

        schema = original._prepare_output_schema(output_type)
        copies: dict[int, Any] = {}
        schema = _rebuilt(schema, noting, copies)
        for each in copies.values():
            if isinstance(each, _output.BaseObjectOutputProcessor):
                processor: Any = each
                members = processor.processors.values() if hasattr(each, "processors") else [processor]
                validators = [member.validator for member in members]
                processor.hook_validate = watch(processor.object_def, processor.hook_validate, validators)
                found.append(processor)
        if found or original._output_validators or output_type is not None:
            changed["_output_validators"] = [wrap(each) for each in original._output_validators]
            changed["_output_toolset"] = schema.toolset
            changed["_prepare_output_schema"] = lambda _: schema
    return _copied(agent, changed) if changed else agent


def _rebuilt(value: Any, wrap: Wrap, copies: dict[int, Any]) -> Any:
    """Copy an output schema with its processors, and wrap the functions in it."""
    if isinstance(value, FunctionSchema):
        return wrap(value)
    if type(value) is dict and any(isinstance(each, _output.BaseOutputProcessor) for each in value.values()):
        return {key: _rebuilt(each, wrap, copies) for key, each in value.items()}
    if not isinstance(value, _output.OutputSchema | _output.BaseOutputProcessor | _output.OutputToolset):
        return value
    if id(value) not in copies:
        copies[id(value)] = _copied(value, {name: _rebuilt(each, wrap, copies) for name, each in vars(value).items()})
        if any(map(callable, (getattr(value, "_choice_values", None) or {}).values())):
            actions = wrap(_ChoiceActions(value))
            copies[id(value)].call = lambda output, *, run_context, **_: actions.call(output, run_context)
    return copies[id(value)]


class _ChoiceActions:
    """Presents the callable values of a ``Choices`` type as one output function, named ``choose``."""

    def __init__(self, processor: Any) -> None:
        self._processor = processor
        self.function = self.choose

    async def choose(self, arguments: Any, ctx: Any) -> Any:
        return await self._processor.call(arguments, run_context=ctx, wrap_validation_errors=False)

    call = choose


def _copied(value: Any, changed: dict[str, Any]) -> Any:
    twin = object.__new__(value.__class__)
    vars(twin).update(vars(value) | changed)
    return twin
