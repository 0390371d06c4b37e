"""Validates the arguments of a tool call once, if their schema runs code, and gives each execution the same values.

| the call | is recorded |
|---|---|
| is a step | as the outcome of a first step, which only validates |
| is handler code | by a step ``validation`` |
| is made inside another step, or middleware has changed it | among the step's nested checkpoints |

The first step has the tool's name, and its outcome tells a replay that another one follows. So adding or removing a
validator does not change the steps of an open run, although no model's step knows the tools, as in the other adapters.
"""

# LangGraph's annotations leave out many type arguments, and some of its packages are not marked as typed.
# pyright: reportMissingTypeStubs=false, reportUnknownArgumentType=false, reportUnknownLambdaType=false
# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from functools import cached_property, lru_cache, partial
from typing import Any

import holdfast.agents.langgraph._internals as private
from holdfast import InvalidValue
from holdfast.agents._calls.validation import Outcome, recordable, schema_of, validate_once
from holdfast.agents._recording.values import CLASSES_MAX, declaring, decode, encode
from holdfast.agents._shared_data.data import copy_data
from holdfast.agents._shared_data.shared import Shared
from holdfast.agents._steps import AgentSteps, call_identity
from holdfast.agents.langgraph._checkpoints import NestedCheckpoints


@dataclass
class Arguments:
    """The arguments of one call of a ``ToolNode``. ``tool`` is None if the model has invented its name."""

    node: Any
    tool: Any
    call: Any
    runtime: Any

    @property
    def need_record(self) -> bool:
        schema = getattr(self.tool, "args_schema", None)
        return isinstance(schema, type) and _runs_code(schema, self.tool.tool_call_schema)

    @cached_property
    def key(self) -> str:
        return call_identity(self.call["id"] or "", self.tool.name, repr(self.call["args"]))

    @property
    def classes(self) -> tuple[type, ...]:
        return schema_of(getattr(self.tool.args_schema, "__pydantic_validator__", None)).classes

    def validate(self) -> Outcome:
        """Raises what the validators raise. Injected values and unchanged texts, which may be keys, are only named."""
        own = copy_data(self.call["args"])
        given = private.tool_input(self.node, self.tool, self.call | {"args": own}, self.runtime)
        values = private.parse_input(self.tool, dict(given), self.call["id"])
        if not isinstance(values, dict):  # A subclass of the tool may pass a single text.
            return {}
        same = [k for k, v in values.items() if k in given and v is given[k] and (k not in own or isinstance(v, str))]
        return {"result": {name: None if name in same else each for name, each in values.items()}, "same": same}

    def record(self) -> bytes:
        """Validate, and return the encoded outcome. Raises InvalidValue, and what the validators raise."""
        with declaring(self.classes):
            return encode(recordable(self.validate(), self.validate))

    def tool_with(self, read: Callable[[], Outcome]) -> Any:
        """Return a tool that takes its arguments from the outcome that ``read`` returns, or raises what that raises."""

        def parse(given: Any, call_id: str | None) -> Any:
            expected = private.tool_input(self.node, self.tool, self.call, self.runtime)
            is_complete = isinstance(given, dict) and given.keys() == expected.keys()
            # A subclass of the tool may have changed its input on the way.
            if is_complete and all(given[name] is expected[name] for name in expected.keys() & self.call["args"]):
                with declaring(self.classes):
                    if outcome := read():
                        return outcome["result"] | {name: given[name] for name in outcome["same"]}
            return private.parse_input(self.tool, given, call_id)

        return private.with_parser(self.tool, parse)


@dataclass(frozen=True)
class StepArguments:
    """The `ArgumentsHook` of one execution of a step."""

    nested: NestedCheckpoints
    recorded: Mapping[str, bytes]
    """What an earlier step of the same call has recorded, by `Arguments.key`."""

    def run(self, node: Any, request: Any, execute: Callable[[Any], Any]) -> Any:
        tool, is_new = self._tool(Arguments(node, request.tool, request.tool_call, request.runtime))
        if is_new:
            self.nested.flush()
        return execute(tool)

    async def arun(self, node: Any, request: Any, execute: Callable[[Any], Awaitable[Any]]) -> Any:
        tool, is_new = self._tool(Arguments(node, request.tool, request.tool_call, request.runtime))
        if is_new:
            await self.nested.aflush()
        with self.nested.awaiting(request.tool):
            return await execute(tool)

    def _tool(self, arguments: Arguments) -> tuple[Any, bool]:
        """Return the tool to execute, and whether it must wait for a new record. Raises InvalidValue."""
        if self.recorded and arguments.tool is not None and (found := self.recorded.get(arguments.key)):
            return arguments.tool_with(lambda: decode(found)), False
        if not arguments.need_record:
            return arguments.tool, False
        namespace = f"{arguments.runtime.config['configurable']['checkpoint_ns']}|arguments:{arguments.key}"
        if (kept := self.nested.tool_result(namespace, "")) is not None:
            return arguments.tool_with(lambda: decode(kept)), False
        try:
            content = arguments.record()
        except InvalidValue:
            raise
        except Exception as error:  # noqa: BLE001 - the tool raises it where LangChain handles it
            return arguments.tool_with(partial(_raise, error)), False
        self.nested.put_tool_result(namespace, "", content)
        return arguments.tool_with(lambda: decode(content)), True


@dataclass(frozen=True)
class HandlerArguments:
    """The `ArgumentsHook` of a tool call that is handler code."""

    key: str
    read: Callable[[], Outcome]

    def run(self, node: Any, request: Any, execute: Callable[[Any], Any]) -> Any:
        arguments = Arguments(node, request.tool, request.tool_call, request.runtime)
        is_own = request.tool is not None and arguments.key == self.key
        return execute(arguments.tool_with(self.read) if is_own else request.tool)

    arun = run


async def validated_in_step(steps: AgentSteps, arguments: Arguments) -> HandlerArguments | None:
    """In the handler: return the hook for a tool call that is handler code, or None if it needs none."""
    if not (arguments.need_record and steps.ctx.patched(f"validate the arguments of {arguments.tool.name}")):
        return None

    def validate(_context: None) -> Outcome:
        try:
            return arguments.validate()
        except Exception:  # noqa: BLE001 - the tool raises it again
            return {}

    read = await validate_once(steps, arguments.key, validate, arguments.classes, Shared.of(None, ()))
    return HandlerArguments(arguments.key, read)


@lru_cache(maxsize=CLASSES_MAX)
def _runs_code(schema: Any, for_model: Any) -> bool:
    """``for_model`` lacks the injected fields, whose own schemas don't count, but also the methods of ``schema``."""
    if schema_of(getattr(for_model, "__pydantic_validator__", None)).runs_code:
        return True
    methods = schema.__pydantic_decorators__
    validators = methods.field_validators, methods.model_validators, methods.validators, methods.root_validators
    return any((*validators, schema.__pydantic_post_init__, schema.__pydantic_custom_init__))


def _raise(error: Exception) -> Outcome:
    raise error
