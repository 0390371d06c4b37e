"""Runs an agent's model calls and tool calls as steps. An adapter supplies the calls, and serialises their results.

Results are bytes, which a step writes with `record`, because they hold values whose types no annotation declares.

The steps and the approval of a tool call carry its identity, so that a replay with changed code can't give one call the
result or the approval of another.
"""

from __future__ import annotations

import asyncio
import json
import secrets
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator, Sequence
from contextlib import asynccontextmanager, contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from hashlib import sha256
from typing import Any, TypeAlias, cast

from holdfast import (
    Cancelled,
    Context,
    ExceptionType,
    Limit,
    RetryPolicy,
    TerminalError,
    set_step_details,
    settle_weight,
)
from holdfast._values.classes.handles import OWN_PACKAGES, retried_in_place
from holdfast.adapters import (
    began_on_earlier_sdk,
    current_step,
    handler_module,
    interrupt_step,
    skip_frames,
)
from holdfast.agents._calls.approvals import ASKING_AGENT, request_approval
from holdfast.agents._calls.failures import ENDING_RULES
from holdfast.agents._calls.live_text import LiveText
from holdfast.agents._items import ToolEnded, ToolStarted, shown_arguments
from holdfast.agents._mcp.scopes import ToolCall
from holdfast.agents._model_errors import UnknownFailures, classify_provider_error
from holdfast.agents._nesting import HandlerNeeded, needs_handler
from holdfast.agents._options import AgentOptions, is_handler_code, tool_options
from holdfast.agents._recording.errors import FRAMEWORK_ERROR_CODE
from holdfast.agents._shared_data.activity import enter_step
from holdfast.agents._shared_data.late_changes import note_progress, note_step
from holdfast.agents._turn import ApprovalRequest, Approver, Decision
from holdfast.context import Future, StepOptions
from holdfast.errors import FinalError
from holdfast.serde import BytesSerde
from holdfast_proto.journal.journal_commands import WAIT_STEP_PREFIX

Call: TypeAlias = Callable[[], Awaitable[bytes | Exception]]
Raises: TypeAlias = Sequence[type[Exception] | ExceptionType]

FALLBACK_RETRY = RetryPolicy(max_attempts=3, max_duration="1m")
"""The default policy of a model that has a fallback, which an unlimited policy would never reach."""
CHARACTERS_PER_TOKEN = 4
ESTIMATED_OUTPUT_TOKENS = 500
"""What a model call reserves for its answer under ``token_limit``, until the provider reports the actual amount."""


@dataclass(slots=True)
class _ModelCall:
    """The state of one execution of a model's step."""

    text: LiveText | None  # None if its text is not emitted
    has_asked: bool = False  # whether it has sent a request to a model
    is_reported: bool = False
    input_tokens: int = 0
    output_tokens: int = 0


_MODEL_CALL: ContextVar[_ModelCall | None] = ContextVar("holdfast_model_call", default=None)
_DELEGATING_CALL: ContextVar[str] = ContextVar("holdfast_delegating_call", default="")
"""The identity of the tool call for which this agent works. It tells the steps of parallel delegates apart."""
APPROVER: ContextVar[Approver | None] = ContextVar("holdfast_approver", default=None)
"""The approver of the running turn, which the agents that it delegates to use as well."""
_BEFORE_APPROVAL: ContextVar[Sequence[Callable[[], Awaitable[None]]]] = ContextVar(
    "holdfast_before_approval", default=()
)
"""`AgentSteps.before_approval` of the agent that delegates, which has to wait for its delegate's approvals too."""
_UNKNOWN_FAILURES = UnknownFailures()

skip_frames("holdfast.agents")


def record(write: Callable[..., bytes], *values: Any) -> bytes | Exception:
    """Return a step's result, or the exception of writing it. Raising that would run a finished function again."""
    try:
        return write(*values)
    except Exception as error:  # noqa: BLE001 - the step's serde raises it
        return error


class _RecordSerde(BytesSerde):
    def serialize(self, value: bytes | Exception) -> bytes:
        if isinstance(value, Exception):
            raise value
        return value


_RECORD: Any = _RecordSerde()


def _as_bytes(run: Callable[..., Awaitable[bytes | Exception]]) -> Callable[..., Awaitable[bytes]]:
    """The handler gets only bytes, because the serde raises an exception instead of recording it.

    The step is retried in place, unless the application's code has changed something: see `watch_data`."""
    return cast("Callable[..., Awaitable[bytes]]", retried_in_place(run))


class AgentSteps:
    """The durable operations of an agent in one handler. All methods are handler code, and may run concurrently.

    ``raises`` lists the exceptions that reach the framework with their class when they are no longer retried.
    """

    def __init__(self, ctx: Context, options: AgentOptions, approver: Approver | None = None) -> None:
        """``approver`` replaces `request_approval`, unless the options have one. A conversation passes it."""
        OWN_PACKAGES.add(handler_module().partition(".")[0])
        self.ctx = ctx
        self.options = options
        self.streams = options.get("stream", True)
        """Whether the adapter should request the model's answers as streams."""
        self.counts_tokens = options.get("token_limit") is not None
        self._approver = options.get("approve") or approver or APPROVER.get()
        self._spent: set[str] = set()  # the identities of the at-most-once calls that have failed
        self._open_calls = 0  # of the method `tool`
        self._turn_approver = approver or APPROVER.get()
        self.before_approval = list(_BEFORE_APPROVAL.get())
        """Functions that run in the step which records a request for approval. They must not raise."""

    async def model(
        self,
        name: str,
        call: Call,
        *,
        raises: Raises = (),
        has_fallback: bool = False,
        prompt_characters: int = 0,
        arguments: Any = None,
    ) -> bytes:
        """Run a model call as a step, in which it may use `note_request`, `emit_text` and `report_usage`.

        The provider's errors are classified. ``prompt_characters`` is needed only if ``counts_tokens`` is set.
        ``arguments`` are those of a graph's task, by which a replay notices that its calls have changed places.
        """
        if self.streams and began_on_earlier_sdk():
            self.ctx.random.getrandbits(48)  # That SDK drew the message's id here, and later values depend on it.
        invocation_id = self.ctx.id
        retry = self.options.get("model_retry") or (FALLBACK_RETRY if has_fallback else None)

        async def run(_arguments: Any) -> bytes | Exception:
            state = _ModelCall(LiveText(secrets.token_hex(6)) if self.streams else None)
            _MODEL_CALL.set(state)
            enter_step(name)
            key = invocation_id, current_step()
            try:
                result = await call()
            except Exception as error:
                classified = classify_provider_error(error, is_from_model=state.has_asked)
                if isinstance(classified, FinalError):
                    _UNKNOWN_FAILURES.forget(key)
                elif state.has_asked and not (retry is not None and retry.ends):
                    _UNKNOWN_FAILURES.count(key, name, error)
                if classified is error:
                    raise
                raise classified from error
            _UNKNOWN_FAILURES.forget(key)
            if not state.is_reported and self.counts_tokens:  # The step has made no request, as some graph nodes do.
                settle_weight(0)
            return result

        limit = self.options.get("token_limit") or self.options.get("model_limit")
        is_named = bool(limit.name if isinstance(limit, Limit) else limit)
        estimate = prompt_characters // CHARACTERS_PER_TOKEN + ESTIMATED_OUTPUT_TOKENS
        note_progress()
        step = self.ctx.step(
            name=name,
            type=_RECORD,
            identity=_DELEGATING_CALL.get() if arguments is None else None,
            retry=retry,
            timeout=self.options.get("model_timeout"),
            limit=limit,
            weight=estimate if self.counts_tokens else None,
            raises=raises,
            retry_if=_always if raises else None,
            retry_after=True,
            pause_limit=is_named and not has_fallback,  # The fallback is under the same limit.
        )(_as_bytes(run), arguments)
        return await note_step(step)

    async def tool(self, tool: str, call_id: str, arguments: Any, call: Call, *, raises: Raises = ()) -> bytes:
        """Run a tool call as a step that is named after the tool. ``arguments`` is a JSON value."""
        identity = call_identity(call_id, tool, arguments)
        async with self.tool_items(tool, call_id, arguments):
            self._open_calls += 1
            try:
                return await self.tool_step(tool, identity, call, raises=raises)
            except FinalError as error:
                if self._open_calls > 1 and not isinstance(error, Cancelled) and not began_on_earlier_sdk(ENDING_RULES):
                    # The framework will drop the parallel calls, even those whose results are only being recorded.
                    # Results arrive in order, so it gets all of those before this step ends.
                    await self.ctx.step(name=f"{WAIT_STEP_PREFIX}finished calls)", type=bytes)(_nothing)
                raise
            finally:
                self._open_calls -= 1

    async def tool_step(self, tool: str, identity: str, call: Call, *, raises: Raises = ()) -> bytes:
        """Run one step of a tool call that may have several, without emitting items."""
        mcp_call = ToolCall(tool)

        async def run() -> bytes | Exception:
            enter_step(tool)
            set_step_details(tool=tool)
            await mcp_call.note_execution()
            return await call()

        result = await self._as_tool(tool, tool=tool, identity=identity, run=run, raises=raises)
        mcp_call.note_result()
        return result

    async def callback(self, name: str, identity: str, call: Call, option: str, *, raises: Raises = ()) -> bytes | None:
        """Run a function that earlier releases ran in the handler as a step, with the options of the tool ``option``.

        Return None if the caller must run it as handler code: if the options or an earlier journal say so, or if it
        has tried to use the context or a durable agent.
        """
        if is_handler_code(self.options, option) or began_on_earlier_sdk():
            return None

        async def run() -> bytes | Exception:
            enter_step(name, can_move=True)
            try:
                return await call()
            except (Exception, HandlerNeeded) as error:
                if needs_handler(error):
                    return b""
                raise

        if content := await self._as_tool(name, tool=option, identity=identity, run=run, raises=raises):
            return content
        self.ctx.log.warning(
            "%s uses the context or a durable agent, so it starts again as handler code, which each replay repeats: "
            'move its other effects into ctx.run, and pass tools={"%s": {"durable": False}} to durable', name, option,
        )  # fmt: skip
        return None

    async def _as_tool(self, name: str, tool: str, identity: str, run: Call, raises: Raises) -> bytes:
        own = {"name": name, "type": _RECORD, "identity": identity, "raises": raises}
        options = cast("StepOptions", own | tool_options(self.options, tool))
        if not options.get("at_most_once"):
            options |= StepOptions(retry_if=_always if raises else None, retry_after=True)
            return await _until_cancelled(self.ctx.step(**options)(_as_bytes(run)))
        if identity in self._spent and not began_on_earlier_sdk():
            raise repetition_refused(name)
        try:
            return await _until_cancelled(self.ctx.step(**options)(_as_bytes(run)))
        except FinalError:
            self._spent.add(identity)
            raise

    @contextmanager
    def delegating(self, identity: str) -> Generator[None]:
        """Run a tool call as handler code, in which other agents have steps of their own."""
        call, approver = _DELEGATING_CALL.set(identity), APPROVER.set(self._turn_approver)
        before_approval = _BEFORE_APPROVAL.set(self.before_approval)
        try:
            yield
        finally:
            _DELEGATING_CALL.reset(call)
            APPROVER.reset(approver)
            _BEFORE_APPROVAL.reset(before_approval)

    @asynccontextmanager
    async def tool_items(self, tool: str, call_id: str, arguments: Any) -> AsyncGenerator[None]:
        """Emit the start and the end of a tool call around a block."""
        if not self.streams:
            yield
            return
        await self.ctx.emit(ToolStarted(call_id, tool, shown_arguments(arguments)))
        try:
            yield
        except FinalError:
            await self.ctx.emit(ToolEnded(call_id, tool, failed=True))
            raise
        await self.ctx.emit(ToolEnded(call_id, tool))

    async def other(self, name: str, call: Call, *, raises: Raises = (), identity: str = "") -> bytes:
        """Run other IO of the framework as a step, such as listing an MCP server's tools, with the tools' defaults."""

        async def run() -> bytes | Exception:
            enter_step(name)
            return await call()

        step = self.ctx.step(
            name=name,
            type=_RECORD,
            identity=identity or _DELEGATING_CALL.get(),
            retry=self.options.get("tool_retry"),
            timeout=self.options.get("tool_timeout"),
            raises=raises,
            retry_if=_always if raises else None,
        )(_as_bytes(run))
        return await note_step(step)

    async def approve(self, request: ApprovalRequest, call_id: str = "") -> Decision:
        """Wait for a person's decision. An awakeable has no command in the journal, so a step records what is asked."""

        async def prepare() -> bytes:
            for function in self.before_approval:
                await function()
            return b""

        if not began_on_earlier_sdk():
            identity = call_identity(call_id, request.tool, request.arguments)
            await self.ctx.step(name="request approval", type=bytes, identity=identity)(_as_bytes(prepare))
        token = ASKING_AGENT.set(self.options)
        try:
            return await (request_approval(self.ctx, request) if self._approver is None else self._approver(request))
        finally:
            ASKING_AGENT.reset(token)


async def _until_cancelled(step: Future[bytes]) -> bytes:
    """Pass the framework's cancellation on to the tool, which would otherwise have an effect that no history has."""
    try:
        return await note_step(step)
    except asyncio.CancelledError:
        interrupt_step(step)
        raise


def repetition_refused(tool: str) -> TerminalError:
    message = (
        f"a hook or middleware tried to repeat a call of {tool}, which runs at most once and may have had its effect"
    )
    return TerminalError(message, code=FRAMEWORK_ERROR_CODE)


def call_identity(call_id: str, tool: str, arguments: Any) -> str:
    """Return the identity of a tool call. It has only a hash of the arguments, because no codec encodes it."""
    content = json.dumps([call_id, tool, arguments], default=lambda _: None, skipkeys=True)
    return f"{call_id[:48]} {sha256(content.encode()).hexdigest()[:24]}".encode(errors="replace").decode()


async def _nothing() -> bytes:
    return b""


async def emit_text(text: str) -> None:
    """Emit a fragment of the answer. Do nothing outside of `AgentSteps.model`, or if the agent does not stream."""
    if text and (state := _MODEL_CALL.get()) is not None and state.text is not None:
        await state.text.add(text)


def replace_text(text: str) -> None:
    """Replace all that `emit_text` has emitted."""
    if (state := _MODEL_CALL.get()) is not None and state.text is not None:
        state.text.replace(text)


def note_request() -> None:
    """Record that the running step asks a model, so that its errors count as a model's. Do nothing in other code."""
    if (state := _MODEL_CALL.get()) is not None:
        state.has_asked = True


def report_usage(model: str | None, input_tokens: int | None, output_tokens: int | None) -> None:
    """Record a response's model and tokens for the timeline and for ``token_limit``. The calls of one step add up.

    Do nothing outside of `AgentSteps.model`. If the provider has reported no tokens, the estimate remains charged.
    """
    if (state := _MODEL_CALL.get()) is None:
        return
    state.has_asked = state.is_reported = True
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
