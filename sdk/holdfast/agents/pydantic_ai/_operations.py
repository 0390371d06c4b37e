"""Runs Pydantic AI's durable operations as steps: model requests, tool calls, and the IO of toolsets and capabilities.

A step's result is a JSON object. Journals contain it, so its keys must not change: ``result`` is the operation's value,
``deps`` the changes to the run's dependencies, and ``usage`` what the agents that a tool has run have consumed.
Instead of ``result``, a tool may have ``value``, which it has returned, with its types, and the ``rest`` of the result.
In a model's step, ``validated`` has the keys of the validators that get steps of their own. A journal with rules before
`AGENT_RULES` gets none of the three, because its records keep no classes and its validators have no steps.
"""

from __future__ import annotations

import copy
import json
from collections.abc import Callable, Sequence
from contextvars import ContextVar
from dataclasses import replace
from functools import lru_cache, partial
from types import FunctionType, MethodType, NoneType
from typing import Any, cast, get_args, get_origin, get_type_hints

from pydantic import PydanticUserError, TypeAdapter
from pydantic_ai import RunContext, RunUsage, Tool, ToolReturn
from pydantic_ai.agent import AbstractAgent
from pydantic_ai.capabilities import AbstractCapability
from pydantic_ai.durable_exec import (
    JSON_CODEC,
    BoundDurableOperation,
    DurableOperation,
    DurableOperationBackend,
    EventStreamHandlerId,
    JournalOperationNamer,
    ModelRequestId,
    ParameterTransport,
    ParameterTransports,
    ToolsetCallToolId,
    durable_unit_scope,
    record_durable_unit,
)
from pydantic_ai.exceptions import ModelTimeoutError
from pydantic_ai.messages import ModelMessage, ModelResponse
from pydantic_ai.models import Model
from pydantic_ai.toolsets import AbstractToolset

from holdfast import InvalidValue
from holdfast.adapters import began_on_earlier_sdk, current_context, watch_data
from holdfast.agents._calls.validation import schema_of, validate_once
from holdfast.agents._options import is_handler_code
from holdfast.agents._recording.errors import as_terminal
from holdfast.agents._recording.values import AGENT_RULES, CLASSES_MAX, declaring, decode, encode, warn_once
from holdfast.agents._shared_data.changes import Changes
from holdfast.agents._shared_data.late_changes import with_late_changes
from holdfast.agents._shared_data.own_code import watch_code
from holdfast.agents._shared_data.shared import Draft, Loan, Shared
from holdfast.agents._steps import CHARACTERS_PER_TOKEN, AgentSteps, Call, note_request, record, report_usage
from holdfast.agents.pydantic_ai._answers import Request, as_whole, complete_answer, response_of, whole_answer
from holdfast.agents.pydantic_ai._error_hooks import ToolCall, with_error_hooks
from holdfast.agents.pydantic_ai._failures import MODEL_ERRORS, TOOL_ERRORS, prepared_failure, unsendable_result
from holdfast.agents.pydantic_ai._history import messages_json
from holdfast.agents.pydantic_ai._internals import split_tool_result, with_tool_value
from holdfast.agents.pydantic_ai._mcp import RunToolsets
from holdfast.agents.pydantic_ai._validation import Validator

TOOL_CALL: ContextVar[ToolCall] = ContextVar("holdfast_tool_call")
"""The call that is being executed."""

_NAMER = JournalOperationNamer("agent")
_OPAQUE = (AbstractAgent, AbstractToolset, Model)


class _Unshared(ParameterTransport[Any, Any]):
    """A transport that changes nothing, but that Pydantic AI does not recognise as its identity transport."""

    def dump(self, params: Any) -> Any:
        return params

    def load(self, payload: Any, *, runtime: object) -> Any:
        return payload


class _Transports(ParameterTransports):
    """Makes each step open and close a dynamic toolset. With the default transports the first step would open it, and
    the handler would close it on another event loop."""

    def dynamic_get_tools(self, toolset: Any) -> _Unshared:
        return _Unshared()


class StepBackend(DurableOperationBackend[dict[str, Any]]):
    """The backend of one run."""

    parameter_transports = _Transports()

    def __init__(self, steps: AgentSteps) -> None:
        self.steps = steps
        self.toolsets = RunToolsets()
        self.has_fallback = False
        """Whether a capability handles failed model requests."""
        self.requests: dict[bool, Request] = {}
        """The functions that request an answer, by whether they stream it."""
        self.outputs: dict[int, Validator] = {}
        """The validator of each structured output, by the id of its definition."""
        self.output_classes: tuple[type, ...] = ()
        self.validated: list[str] | None = None
        """The keys of the validators that get steps, as the last model's step has recorded them."""
        self._deps: Shared | None = None

    def add_output(self, definition: Any, validator: Validator) -> Validator:
        self.outputs[id(definition)] = validator
        self.output_classes += validator.classes
        return validator

    def needing_steps(self, ctx: RunContext[Any]) -> list[str]:
        """Return the keys of the validators that run code."""
        if began_on_earlier_sdk(AGENT_RULES):
            return []
        tools = (ctx.tool_manager and ctx.tool_manager.tools) or {}
        validators = [*self.outputs.values(), *(tool.args_validator for tool in tools.values())]
        return sorted({each.key for each in validators if isinstance(each, Validator) and each.runs_code})

    async def validate(self, ctx: RunContext[Any], validator: object, data: Any) -> None:
        """Run the step of a validator that is about to be called, if it needs one."""
        if not isinstance(validator, Validator) or current_context() is None:
            return
        if self.validated is None:  # The run continues from a response in its history.
            has_step = validator.runs_code and not began_on_earlier_sdk(AGENT_RULES)
        else:
            has_step = validator.key in self.validated
        if has_step:
            validate, context = partial(validator.outcome_of, data, ctx), Shared.of(ctx.validation_context, _OPAQUE)
            read = await validate_once(self.steps, ctx.tool_call_id or "", validate, validator.classes, context)
            validator.expect(data, read())

    def deps(self, ctx: RunContext[Any]) -> Shared:
        """Return the run's dependencies, which tools may change."""
        if self._deps is None or self._deps.value is not ctx.deps:
            self._deps = Shared.of(ctx.deps, _OPAQUE)
        return self._deps

    def bind(self, operation: DurableOperation[Any, Any, Any]) -> BoundDurableOperation[Any, Any, Any]:
        identity = operation.operation_id
        if isinstance(identity, ModelRequestId):
            self.requests[identity.streaming] = operation.handler
        return _BoundOperation(self, operation)

    def config_for_tool(self, operation: Any, *, tool: object | None, tool_name: str) -> Any:
        return False if is_handler_code(self.steps.options, tool_name) else {}  # `AgentSteps` has the other options.

    def registrations(self) -> Sequence[Callable[..., object]]:
        return ()


class _BoundOperation(BoundDurableOperation[Any, Any, Any]):
    def __init__(self, backend: StepBackend, operation: DurableOperation[Any, Any, Any]) -> None:
        self._backend = backend
        self._operation = operation

    @property
    def operation(self) -> DurableOperation[Any, Any, Any]:
        return self._operation

    async def __call__(self, params: Any, *, config: object | None = None) -> Any:
        identity = self._operation.operation_id
        if isinstance(identity, EventStreamHandlerId):
            return None  # The only handler emits text, which it receives within the model's step.
        if self._operation.config_role == "model":
            return await self._call(params, None)
        with self._backend.deps(_run_context(params)).lend("deps", self._name()) as loan:
            return await self._call(params, loan)

    async def _call(self, params: Any, loan: Loan | None) -> Any:
        """``loan`` is None for an operation of the model."""
        is_executed = False

        async def call() -> bytes | Exception:
            nonlocal is_executed
            is_executed = True
            try:
                with durable_unit_scope():
                    return await self._execute(params, loan)
            except Exception as error:
                unsendable = unsendable_result(error, getattr(params, "messages", ()))
                failure = unsendable or prepared_failure(error, is_model=self._operation.config_role == "model")
                if failure is error:
                    raise
                raise failure from error

        step = self._run_step(params, call)
        try:
            outcome = json.loads(await (step if loan is None else with_late_changes(loan, _changes_in, step)))
        finally:
            record_durable_unit(executed=is_executed)
        if loan is not None and "deps" in outcome:
            loan.apply(_from_text(outcome["deps"]))
        if "usage" in outcome:
            _run_context(params).usage.incr(JSON_CODEC.load(RunUsage, outcome["usage"]))
        if isinstance(self._operation.operation_id, ModelRequestId):
            self._backend.validated = outcome.get("validated", [])
        if "value" not in outcome:
            return self._operation.result_codec.load(outcome["result"])
        with declaring(_result_classes(params)):
            return with_tool_value(self._operation.result_codec.load(outcome["rest"]), _from_text(outcome["value"]))

    def _name(self) -> str:
        """Return the name of the step. Journals contain it, so it must not change."""
        identity = self._operation.operation_id
        if isinstance(identity, ModelRequestId):
            return "model"
        if isinstance(identity, ToolsetCallToolId):
            return TOOL_CALL.get().part.tool_name
        return _NAMER.operation_name(identity).removeprefix("agent__")

    async def _run_step(self, params: Any, call: Call) -> bytes:
        steps, identity = self._backend.steps, self._operation.operation_id
        if isinstance(identity, ToolsetCallToolId):
            part = TOOL_CALL.get().part
            self._backend.toolsets.note_tool(identity.toolset_id, part.tool_name)
            return await steps.tool(part.tool_name, part.tool_call_id, part.args_as_dict(), call, raises=TOOL_ERRORS)
        if self._operation.config_role != "model":
            call_id = _run_context(params).tool_call_id or ""
            return await steps.other(self._name(), call, raises=TOOL_ERRORS, identity=call_id)
        try:
            return await steps.model(
                self._name(),
                call,
                raises=MODEL_ERRORS,
                has_fallback=self._backend.has_fallback,
                prompt_characters=_characters(getattr(params, "messages", [])) if steps.counts_tokens else 0,
            )
        except TimeoutError as error:  # The option `model_timeout` has expired, which a fallback should handle too.
            raise as_terminal(ModelTimeoutError(getattr(identity, "model_name", ""), str(error)), 504) from None

    async def _execute(self, params: Any, loan: Loan | None) -> bytes | Exception:
        """Run the operation in its step. The user's code gets copies of what it may change in the run's context."""
        operation = self._operation
        if loan is None:
            answer = await self._ask_model(params)
            keys = isinstance(operation.operation_id, ModelRequestId) and self._backend.needing_steps(
                params.run_context
            )
            return record(self._write, params, answer, {"validated": keys} if keys else {}, None)
        is_tool = operation.config_role == "tool"
        ctx = _run_context(params)
        usage_before, usage = copy.copy(ctx.usage), copy.copy(ctx.usage)
        toolset_id = getattr(operation.operation_id, "toolset_id", "")
        is_call = isinstance(operation.operation_id, ToolsetCallToolId)
        async with self._backend.toolsets.in_step(toolset_id, ctx, is_call=is_call), loan.draft() as deps:
            own = {"ctx" if is_tool else "run_context": replace(ctx, deps=deps.value, usage=usage)}
            unused = (AbstractAgent, Model, Tool, *([AbstractCapability] if is_tool else ()))
            watch_code(operation.handler, getattr(params, "tool", None), skip=unused)
            watch_data("arguments", getattr(params, "tool_args", None))
            work = operation.handler(replace(params, **own))
            if is_call:
                work = with_error_hooks(work, TOOL_CALL.get(), own["ctx"], self._backend.steps.options)
            result = await deps.watch(work)
            outcome: dict[str, Any] = {}
            if is_tool and usage != usage_before:  # Pydantic AI itself records the usage of a capability's operation.
                outcome["usage"] = JSON_CODEC.dump(RunUsage, usage - usage_before)
            return record(self._write, params, result, outcome, deps)

    def _write(self, params: Any, result: Any, outcome: dict[str, Any], deps: Draft | None) -> bytes:
        """Complete the outcome of an operation that has returned. Raises InvalidValue and Pydantic's errors."""
        rest, values = split_tool_result(result)
        if values and values[0].__class__ not in (str, NoneType) and not began_on_earlier_sdk(AGENT_RULES):
            outcome |= self._tool_outcome(params, result, rest, values[0])
        else:
            outcome["result"] = self._operation.result_codec.dump(result)
        try:
            if deps is not None and (changes := deps.commit()):
                outcome["deps"] = _to_text(changes)
        except InvalidValue as error:
            raise InvalidValue(f"{self._name()} changed deps, but {error}") from None
        return json.dumps(outcome, separators=(",", ":")).encode()

    def _tool_outcome(self, params: Any, result: Any, rest: Any, value: Any) -> dict[str, Any]:
        """Record a tool's value with its classes, or else as the JSON that the model gets, which masks secrets."""
        dump = self._operation.result_codec.dump
        try:
            with declaring(_result_classes(params)):
                return {"value": _to_text(value), "rest": dump(rest)}
        except InvalidValue as error:
            try:
                plain = dump(result)
            except (ValueError, TypeError):
                raise error from None
            warn_once(f"hooks and messages get the result of {self._name()} as JSON, because {error}")
            return {"result": plain}

    async def _ask_model(self, params: Any) -> Any:
        """Run an operation of the model. An answer is streamed within the step, even if the run wants it whole."""
        note_request()
        identity, requests = self._operation.operation_id, self._backend.requests
        if isinstance(identity, ModelRequestId) and (identity.streaming or self._backend.steps.streams):
            streamed = await complete_answer(identity.model_name, params, stream=requests[True], whole=requests[False])
            result = streamed if identity.streaming else as_whole(streamed)
        elif isinstance(identity, ModelRequestId):
            result = await whole_answer(params, requests[False])
        else:
            result = await self._operation.handler(params)
        if isinstance(response := response_of(result), ModelResponse):
            report_usage(response.model_name, response.usage.input_tokens, response.usage.output_tokens)
        return result


def _to_text(value: Any) -> str:
    return encode(value).decode(errors="surrogatepass")


def _from_text(text: str) -> Any:
    return decode(text.encode(errors="surrogatepass"))


def _result_classes(params: Any) -> tuple[type, ...]:
    """Return the classes in the return annotation of the tool that is called, if it is a known function."""
    tool: Any = getattr(params, "tool", None)
    function = getattr(getattr(getattr(tool, "call_func", None), "__self__", None), "function", None)
    return _classes_in_annotation(function) if isinstance(function, FunctionType | MethodType) else ()


@lru_cache(maxsize=CLASSES_MAX)
def _classes_in_annotation(function: Any) -> tuple[type, ...]:
    try:
        hint: Any = get_type_hints(function).get("return")
        return schema_of(
            TypeAdapter[Any](get_args(hint)[0] if get_origin(hint) is ToolReturn else hint).validator
        ).classes
    except (NameError, PydanticUserError):  # The classes must then be found by their names.
        return ()


def _characters(messages: list[ModelMessage]) -> int:
    """Estimate the size of a prompt: what the provider has counted for the last response, plus the later messages."""
    for position in reversed(range(len(messages))):
        message = messages[position]
        if isinstance(message, ModelResponse) and message.usage.total_tokens:
            later = messages_json(messages[position + 1 :])
            return message.usage.total_tokens * CHARACTERS_PER_TOKEN + len(later)
    return len(messages_json(messages))


def _changes_in(result: bytes) -> Changes:
    outcome = json.loads(result)
    changes: Changes = _from_text(outcome["deps"]) if "deps" in outcome else []
    return changes


def _run_context(params: Any) -> RunContext[Any]:
    return cast("RunContext[Any]", params.ctx if hasattr(params, "ctx") else params.run_context)
