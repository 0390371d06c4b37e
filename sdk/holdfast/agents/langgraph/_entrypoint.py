"""Runs the body of an ``@entrypoint`` in the handler, with each ``@task`` and each use of the store as a step.

LangGraph requires a body to be deterministic, because it runs it again after an interrupt, with the saved results of
its tasks. The same is done here. A plain ``def`` body can't block the handler's event loop, so it is also run again
whenever it needs the result of an unfinished task. That unwinds it through its ``finally`` and ``except`` clauses,
although nothing has failed, so whatever it does from then on in that pass is void.
"""

# LangGraph's annotations leave out many type arguments, and some of its packages are not marked as typed.
# pyright: reportMissingTypeStubs=false, reportUnknownArgumentType=false, reportUnknownLambdaType=false
# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable, Iterable
from functools import partial
from inspect import iscoroutinefunction
from typing import Any, cast

from langchain_core.runnables import Runnable, RunnableConfig
from langchain_core.runnables.config import var_child_runnable_config
from langgraph.checkpoint.base import BaseCheckpointSaver
from langgraph.config import get_config
from langgraph.errors import GraphInterrupt, is_invalid_resume
from langgraph.runtime import Runtime
from langgraph.store.base import BaseStore, Op, Result

import holdfast.agents.langgraph._internals as private
from holdfast import UsageError
from holdfast.adapters import began_on_earlier_sdk
from holdfast.agents._recording.values import decode, encode
from holdfast.agents._shared_data.data import copy_data
from holdfast.agents._shared_data.own_code import watch_code
from holdfast.agents._steps import record
from holdfast.agents.langgraph._callbacks import CallGuard, callbacks_with
from holdfast.agents.langgraph._checkpoints import MAY_BLOCK
from holdfast.agents.langgraph._execution import guard_function
from holdfast.agents.langgraph._interrupts import Answers
from holdfast.agents.langgraph._options import NodePolicy
from holdfast.agents.langgraph._run import OPAQUE, run_of


class _Blocked(BaseException):
    """Ends a pass of a plain ``def`` body, which needs a result that is not there yet."""


class _TaskResult:
    """The future that a plain ``def`` body gets from a task."""

    def __init__(self, future: asyncio.Future[Any], block: Callable[[asyncio.Future[Any]], None]) -> None:
        self._future = future
        self._block = block

    def done(self) -> bool:
        return self._future.done()

    def result(self) -> Any:
        if not self._future.done():
            self._block(self._future)
            raise _Blocked
        return copy_data(self._future.result(), OPAQUE)


class Entrypoint:
    """One call of an entrypoint, which consists of one or more passes through its body."""

    def __init__(self, name: str, body: Runnable[Any, Any], policy: NodePolicy, config: RunnableConfig) -> None:
        """``policy`` applies to the tasks that have none of their own."""
        self._body = body
        self._policy = policy
        self._config = config
        self._outer = config.get("configurable", {})
        self._run = run_of(config)
        self._answers = Answers(self._run.steps, name)
        self._operations: list[tuple[str, asyncio.Future[Any]]] = []  # the name and result of each, in order
        self._position = 0  # the number of operations in this pass
        self._awaited: asyncio.Future[Any] | None = None  # the result for which this pass has been ended
        self._written = 0  # the number of custom items in all passes

    async def run(self, value: Any) -> Any:
        with self._run.failures.watching():
            while True:
                config = self._config_of_pass()
                var_child_runnable_config.set(config)
                try:
                    result = await self._body.ainvoke(copy_data(value, OPAQUE), config)
                    if not self._is_void():
                        return result
                except _Blocked:
                    assert self._awaited is not None, "it is set before the body is ended"
                except Exception as error:  # noqa: BLE001 - it is raised again, unless it is an interrupt or void
                    if not self._is_void():
                        await self._answer(error)
                        continue
                await asyncio.gather(cast("asyncio.Future[Any]", self._awaited), return_exceptions=True)

    async def _answer(self, error: Exception) -> None:
        """Wait for the answers to the interrupts with which a pass has ended. Raise any other error."""
        if isinstance(error, GraphInterrupt):
            await self._answers.ask(error.args[0])
        elif is_invalid_resume(error):
            await self._answers.ask_again(self._answers.invalid_answer(), str(error))
        else:
            raise error

    def _block(self, future: asyncio.Future[Any]) -> None:
        if not self._is_void():
            self._awaited = future

    def _is_void(self) -> bool:
        """Return whether this pass has been ended. An earlier SDK may have recorded what the body did afterwards."""
        if self._awaited is None:
            return False
        return not began_on_earlier_sdk() or self._run.steps.ctx.patched("(void passes of an entrypoint)")

    def _config_of_pass(self) -> RunnableConfig:
        self._position, self._awaited = 0, None
        runtime: Runtime[Any] = self._outer[private.RUNTIME]
        numbers = itertools.count()

        def write_once(item: Any) -> None:
            if next(numbers) == self._written and self._awaited is None:
                self._written += 1
                runtime.stream_writer(item)

        configurable = self._outer | {
            private.CALL: self._call_task,
            private.CHECKPOINTER: _GraphGuard(),
            private.SCRATCHPAD: private.scratchpad(self._outer[private.SCRATCHPAD], self._answers.next_answer),
            private.RUNTIME: runtime.override(
                previous=copy_data(runtime.previous, OPAQUE),
                store=None if runtime.store is None else _StepStore(runtime.store, self._use_store),
                stream_writer=write_once,
            ),
        }
        return {**self._config, "callbacks": callbacks_with(self._config, CallGuard()), "configurable": configurable}

    def _start_once(self, name: str, start: Callable[[], asyncio.Future[Any]]) -> Any:
        """Return a future for the next operation of the body. Only the first pass that reaches it starts it."""
        if self._is_void():
            raise _Blocked
        if self._position == len(self._operations):
            self._operations.append((name, start()))
        started, future = self._operations[self._position]
        if started != name:
            raise UsageError(
                f"an entrypoint called {name} where it had called {started} before, so it is not deterministic: move "
                "what varies, such as the time or a random number, into a function that is decorated with @task"
            )
        self._position += 1
        return (
            _TaskResult(future, self._block)
            if private.is_plain_function(self._body)
            else asyncio.create_task(_copied(future))
        )

    def _call_task(self, function: Any, arguments: tuple[Any, Any], *, callbacks: Any, **policies: Any) -> Any:
        name: str = getattr(function, "__name__", None) or getattr(function, "func", type(function)).__name__
        policy = NodePolicy(policies["retry_policy"] or self._policy.retries, policies["timeout"])
        if problem := policy.problem():
            raise UsageError(f"the task {name} {problem}")

        async def execute(given: tuple[Any, Any], _: RunnableConfig) -> Any:
            watch_code(function)
            call = partial(guard_function(function), *given[0], **given[1])
            MAY_BLOCK.set(not iscoroutinefunction(function))
            result = call() if iscoroutinefunction(function) else await asyncio.to_thread(call)
            MAY_BLOCK.set(False)
            return await result if asyncio.iscoroutine(result) else result

        async def step(*args: Any, **kwargs: Any) -> Any:
            return await self._run.node(
                name, execute, value=(args, kwargs), config=get_config(), policy=policy, is_router=False
            )

        step.__name__ = name
        schedule = self._outer[private.CALL]  # LangGraph reports the task in the graph's stream.
        return self._start_once(name, lambda: schedule(step, copy_data(arguments, OPAQUE), callbacks=callbacks))

    def _use_store(self, operations: list[Op]) -> Any:
        async def execute() -> bytes | Exception:
            return record(encode, await self._outer[private.RUNTIME].store.abatch(operations))

        async def step() -> Any:
            with self._run.failures.watching():
                return decode(await self._run.steps.other("store", execute))

        return self._start_once("the store", lambda: asyncio.create_task(step()))


class _StepStore(BaseStore):
    """The store in the body of an entrypoint."""

    def __init__(self, store: BaseStore, use: Callable[[list[Op]], Any]) -> None:
        self.supports_ttl, self.ttl_config = store.supports_ttl, store.ttl_config
        self._use = use

    def batch(self, ops: Iterable[Op]) -> list[Result]:
        future = self._use(copy_data(list(ops)))
        if not isinstance(future, _TaskResult):
            raise UsageError("an async entrypoint can't block on the store: await its methods, such as aget and aput")
        return cast("list[Result]", future.result())

    async def abatch(self, ops: Iterable[Op]) -> list[Result]:
        return cast("list[Result]", await self._use(copy_data(list(ops))))


class _GraphGuard(BaseCheckpointSaver[int]):
    """Refuses a graph that the body calls directly. Such a graph starts by reading its checkpoint."""

    def get_tuple(self, config: RunnableConfig) -> None:
        raise UsageError(
            "an entrypoint calls a graph directly, and each replay would repeat its nodes: call the graph in a "
            "function that is decorated with @task"
        )

    async def aget_tuple(self, config: RunnableConfig) -> None:
        self.get_tuple(config)


async def _copied(future: asyncio.Future[Any]) -> Any:
    """Return a copy of the result, because a later pass needs it unchanged."""
    return copy_data(await asyncio.shield(future), OPAQUE)
