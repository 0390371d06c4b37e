"""One eager job: it reads its request, and calls the task's function with what a step has."""

from __future__ import annotations

import asyncio
import inspect
import os
from collections.abc import Callable, Generator, Mapping
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from functools import partial
from typing import Any, cast

from holdfast._calls import wire
from holdfast._handler.attempt.callers import body_for
from holdfast._handler.attempt.invocation import CURRENT, Invocation
from holdfast._handler.attempt.output import write_answer
from holdfast._handler.journal.rules import CURRENT_RULES
from holdfast._handler.steps.model.references import STEP_DRAWS
from holdfast._handler.steps.model.resources import (
    OpenResources,
    call_with_unshared,
    call_with_unshared_in_thread,
    needed_by,
)
from holdfast._handler.steps.process.execution import STEP_ATTEMPT
from holdfast._transactions.unrecorded import EAGER_CALLS, UnrecordedCalls
from holdfast.errors import TerminalError
from holdfast.handler import HandlerDefinition
from holdfast.resources import Provider
from holdfast.testing._eager.threads import block_on, call_blocking
from holdfast_proto import admin_pb2 as admin
from holdfast_proto.names.identifiers import INVOCATION_ID_BYTES, encode_invocation_id
from holdfast_proto.protocol_pb2 import InputCommandMessage
from holdfast_proto.system.asyncio_internals import running_loop
from holdfast_proto.system.wall_clock import wall_clock_ms

SENDERS: ContextVar[tuple[HandlerDefinition, ...]] = ContextVar("holdfast_eager_senders", default=())
"""The tasks inside whose eager jobs the calling code runs."""


class _NoJournal:
    """What an `Invocation` reads from its journal."""

    replaying = False
    rules = CURRENT_RULES


class _StepFinder:
    """A context with which a task's handler returns the call of its step, instead of making it."""

    next_recorded_step = None

    def step(self, **options: object) -> Callable[..., Any]:
        return self.run

    async def run(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> partial[Any]:
        return partial(function, *args, **kwargs)


async def read_call(task: HandlerDefinition, body: bytes) -> partial[Any]:
    """Return the call that a worker would make for this body. Raises InvalidValue."""
    args, kwargs = task.parameters.decode(body_for(task.parameters, body, (), CURRENT_RULES))
    call: partial[Any] = await task.function(_StepFinder(), *args, **kwargs)
    return call


class Job:
    """It is scheduled until `run` or `run_async` is called. Both raise the function's exception."""

    def __init__(self, task: HandlerDefinition, call: partial[Any], overrides: Mapping[Provider, Provider]) -> None:
        self._task = task
        self._call = call
        self._overrides = overrides
        self._needed = needed_by(call.func, call.args, call.keywords)
        self.result = b""
        self.state = admin.Invocation(
            id=encode_invocation_id(os.urandom(INVOCATION_ID_BYTES)),
            service=task.service,
            handler=task.name,
            status=admin.SCHEDULED,
            created_at_ms=wall_clock_ms(),
        )

    def run(self) -> None:
        if self._needed or running_loop() is not None:
            block_on(self.run_async())
            return
        with self._as_step():  # Without an event loop, a traceback leads straight from the test to the task.
            value = self._call()
            self._succeed(block_on(value) if inspect.isawaitable(value) else value)

    async def run_async(self) -> None:
        is_async = inspect.iscoroutinefunction(self._call)

        async def call(opened: dict[str, Any]) -> Any:
            if is_async:
                return await self._call(**opened)
            value = await call_blocking(partial(call_with_unshared_in_thread, self._call, (), opened, lambda: None))
            return await value if inspect.isawaitable(value) else value

        # Jobs share no resources, because those belong to an event loop, and the next job may have another one.
        resources = OpenResources(asyncio.get_running_loop(), self._overrides)
        try:
            with self._as_step():
                self._succeed(await call_with_unshared(call, await resources.of(self._needed), only_async=not is_async))
        finally:
            await resources.close()

    def fail(self, error: BaseException) -> None:
        cause = wire.terminal_cause(error) or TerminalError(wire.format_error(error))
        self.state.failure.CopyFrom(wire.to_failure(cause))
        self.state.failed = True
        self._end()

    def _succeed(self, value: Any) -> None:
        self.result = write_answer(
            self._task.output, value, f"the result of {self._task.path}", InputCommandMessage(), CURRENT_RULES
        )
        self._end()

    def _end(self) -> None:
        self.state.status, self.state.completed_at_ms = admin.COMPLETED, wall_clock_ms()

    @contextmanager
    def _as_step(self) -> Generator[None]:
        state = self.state
        state.status, state.attempt = admin.RUNNING, 1
        invocation = Invocation(
            service=state.service,
            handler=state.handler,
            key="",
            id=state.id,
            attempt=1,
            _journal=cast("Any", _NoJournal()),
            created_ms=state.created_at_ms,
            log_level=0,
        )
        values: dict[ContextVar[Any], object] = {
            CURRENT: (invocation, False, 1),
            SENDERS: (*SENDERS.get(), self._task),
            EAGER_CALLS: UnrecordedCalls(),
            STEP_ATTEMPT: 1,  # The sender may be a real step, with its own attempt and draws.
            STEP_DRAWS: None,
        }
        with ExitStack() as stack:
            for variable, value in values.items():
                stack.callback(variable.reset, variable.set(value))
            try:
                yield
            except BaseException as error:
                self.fail(error)
                raise
