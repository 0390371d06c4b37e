"""Runs an agent's model calls and tool calls as steps. An adapter supplies the calls, and serialises their results.

Results are bytes, because the SDK's JSON sorts the keys of objects, and a model reads a tool's result in order.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from contextvars import ContextVar
from typing import Any, TypeAlias

from holdfast import Context, ExceptionType, RetryPolicy, TerminalError, emit
from holdfast.adapters import skip_frames
from holdfast.agents._approvals import ASKING_AGENT, request_approval
from holdfast.agents._errors import classify_provider_error
from holdfast.agents._items import Text, ToolEnded, ToolStarted, shown_arguments
from holdfast.agents._options import AgentOptions, tool_options
from holdfast.agents._turn import ApprovalRequest, Approver, Decision

Call: TypeAlias = Callable[[], Awaitable[bytes]]
Raises: TypeAlias = Sequence[type[Exception] | ExceptionType]

FALLBACK_RETRY = RetryPolicy(max_attempts=3)
"""The default policy of a model that has a fallback, which an unlimited policy would never reach."""

_MESSAGE_ID: ContextVar[str | None] = ContextVar("holdfast_message_id", default=None)
"""The `Text.message` of the running step; None if its text is not emitted."""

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
        self._approver = options.get("approve") or approver

    async def model(self, name: str, call: Call, *, raises: Raises = (), has_fallback: bool = False) -> bytes:
        """Run a model call as a step, in which it may use `emit_text`. The provider's errors are classified."""
        message_id = f"{self.ctx.random.getrandbits(48):012x}" if self.streams else None

        async def run() -> bytes:
            _MESSAGE_ID.set(message_id)
            try:
                return await call()
            except Exception as error:
                classified = classify_provider_error(error)
                if classified is error:
                    raise
                raise classified from error

        return await self.ctx.step(
            name=name,
            type=bytes,
            retry=self.options.get("model_retry") or (FALLBACK_RETRY if has_fallback else None),
            timeout=self.options.get("model_timeout"),
            limit=self.options.get("model_limit"),
            raises=raises,
            retry_if=_always if raises else None,
        )(run)

    async def tool(self, tool: str, call_id: str, arguments: Any, call: Call, *, raises: Raises = ()) -> bytes:
        """Run a tool call as a step that is named after the tool. ``arguments`` is a JSON value for the stream."""
        async with self.tool_items(tool, call_id, arguments):
            return await self.tool_step(tool, call, raises=raises)

    async def tool_step(self, tool: str, call: Call, *, raises: Raises = ()) -> bytes:
        """Run one step of a tool call that may have several, without emitting items."""

        async def run() -> bytes:
            return await call()

        step = self.ctx.step(
            name=tool, type=bytes, raises=raises, retry_if=_always if raises else None,
            **tool_options(self.options, tool),
        )  # fmt: skip
        return await step(run)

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
    if text and (message_id := _MESSAGE_ID.get()) is not None:
        await emit(Text(text, message_id))


def _always(_error: Exception) -> bool:
    """Retry a declared exception like any other. Those that must not be retried are TerminalErrors by then."""
    return True
