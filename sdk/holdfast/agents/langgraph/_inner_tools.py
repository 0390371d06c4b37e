"""Keeps the results of the tool calls that a ``ToolNode`` makes inside a step, as when a node's function calls one.

A step can't start other steps. Instead each result joins the step's nested checkpoints, so that a failure or an
interrupt of one tool does not repeat its neighbours. Each call gets a checkpoint namespace of its own, because
LangGraph numbers interrupts and nested graphs within a namespace, and a skipped call would shift those numbers.
"""

# LangGraph's annotations leave out many type arguments, and some of its packages are not marked as typed.
# pyright: reportMissingTypeStubs=false, reportUnknownArgumentType=false, reportUnknownLambdaType=false
# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Generator, Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

from langchain_core.runnables.config import var_child_runnable_config
from langgraph.errors import ParentCommand

import holdfast.agents.langgraph._internals as private
from holdfast import InvalidValue, TerminalError
from holdfast.agents._options import AgentOptions, tool_options
from holdfast.agents._recording.errors import FRAMEWORK_ERROR_CODE
from holdfast.agents._recording.values import decode, encode
from holdfast.agents._steps import call_identity
from holdfast.agents.langgraph._checkpoints import STEP_NAMESPACE, NestedCheckpoints
from holdfast.agents.langgraph._interrupts import Answers


class InnerToolCalls:
    """The `ToolCallHook` of one execution of a step."""

    def __init__(
        self, nested: NestedCheckpoints, answers: Answers, options: AgentOptions, own_call: str | None
    ) -> None:
        """``own_call`` is the id of the tool call that is the step itself, if it is one."""
        self._nested = nested
        self._answers = answers
        self._options = options
        self._own_call = own_call
        self._numbers: dict[str, Iterator[int]] = {}  # for equal calls
        self._running: set[asyncio.Future[None]] = set()

    def run(self, node: Any, call: Any, runtime: Any, execute: Callable[[Any], Any]) -> Any:
        if (namespace := self._namespace(call, runtime)) is None:
            return execute(runtime)
        if (found := self._nested.tool_result(namespace, call["id"] or "")) is not None:
            return _result(found, call)
        with self._entered(namespace, runtime) as inner:
            return self._keep(namespace, call, execute(inner))

    async def arun(self, node: Any, call: Any, runtime: Any, execute: Callable[[Any], Awaitable[Any]]) -> Any:
        if (namespace := self._namespace(call, runtime)) is None:
            return await execute(runtime)
        if (found := self._nested.tool_result(namespace, call["id"] or "")) is not None:
            return _result(found, call)
        self._running.add(ended := asyncio.get_running_loop().create_future())
        try:
            with self._entered(namespace, runtime) as inner:
                return self._keep(namespace, call, await execute(inner))
        finally:
            self._running.discard(ended)
            ended.set_result(None)

    async def wait(self) -> None:
        """Wait for the calls that still run, which the next execution would otherwise start again."""
        loop = asyncio.get_running_loop()
        if running := [each for each in list(self._running) if each.get_loop() is loop]:
            await asyncio.wait(running)

    def _namespace(self, call: Any, runtime: Any) -> str | None:
        """Return the namespace of a call, or None for the step's own. Raises TerminalError."""
        outer: str = runtime.config["configurable"]["checkpoint_ns"]
        if outer == STEP_NAMESPACE and (call["id"] or "") == self._own_call:
            return None
        if tool_options(self._options, call["name"]).get("at_most_once"):
            raise TerminalError(
                f"the at-most-once tool {call['name']} was called inside another step, which may run again: add its "
                "ToolNode to the graph as a node",
                code=FRAMEWORK_ERROR_CODE,
            )
        place = f"{outer}|tool:{call_identity('', call['name'], call['args']).strip()}"
        return f"{place}-{next(self._numbers.setdefault(place, itertools.count()))}"

    @contextmanager
    def _entered(self, namespace: str, runtime: Any) -> Generator[Any]:
        outer = runtime.config["configurable"]
        scratchpad = private.scratchpad(outer[private.SCRATCHPAD], self._answers.next_answer)
        config = runtime.config | {"configurable": outer | {"checkpoint_ns": namespace, private.SCRATCHPAD: scratchpad}}
        token = var_child_runnable_config.set(config)
        try:
            yield replace(runtime, config=config)
        except ParentCommand as bubble:
            if bubble.args[0].graph == namespace:
                bubble.args = (replace(bubble.args[0], graph=outer["checkpoint_ns"]),)
            raise
        finally:
            var_child_runnable_config.reset(token)

    def _keep(self, namespace: str, call: Any, result: Any) -> Any:
        if self._answers.unread_objections(namespace):
            raise self._answers.objection_ignored()
        try:
            content = encode({"result": result})
        except InvalidValue as error:  # That matters only if the step runs again.
            content = encode({"problem": str(error)})
        self._nested.put_tool_result(namespace, call["id"] or "", content)
        return result


def _result(content: bytes, call: Any) -> Any:
    kept = decode(content)
    if "problem" in kept:
        raise InvalidValue(f"the tool {call['name']} has returned, and is not run again: {kept['problem']}")
    return kept["result"]
