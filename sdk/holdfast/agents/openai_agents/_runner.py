"""Runs the copies of agents with the SDK's own runner, and resumes them after each round of approvals."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Generator
from contextlib import AbstractAsyncContextManager, AbstractContextManager, aclosing, contextmanager, nullcontext
from contextvars import ContextVar
from typing import Any, cast

from agents import Agent, AgentsException, RunResult, RunResultStreaming, RunState, StreamEvent, ToolApprovalItem

from holdfast import UsageError
from holdfast.adapters import current_context, inline_executor
from holdfast.agents._recording.errors import terminal_errors
from holdfast.agents._turn import ApprovalRequest
from holdfast.agents.openai_agents._agents import AgentCopies
from holdfast.agents.openai_agents._internals import AgentRunner, get_default_agent_runner, set_default_agent_runner
from holdfast.agents.openai_agents._run import INPUT_CHECKS, AgentRun
from holdfast.agents.openai_agents._session import StepSession
from holdfast.agents.openai_agents._tools import json_arguments
from holdfast.errors import Suspended

_ACTIVE: ContextVar[DurableRunner | None] = ContextVar("holdfast_durable_runner", default=None)
_KEPT_IN_STATE = ("previous_response_id", "conversation_id")
"""The arguments of a run that its ``RunState`` holds, in their latest version."""


class _Dispatcher(AgentRunner):
    """The process's runner. ``Agent.as_tool`` passes the original agent to ``Runner``, and only here can the adapter
    replace it with its copy. Any call from outside a durable run goes to the runner that was installed before."""

    def __init__(self, previous: AgentRunner) -> None:
        self.previous = previous

    def _runner(self) -> Any:
        active = _ACTIVE.get()
        return self.previous if active is None or current_context() is None else active

    async def run(self, starting_agent: Any, input: Any, **kwargs: Any) -> Any:
        return await self._runner().run(starting_agent, input, **kwargs)

    def run_streamed(self, starting_agent: Any, input: Any, **kwargs: Any) -> Any:
        return self._runner().run_streamed(starting_agent, input, **kwargs)

    def run_sync(self, starting_agent: Any, input: Any, **kwargs: Any) -> Any:
        return self.previous.run_sync(starting_agent, input, **kwargs)


class DurableRunner:
    """Runs an agent in a handler, and the agents that are its tools."""

    def __init__(self, run: AgentRun) -> None:
        self._run = run
        self._copies = AgentCopies(run)
        if not isinstance(dispatcher := get_default_agent_runner(), _Dispatcher):
            set_default_agent_runner(dispatcher := _Dispatcher(dispatcher))
        self.sdk: Any = dispatcher.previous

    async def run(self, agent: Agent[Any], input: Any, **options: Any) -> RunResult:
        async with self.keeping_late_changes():
            with self._ending(), self.running():
                twin, options = self._prepare(agent, input, options)
                result: RunResult = await self.sdk.run(twin, input, **options)
                while result.interruptions:
                    result = await self.sdk.run(twin, await self.decide(result), **resumed(options))
        return result

    def run_streamed(self, agent: Agent[Any], input: Any, **options: Any) -> DurableStream:
        ending = self._ending()
        with self.running():
            return DurableStream(self, *self._prepare(agent, input, options), input, ending)

    def keeping_late_changes(self) -> AbstractAsyncContextManager[None]:
        return self._run.failures.run.keeping_late_changes()

    def _ending(self) -> AbstractContextManager[None]:
        """Return a block that ends the run's MCP sessions. An agent that is a tool leaves them to the outer one."""
        return nullcontext() if _ACTIVE.get() is self else self._run.scope.ending()

    async def decide(self, result: RunResult | RunResultStreaming) -> RunState[Any]:
        """Wait for the decisions on the interruptions of a run, and return the state from which it continues."""
        calls = result.interruptions
        with self._run.failures.watching():
            asked = [self._run.steps.approve(_request(call), call.call_id or "") for call in calls]
            decisions = await asyncio.gather(*asked)
        state = result.to_state()
        for call, decision in zip(calls, decisions, strict=True):
            if not decision.approved:
                state.reject(call, rejection_message=decision.reason or None)
            elif decision.value is None:
                state.approve(call)
            else:  # The SDK can't edit a call, and its original arguments have not been approved.
                state.reject(call, rejection_message=f"The call was not run. The reviewer answered: {decision.value}")
        return state

    @contextmanager
    def running(self) -> Generator[None]:
        """Run code of the SDK, whose tasks inherit these settings."""
        token, checks = _ACTIVE.set(self), INPUT_CHECKS.set([])
        run = self._run.failures.run
        try:
            with self._run.scope.entered(), run.entered(), inline_executor(), terminal_errors(AgentsException):
                try:
                    yield
                except Exception:
                    self._run.failures.check()
                    raise
                self._run.failures.check()
        finally:
            _ACTIVE.reset(token)
            INPUT_CHECKS.reset(checks)

    def _prepare(self, agent: Agent[Any], input: Any, options: dict[str, Any]) -> tuple[Agent[Any], dict[str, Any]]:
        with self._run.failures.watching():
            if isinstance(input, RunState):
                raise UsageError("a durable agent is not resumed with a RunState: it waits, so resolve the approval")
            options = options | {"run_config": self._copies.config(options.get("run_config"))}
            if options.get("session") is not None:
                options["session"] = StepSession(options["session"], self._run)
            return self._copies.agent(agent), options


class DurableStream:
    """The result of `DurableAgent.run_streamed`. It has the attributes of the SDK's ``RunResultStreaming``."""

    def __init__(
        self,
        runner: DurableRunner,
        agent: Agent[Any],
        options: dict[str, Any],
        input: Any,
        ending: AbstractContextManager[None],
    ) -> None:
        self._runner = runner
        self._ending = ending
        self._agent = agent
        self._options = options
        self._result: RunResultStreaming = runner.sdk.run_streamed(agent, input, **options)
        self._is_cancelled = False

    def __getattr__(self, name: str) -> Any:
        return getattr(self._result, name)

    def cancel(self, mode: Any = "immediate") -> None:
        """Stop the run, as the SDK's method does."""
        self._is_cancelled = True
        self._result.cancel(mode)

    def stream_events(self) -> AsyncIterator[StreamEvent]:
        """Yield the run's events, also on replay, and wait for its approvals. Each text is a single delta, which
        arrives when the model's step ends. Its tokens go to the invocation's stream."""
        return _Events(self._events())

    async def _events(self) -> AsyncGenerator[StreamEvent]:
        ending, self._ending = self._ending, nullcontext()
        with ending:
            while True:
                async with aclosing(cast("AsyncGenerator[StreamEvent]", self._result.stream_events())) as events:
                    while True:
                        async with self._runner.keeping_late_changes():
                            with self._runner.running():  # The caller's code between two events is not part of the run.
                                event = await anext(events, None)
                        if event is None:
                            break
                        yield event
                if self._is_cancelled or not self._result.interruptions:
                    return
                with self._runner.running():
                    state = await self._runner.decide(self._result)
                    self._result = self._runner.sdk.run_streamed(self._agent, state, **resumed(self._options))


class _Events(AsyncIterator[StreamEvent]):
    """The events of a run. Unlike a generator, it can be closed while a task of a suspended handler waits in it."""

    def __init__(self, events: AsyncGenerator[StreamEvent]) -> None:
        self._events = events

    async def __anext__(self) -> StreamEvent:
        return await anext(self._events)

    async def aclose(self) -> None:
        try:
            current_context()
        except Suspended:  # The handler's loop closes the generator. The SDK would log any exception from here.
            return
        await self._events.aclose()


def resumed(options: dict[str, Any]) -> dict[str, Any]:
    """Return the arguments with which a run continues from its state."""
    return {name: value for name, value in options.items() if name not in _KEPT_IN_STATE}


def _request(call: ToolApprovalItem) -> ApprovalRequest:
    return ApprovalRequest(call.qualified_name or call.name or "tool", json_arguments(call.arguments))
