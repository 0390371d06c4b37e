"""One execution of a node, router, tool call or task, inside its step.

The function gets a config of its own, through which nothing reaches the handler. What it writes, streams or changes is
collected in an outcome, which is the step's result. The outcome is a dict with these keys, each omitted if empty:

* ``result``, or ``command`` for the parent graph, or an ``error`` for a fallback, or ``interrupts`` with their
  ``route``, or an ``invalid`` answer's id and problem;
* with the last two, ``nested``: the checkpoints of nested graphs, or an ``increment`` to those of the previous step;
* or only ``arguments``: those of a tool call, which were validated for the next execution;
* ``writes`` through the config, such as those of ``push_message``, and ``custom`` items of the stream writer;
* ``state``, ``messages`` and ``context``: what was changed in place.
"""

# LangGraph's annotations leave out many type arguments, and some of its packages are not marked as typed.
# pyright: reportMissingTypeStubs=false, reportUnknownArgumentType=false, reportUnknownLambdaType=false
# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false

from __future__ import annotations

import asyncio
import copy
import itertools
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass, field, is_dataclass
from functools import partial
from typing import Any, cast

from langchain_core.exceptions import ModelError, OutputParserException
from langchain_core.messages import ToolMessage
from langchain_core.runnables import Runnable, RunnableConfig
from langchain_core.runnables.config import var_child_runnable_config
from langgraph.config import get_config
from langgraph.errors import GraphInterrupt, GraphRecursionError, InvalidUpdateError, ParentCommand, is_invalid_resume
from langgraph.func import entrypoint, task
from langgraph.runtime import Runtime
from pydantic import BaseModel

import holdfast.agents.langgraph._internals as private
from holdfast import InvalidValue, NotDurable, RetryableError, TerminalError, UsageError
from holdfast.adapters import began_on_earlier_sdk
from holdfast.agents._calls.validation import VALIDATION
from holdfast.agents._options import AgentOptions, is_handler_code
from holdfast.agents._recording.errors import FRAMEWORK_ERROR_CODE, as_terminal, status_of
from holdfast.agents._recording.values import AGENT_RULES, encode
from holdfast.agents._shared_data.shared import Draft, Loan
from holdfast.agents._steps import record, repetition_refused
from holdfast.agents.langgraph._arguments import Arguments, StepArguments
from holdfast.agents.langgraph._callbacks import UsageReporter, step_callbacks
from holdfast.agents.langgraph._caught import Catches, describe
from holdfast.agents.langgraph._checkpoints import MAY_BLOCK, STEP_NAMESPACE, NestedCheckpoints
from holdfast.agents.langgraph._inner_tools import InnerToolCalls
from holdfast.agents.langgraph._interrupts import REFUSED_CODE, Answers
from holdfast.agents.langgraph._messages import MessageEdits, name_result
from holdfast.agents.langgraph._options import NodePolicy
from holdfast.agents.langgraph._refusals import InterruptSkipped, RefusalGuard, route_of
from holdfast.errors import FinalError

Function = Callable[[Any, RunnableConfig], Awaitable[Any]]
"""What a step executes: a function of the input and the config."""

_START_TASK = "__holdfast_start_task"
_TOOL_GUARD: ContextVar[Callable[[], None] | None] = ContextVar("holdfast_tool_guard", default=None)
_REFUSAL_GUARD: ContextVar[RefusalGuard | None] = ContextVar("holdfast_refusal_guard", default=None)


class _Stopped(BaseException):
    """Carries a TerminalError past middleware, which would catch it and try again."""


@dataclass(frozen=True)
class ToolCall:
    id: str
    is_at_most_once: bool
    arguments: Callable[[Any, RunnableConfig], Arguments]
    """A function of the step's state and config."""


@dataclass
class Work:
    """A function that runs as a step, and as a further step after each answer to its interrupts."""

    name: str
    function: Function
    input: Loan
    context: Loan
    config: RunnableConfig
    policy: NodePolicy
    answers: Answers
    task_id: str
    """Replaces LangGraph's random id, which functions use as an idempotency key."""
    raises: tuple[type[Exception], ...]
    observer: type[UsageReporter] | None
    """The handler for the function's model calls. A tool has none, which spares LangChain's work for callbacks."""
    records_custom: bool
    options: AgentOptions
    nested: bytes = b""
    """The checkpoints of nested graphs at the latest interrupt."""
    tool_call: ToolCall | None = None
    validated: dict[str, bytes] = field(default_factory=dict)
    """The ``arguments`` of an earlier outcome."""
    catches: Catches = ()
    is_in_step: bool = False
    """Whether a step has been issued, and has not returned an outcome."""
    executed: NestedCheckpoints | None = None
    """The checkpoints of that step's latest execution, unless an earlier attempt of the handler has run it."""

    @property
    def place(self) -> str:
        """Identifies the work in its thread, also in a run that continues this one."""
        namespace = self.config.get("configurable", {})["checkpoint_ns"]
        return f"{namespace} {self.name} {self.tool_call.id if self.tool_call else ''}"

    def latest_nested(self) -> bytes | None:
        """Return the checkpoints of nested graphs, or None if they are unknown: a step's failure records none."""
        if not self.is_in_step:
            return self.nested
        return None if self.executed is None else self.executed.latest()

    async def execute(self) -> bytes | Exception:
        """Call the function, and return the encoded outcome, or why that can't be recorded."""
        async with self.input.draft() as state, self.context.draft() as context:
            return await self._execute(state, context)

    async def _execute(self, state: Draft, context: Draft) -> bytes | Exception:
        edits, nested = MessageEdits(state.value), NestedCheckpoints(self.nested)
        self.executed = nested
        writes: list[tuple[str, Any]] = []
        custom: list[Any] = []
        config = self._config(context.value, nested, writes, custom)
        call = self.tool_call
        options = AgentOptions() if call and call.is_at_most_once else self.options  # Such a step never runs again.
        tools = InnerToolCalls(nested, self.answers, options, call.id if call else None)
        if not began_on_earlier_sdk(AGENT_RULES):  # Its tools' interrupts have been recorded under other ids.
            config.get("configurable", {})[private.TOOL_CALL_HOOK] = tools
        var_child_runnable_config.set(config)
        if not (began_on_earlier_sdk(AGENT_RULES) or is_handler_code(self.options, VALIDATION)):
            config.get("configurable", {})[private.ARGUMENTS_HOOK] = StepArguments(nested, self.validated)
            if call and not self.validated and (arguments := call.arguments(state.value, config)).need_record:
                with suppress(Exception):  # The tool raises it again, unless middleware corrects the call.
                    return encode({"arguments": {arguments.key: arguments.record()}})

        def write(outcome: dict[str, Any]) -> bytes:
            if "interrupts" in outcome or "invalid" in outcome:  # The next execution makes the changes again.
                outcome |= nested.outcome()
            else:
                outcome["writes"] = [each for each in writes if each[0] not in private.STATUS_CHANNELS]
                outcome |= {"messages": edits.edited(), "context": context.commit(), "state": state.commit()}
                name_result(outcome.get("result"))
            outcome["custom"] = custom
            return encode({key: value for key, value in outcome.items() if key == "result" or value})

        try:
            # LangGraph ignores assignments to the fields of a state, unless the node returns them.
            has_fields = isinstance(state.value, dict | BaseModel) or is_dataclass(state.value)
            given = copy.copy(state.value) if has_fields else state.value
            return record(write, await state.watch(context.watch(self._call(given, config, tools))))
        except InvalidValue as error:  # The result of an inner node or tool can't be recorded.
            return error
        finally:
            edits.undo()

    async def _call(self, state: Any, config: RunnableConfig, tools: InnerToolCalls) -> dict[str, Any]:
        _REFUSAL_GUARD.set(RefusalGuard(self.answers.refused_routes) if self.answers.refused_routes() else None)
        _TOOL_GUARD.set(partial(self._check_execution, itertools.count()))
        try:
            try:
                result = await self.function(state, config)
            except Exception:
                await tools.wait()
                raise
        except _Stopped as stopped:
            raise stopped.args[0] from None
        except InterruptSkipped:
            return self._refused("it was stopped because it no longer asks")
        except ParentCommand as bubble:
            return {"command": bubble.args[0]}
        except GraphInterrupt as bubble:
            if not bubble.args[0]:
                raise breakpoints_refused(f"a graph that {self.name} calls", UsageError) from None
            return {"interrupts": list(bubble.args[0]), "route": route_of(bubble)}
        except Exception as error:
            if is_invalid_resume(error):
                return {"invalid": [self.answers.invalid_answer(), str(error)]}
            if isinstance(error, self.catches) and not isinstance(error, UsageError | NotDurable):
                return {"error": describe(error, self.catches)}
            if self._is_terminal(error):
                raise as_terminal(error, status_of(error) or FRAMEWORK_ERROR_CODE) from error
            raise
        if self.answers.unread_objections():
            raise self.answers.objection_ignored()
        return {"result": result}

    def _refused(self, reason: str) -> dict[str, Any]:
        """Return the outcome of a tool that can't be given its refusal. For a node, raise TerminalError."""
        if (call := self.tool_call) is None:
            raise TerminalError(f"the request of {self.name} was refused, and {reason}", code=REFUSED_CODE)
        text = "The call was not run, because its request for approval was refused."
        return {"result": ToolMessage(text, tool_call_id=call.id, name=self.name, status="error", id=self.task_id)}

    def _check_execution(self, executions: Iterator[int]) -> None:
        if next(executions) and self.tool_call is not None and self.tool_call.is_at_most_once:
            raise _Stopped(repetition_refused(self.name))
        if self.answers.has_unread_review():
            raise _Stopped(self.answers.objection_ignored())

    def _is_terminal(self, error: Exception) -> bool:
        if isinstance(error, FinalError | RetryableError | UsageError | InvalidValue):
            return False
        if self.policy.retries:
            return not self.policy.covers(error)
        if isinstance(error, ModelError):
            return not error.is_retryable and status_of(error) is None  # The status is classified as for any model.
        repeated = (GraphRecursionError, InvalidUpdateError, OutputParserException, *self.raises)
        return isinstance(error, repeated) or type(error).__module__.startswith("langchain.agents.")

    def _config(
        self, context: Any, nested: NestedCheckpoints, writes: list[tuple[str, Any]], custom: list[Any]
    ) -> RunnableConfig:
        outer = self.config.get("configurable", {})
        runtime: Runtime[Any] = outer[private.RUNTIME]
        assert runtime.execution_info is not None, "LangGraph sets it for each task"
        runtime = runtime.override(
            context=context,
            stream_writer=custom.append if self.records_custom else _discard,
            execution_info=runtime.execution_info.patch(task_id=self.task_id),
        )
        configurable = {
            key: value for key, value in outer.items() if not key.startswith("__") or key in private.READ_ONLY_KEYS
        } | {
            "checkpoint_ns": STEP_NAMESPACE,
            "checkpoint_map": {},
            private.TASK_ID: self.task_id,
            private.RUNTIME: runtime,
            private.SEND: writes.extend,
            private.SCRATCHPAD: private.scratchpad(outer[private.SCRATCHPAD], self.answers.next_answer),
            private.CHECKPOINTER: nested,
            private.RESUMING: True,
            private.CALL: _NestedTasks(self.answers),
        }
        callbacks = step_callbacks(self.config, self.observer)
        return {**self.config, "callbacks": callbacks, "configurable": configurable}


class _NestedTasks:
    """Runs each ``@task`` that a step calls as a nested graph, so that its result is among the nested checkpoints."""

    def __init__(self, answers: Answers) -> None:
        self._answers = answers
        self._loop = asyncio.get_running_loop()
        self._numbers = itertools.count()

    def __call__(self, function: Any, arguments: tuple[Any, Any], *, callbacks: Any, **policies: Any) -> Any:
        config = get_config()
        outer = config.get("configurable", {})
        configurable = outer | {
            "checkpoint_ns": f"{STEP_NAMESPACE}|task:{next(self._numbers)}",
            private.SCRATCHPAD: private.scratchpad(outer[private.SCRATCHPAD], self._answers.next_answer),
            _START_TASK: lambda: task(function, **policies)(*arguments[0], **arguments[1]),
        }
        call = _task_graph.ainvoke(True, {**config, "callbacks": callbacks, "configurable": configurable})
        try:
            return asyncio.get_running_loop().create_task(call)
        except RuntimeError:  # The caller is a plain function, in a thread.
            return asyncio.run_coroutine_threadsafe(call, self._loop)


async def _run_task(_: bool, config: RunnableConfig) -> Any:
    MAY_BLOCK.set(False)  # A thread may have started it, but it runs on the event loop.
    return await config.get("configurable", {})[_START_TASK]()


_task_graph = cast("Any", entrypoint()(_run_task))


def guard_tool(tool: Any) -> Any:
    """Return the tool that middleware may execute in place of ``tool``. End the step if it must not run."""
    if (guard := _TOOL_GUARD.get()) is not None:
        guard()
    return guard_runnable(tool)


def guard_runnable(runnable: Runnable[Any, Any]) -> Runnable[Any, Any]:
    """In a step: return a runnable that can't skip a refused ``interrupt``."""
    guard = _REFUSAL_GUARD.get()
    return runnable if guard is None else private.with_functions(runnable, guard.wrap)


def guard_function(function: Callable[..., Any]) -> Callable[..., Any]:
    """Like `guard_runnable`, for the function of a task."""
    guard = _REFUSAL_GUARD.get()
    return function if guard is None else guard.wrap(function)


def breakpoints_refused(graph: str, kind: type[Exception]) -> Exception:
    return kind(
        f"{graph} has interrupt_before or interrupt_after, which are not supported: call interrupt() in the node, or "
        "use HumanInTheLoopMiddleware"
    )


def _discard(_: object) -> None:
    """The stream writer of a run that does not stream custom items."""
