"""Runs an agent's model calls and tool calls as steps. An adapter supplies the calls, and serialises their results.

Results are bytes, because the SDK's JSON sorts the keys of objects, and a model reads a tool's result in order.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, TypeAlias, cast

from holdfast import Context, ExceptionType, Limit, RetryPolicy, TerminalError, emit, set_step_details, settle_weight
from holdfast.adapters import skip_frames
from holdfast.agents._approvals import ASKING_AGENT, request_approval
from holdfast.agents._errors import classify_provider_error
from holdfast.agents._items import Text, ToolEnded, ToolStarted, shown_arguments
from holdfast.agents._options import AgentOptions, tool_options
from holdfast.agents._turn import ApprovalRequest, Approver, Decision
from holdfast.context import StepOptions

Call: TypeAlias = Callable[[], Awaitable[bytes]]
Raises: TypeAlias = Sequence[type[Exception] | ExceptionType]

FALLBACK_RETRY = RetryPolicy(max_attempts=3, max_duration="1m")
"""The default policy of a model that has a fallback, which an unlimited policy would never reach."""
CHARACTERS_PER_TOKEN = 4
ESTIMATED_OUTPUT_TOKENS = 500
"""What a model call reserves for its answer under ``token_limit``, until the provider reports the actual amount."""


@dataclass(slots=True)
class _ModelCall:
    """The state of one execution of a model's step."""

    message_id: str | None  # the `Text.message` of its items; None if its text is not emitted
    is_reported: bool = False
    input_tokens: int = 0
    output_tokens: int = 0


_MODEL_CALL: ContextVar[_ModelCall | None] = ContextVar("holdfast_model_call", default=None)

skip_frames("holdfast.agents")


class AgentSteps:
    """The durable operations of an agent in one handler. All methods are handler code, and may run concurrently.

    ``raises`` lists the exceptions that reach the framework with their class when they are no longer retried.
    """

    def __init__(self, ctx: Context, options: AgentOptions, approver: Approver | None = None) -> None:
        """``approver`` replaces `request_approval`, unless the options have one. A conversation passes it."""
        self.ctx = ctx
        self.options = options
        self.streams = options.get("stream", True)
        """Whether the adapter should request the model's answers as streams."""
        self.counts_tokens = options.get("token_limit") is not None
        self._approver = options.get("approve") or approver

    async def model(
        self, name: str, call: Call, *, raises: Raises = (), has_fallback: bool = False, prompt_characters: int = 0
    ) -> bytes:
        """Run a model call as a step, in which it may use `emit_text` and `report_usage`.

        The provider's errors are classified. ``prompt_characters`` is needed only if ``counts_tokens`` is set.
        """
        message_id = f"{self.ctx.random.getrandbits(48):012x}" if self.streams else None

        async def run() -> bytes:
            state = _ModelCall(message_id)
            _MODEL_CALL.set(state)
            try:
                result = await call()
            except Exception as error:
                classified = classify_provider_error(error)
                if classified is error:
                    raise
                raise classified from error
            if not state.is_reported and self.counts_tokens:  # The step has made no request, as some graph nodes do.
                settle_weight(0)
            return result

        limit = self.options.get("token_limit") or self.options.get("model_limit")
        is_named = bool(limit.name if isinstance(limit, Limit) else limit)
        estimate = prompt_characters // CHARACTERS_PER_TOKEN + ESTIMATED_OUTPUT_TOKENS
        return await self.ctx.step(
            name=name,
            type=bytes,
            retry=self.options.get("model_retry") or (FALLBACK_RETRY if has_fallback else None),
            timeout=self.options.get("model_timeout"),
            limit=limit,
            weight=estimate if self.counts_tokens else None,
            raises=raises,
            retry_if=_always if raises else None,
            retry_after=True,
            pause_limit=is_named and not has_fallback,  # The fallback is under the same limit.
        )(run)

    async def tool(self, tool: str, call_id: str, arguments: Any, call: Call, *, raises: Raises = ()) -> bytes:
        """Run a tool call as a step that is named after the tool. ``arguments`` is a JSON value for the stream."""
        async with self.tool_items(tool, call_id, arguments):
            return await self.tool_step(tool, call, raises=raises)

    async def tool_step(self, tool: str, call: Call, *, raises: Raises = ()) -> bytes:
        """Run one step of a tool call that may have several, without emitting items."""

        async def run() -> bytes:
            set_step_details(tool=tool)
            return await call()

        options = cast(
            "StepOptions", {"name": tool, "type": bytes, "raises": raises, **tool_options(self.options, tool)}
        )
        if not options.get("at_most_once"):
            options |= StepOptions(retry_if=_always if raises else None, retry_after=True)
        return await self.ctx.step(**options)(run)

    @asynccontextmanager
    async def tool_items(self, tool: str, call_id: str, arguments: Any) -> AsyncGenerator[None]:
        """Emit the start and the end of a tool call around a block."""
        if not self.streams:
            yield
            return
        await self.ctx.emit(ToolStarted(call_id, tool, shown_arguments(arguments)))
        try:
            yield
        except TerminalError:
            await self.ctx.emit(ToolEnded(call_id, tool, failed=True))
            raise
        await self.ctx.emit(ToolEnded(call_id, tool))

    async def other(self, name: str, call: Call, *, raises: Raises = ()) -> bytes:
        """Run other IO of the framework as a step, such as listing an MCP server's tools, with the tools' defaults."""

        async def run() -> bytes:
            return await call()

        return await self.ctx.step(
            name=name,
            type=bytes,
            retry=self.options.get("tool_retry"),
            timeout=self.options.get("tool_timeout"),
            raises=raises,
            retry_if=_always if raises else None,
        )(run)

    async def approve(self, request: ApprovalRequest) -> Decision:
        """Wait for a person's decision."""
        token = ASKING_AGENT.set(self.options)
        try:
            return await (request_approval(self.ctx, request) if self._approver is None else self._approver(request))
        finally:
            ASKING_AGENT.reset(token)


async def emit_text(text: str) -> None:
    """Emit a fragment of the answer. Do nothing outside of `AgentSteps.model`, or if the agent does not stream."""
    if text and (state := _MODEL_CALL.get()) is not None and state.message_id is not None:
        await emit(Text(text, state.message_id))


def report_usage(model: str | None, input_tokens: int | None, output_tokens: int | None) -> None:
    """Record a response's model and tokens for the timeline and for ``token_limit``. The calls of one step add up.

    Do nothing outside of `AgentSteps.model`. If the provider has reported no tokens, the estimate remains charged.
    """
    if (state := _MODEL_CALL.get()) is None:
        return
    state.is_reported = True
    state.input_tokens += input_tokens or 0
    state.output_tokens += output_tokens or 0
    if total := state.input_tokens + state.output_tokens:
        set_step_details(model=model, input_tokens=state.input_tokens, output_tokens=state.output_tokens)
        settle_weight(total)
    else:
        set_step_details(model=model)


def _always(_error: Exception) -> bool:
    """Retry a declared exception like any other. Those that must not be retried are TerminalErrors by then."""
    return True
