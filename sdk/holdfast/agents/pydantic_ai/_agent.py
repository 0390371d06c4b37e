"""`DurableAgent`, which adds the durability capability to each run that a handler starts.

All of an agent's entry points go through ``iter``. The capability is added per run, so the user's agent is not changed.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any, Unpack

from pydantic_ai import AgentRun, DeferredToolRequests
from pydantic_ai.agent import AbstractAgent, WrapperAgent
from pydantic_ai.capabilities import ReinjectSystemPrompt
from pydantic_ai.durable_exec import NON_RETRYABLE_ERRORS, replay_scope
from pydantic_ai.exceptions import AgentRunError, FallbackExceptionGroup, UserError
from pydantic_ai.messages import (
    BinaryContent,
    ModelMessage,
    ModelMessagesTypeAdapter,
    ModelRequest,
    ModelResponse,
    TextPart,
    ToolCallPart,
    ToolReturnPart,
    UserPromptPart,
)
from pydantic_ai.output import OutputDataT
from pydantic_ai.tools import AgentDepsT
from pydantic_ai.toolsets import FunctionToolset
from pydantic_core import to_json

from holdfast import Context, DefinitionError, UsageError
from holdfast.adapters import StepThreads, current_context, draw_id, inline_executor, is_in_step
from holdfast.agents._files import File, Message
from holdfast.agents._mcp.scopes import Scope
from holdfast.agents._nesting import check_nesting
from holdfast.agents._options import AgentOptions, check_options
from holdfast.agents._recording.errors import as_terminal, terminal_errors
from holdfast.agents._shared_data.late_changes import SharingRun
from holdfast.agents._steps import APPROVER, AgentSteps
from holdfast.agents._turn import Approver, TurnResult, TurnRunner
from holdfast.agents._turns.turn_arguments import TurnsWithArguments
from holdfast.agents._turns.unanswered import UnansweredTurn, lacks_results, note_result
from holdfast.agents.pydantic_ai._capability import Durability
from holdfast.agents.pydantic_ai._failures import unsendable_result
from holdfast.agents.pydantic_ai._history import turn_result
from holdfast.agents.pydantic_ai._internals import guard_error_hooks, guard_models
from holdfast.agents.pydantic_ai._mcp import patch_toolsets
from holdfast.agents.pydantic_ai._timestamps import stabilize

TOOL_THREADS_MIN = 64
"""How many plain ``def`` tools can run at once in a process, however low its ``step_threads`` is."""

_THREADS = StepThreads("tools", TOOL_THREADS_MIN, calls_functions=True)
"""Without an executor, Pydantic AI starts threads through anyio, which a handler refuses. With one it asks the event
loop, which calls instructions and hooks inline in a handler, and gives a tool a thread in a step."""

guard_models()
patch_toolsets()
guard_error_hooks()


def durable(
    agent: AbstractAgent[AgentDepsT, OutputDataT], /, **options: Unpack[AgentOptions]
) -> DurableAgent[AgentDepsT, OutputDataT]:
    """Return an agent whose model calls and tool calls are steps when it runs in a handler::

        assistant = durable(Agent("openai:gpt-5", tools=[weather]), tool_timeout="1m")

    It has the methods of the given agent, which is not changed. Raises DefinitionError for invalid options.
    """
    return DurableAgent(agent, options)


class DurableAgent(WrapperAgent[AgentDepsT, OutputDataT]):
    """The result of `durable`. Outside of a handler it runs like the agent that it wraps."""

    takes_files = True

    def __init__(self, agent: AbstractAgent[AgentDepsT, OutputDataT], options: AgentOptions) -> None:
        if isinstance(agent, DurableAgent):
            raise DefinitionError("this agent is durable already: pass all options to one call of durable")
        if not isinstance(agent, AbstractAgent):  # pyright: ignore[reportUnnecessaryIsInstance]
            raise DefinitionError(f"durable takes an Agent of Pydantic AI, got {agent!r}")
        check_options(options)
        super().__init__(agent)
        self._options = options

    async def __aenter__(self) -> AbstractAgent[AgentDepsT, OutputDataT]:
        """Return this agent. The base class returns the wrapped one, which is not durable and suits only a step."""
        wrapped = await super().__aenter__()
        return wrapped if is_in_step() else self

    async def run_turn(
        self, ctx: Context, history: Sequence[Any], message: Message, approve: Approver, **arguments: Any
    ) -> TurnResult:
        """Run one turn of a conversation; see `TurnRunner`."""
        if history:  # It may lack the first turn, which holds the system prompt.
            arguments["capabilities"] = [ReinjectSystemPrompt(id=None), *arguments.get("capabilities", ())]
        messages = ModelMessagesTypeAdapter.validate_json(to_json(history))
        prompt = message if isinstance(message, str) else [_content(part) for part in message]
        token = APPROVER.set(approve)
        try:
            result: Any = await self.run(prompt, message_history=messages, **arguments)
        finally:
            APPROVER.reset(token)
        if isinstance(result.output, DeferredToolRequests):
            names = ", ".join(call.tool_name for call in result.output.calls)
            raise as_terminal(UserError(f"a conversation can't run tools that are executed elsewhere: {names}"))
        return turn_result(history, result)

    def unanswered_items(self, turn: UnansweredTurn) -> list[Any]:
        """Return the messages that a conversation stores for a stopped or failed turn."""
        messages: list[ModelMessage] = [ModelRequest([UserPromptPart(turn.message)])]
        for call in turn.calls:
            messages.append(ModelResponse([ToolCallPart(call.tool, call.arguments, call.id)]))
            messages.append(ModelRequest([ToolReturnPart(call.tool, call.result, call.id)]))
        messages.append(ModelResponse([TextPart(turn.closing)]))
        return list(ModelMessagesTypeAdapter.dump_python(messages, mode="json"))

    def turns(self, arguments: Callable[[Any], Mapping[str, Any]]) -> TurnRunner:
        """Return a runner for a conversation that passes further arguments to ``run``::

            Conversation("chat", assistant.turns(lambda ctx: {"deps": Customer(ctx.key)}))

        ``arguments`` is handler code, and receives the context of the turn.
        """
        return TurnsWithArguments(self.run_turn, arguments, self.unanswered_items)

    @asynccontextmanager
    async def _iter(self, *args: Any, **kwargs: Any) -> AsyncGenerator[AgentRun[AgentDepsT, Any]]:
        ctx = current_context()
        if ctx is None:
            toolsets = [*self.wrapped.toolsets, *(kwargs.get("toolsets") or ())]
            check_nesting(self._options, any(not isinstance(each, FunctionToolset) or each.tools for each in toolsets))
            async with self.wrapped.iter(*args, **kwargs) as run:
                yield run
            return
        steps = AgentSteps(ctx, self._options)
        durability = Durability(steps, kwargs.get("toolsets") or (), kwargs.get("model"))
        kwargs |= {"capabilities": [*(kwargs.get("capabilities") or ()), durability], "infer_name": False}
        if kwargs.get("conversation_id") == "new":
            kwargs["conversation_id"] = str(draw_id(ctx))
        started: AgentRun[AgentDepsT, Any] | None = None
        scope = Scope(ctx)
        async with (sharing := SharingRun()).keeping_late_changes():
            with (
                scope.entered(),
                scope.ending(),
                sharing.entered(),
                terminal_errors(AgentRunError, FallbackExceptionGroup, *NON_RETRYABLE_ERRORS),
                inline_executor(),
                self.using_thread_executor(_THREADS),
                replay_scope(),
            ):
                agent = durability.with_output_steps(self.wrapped, kwargs.get("output_type"))
                try:
                    async with agent.iter(*args, **kwargs) as started:
                        yield started
                except Exception as error:
                    if started is not None:
                        stabilize(started.new_messages(), ctx)
                        _note_results(started)
                        if (failure := unsendable_result(error, started.all_messages())) is not None:
                            raise failure from error
                    raise
                _note_results(started)
                stabilize(started.new_messages() if started.result is None else started.result.new_messages(), ctx)

    @asynccontextmanager
    async def _run_stream(self, *args: Any, **kwargs: Any) -> AsyncGenerator[Any]:
        """Stabilize the messages whenever they are read, because a streamed result offers them before its run ends."""
        result: Any
        async with super().run_stream(*args, **kwargs) as result:
            if (ctx := current_context()) is not None:
                all_messages = result.all_messages

                def stable_messages(**options: Any) -> Any:
                    messages = all_messages(**options)
                    stabilize([message for message in messages if message.run_id == result.run_id], ctx)
                    return messages

                result.all_messages = stable_messages
            yield result

    def _run_sync(self, *args: Any, **kwargs: Any) -> Any:
        _refuse_in_handler("run_sync", "run")
        return super().run_sync(*args, **kwargs)  # pyright: ignore[reportUnknownVariableType]

    def _run_stream_sync(self, *args: Any, **kwargs: Any) -> Any:
        _refuse_in_handler("run_stream_sync", "run_stream")
        return super().run_stream_sync(*args, **kwargs)  # pyright: ignore[reportUnknownVariableType]

    if not TYPE_CHECKING:  # Type checkers keep the signatures of the base class, which change with each release.
        iter = _iter
        run_stream = _run_stream
        run_sync = _run_sync
        run_stream_sync = _run_stream_sync
        compact_history = AbstractAgent.compact_history  # The wrapper's own method would bypass `iter`.


def _content(part: str | File) -> str | BinaryContent:
    """A file's name is not its identifier, which must be unique in the history."""
    if isinstance(part, str):
        return part
    return BinaryContent.narrow_type(BinaryContent(part.data, media_type=part.media_type))


def _note_results(run: AgentRun[Any, Any]) -> None:
    """Take the results of tool calls from a run's messages, where all hooks have been applied to them."""
    if not lacks_results():
        return
    for part in reversed([part for message in run.new_messages() for part in message.parts]):
        if isinstance(part, ToolReturnPart):
            note_result(part.tool_call_id, part.content)


def _refuse_in_handler(method: str, replacement: str) -> None:
    if current_context() is not None:
        raise UsageError(f"{method} can't be durable: use {replacement} in an `async def` handler")
