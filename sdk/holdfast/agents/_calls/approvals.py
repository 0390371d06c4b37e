"""Approvals: an agent's request for a person's decision is an awakeable, which can wait for days."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from inspect import iscoroutinefunction
from typing import Any

import msgspec

from holdfast import Cancelled, Context, TerminalError
from holdfast.agents._items import ApprovalDecided, ApprovalPending, shown_arguments
from holdfast.agents._options import AgentOptions
from holdfast.agents._shared_data.activity import AGENT_THREADS
from holdfast.agents._turn import ApprovalRequest, Decision
from holdfast.retry_policy import to_ms

ASKING_AGENT: ContextVar[AgentOptions | None] = ContextVar("holdfast_asking_agent", default=None)
"""The options of the agent that waits for an `Approver`, so that they also apply to a conversation's approver."""


class _Response(msgspec.Struct, forbid_unknown_fields=True):
    """The JSON of a `Decision`. A misspelled field is refused instead of ignored."""

    approved: bool
    reason: str = ""
    value: Any = None


async def request_approval(
    ctx: Context,
    request: ApprovalRequest,
    on_item: Callable[[ApprovalPending | ApprovalDecided], Awaitable[None]] | None = None,
) -> Decision:
    """Announce a request, and wait for the decision. ``on_item`` is handler code that sees each emitted item first.

    A rejected awakeable and a timeout are refusals. After an invalid response the request is repeated with a new id,
    because an awakeable takes one value, and a typing error should neither decide the request nor end the agent's work.
    """
    options = ASKING_AGENT.get() or {}
    timeout = options.get("approval_timeout")
    deadline = None if timeout is None else asyncio.get_running_loop().time() + to_ms(timeout) / 1000

    async def publish(item: ApprovalPending | ApprovalDecided) -> None:
        if on_item is not None:
            await on_item(item)
        await ctx.emit(item)

    while True:
        response = ctx.awakeable(bytes)
        pending = ApprovalPending(response.id, request.tool, shown_arguments(request.arguments))
        await publish(pending)
        if (announce := options.get("on_approval")) is not None:
            await _announce(ctx, announce, pending)
        try:
            async with asyncio.timeout_at(deadline):
                decision = _decode(await response)
        except TimeoutError:
            decision = Decision(False, "The request for approval was not answered in time.")
        except Cancelled:
            raise
        except TerminalError as rejection:
            decision = Decision(False, rejection.message)
        except msgspec.DecodeError as error:
            problem = f'expected true, false or an object such as {{"approved": false, "reason": "..."}}: {error}'
            await publish(ApprovalDecided(pending.id, None, problem))
            continue
        await publish(ApprovalDecided(pending.id, decision.approved, decision.reason))
        return decision


async def _announce(ctx: Context, announce: Callable[[ApprovalPending], object], pending: ApprovalPending) -> None:
    """Run ``announce`` as a step, and discard its result, which may be a response object that can't be recorded."""

    async def run() -> None:
        is_async = iscoroutinefunction(announce)
        result = announce(pending) if is_async else await AGENT_THREADS.to_thread(announce, pending)
        if asyncio.iscoroutine(result):
            await result

    await ctx.step(name="announce approval")(run)


def _decode(content: bytes) -> Decision:
    response: bool | _Response = msgspec.json.decode(content, type=bool | _Response)
    if isinstance(response, bool):
        return Decision(response)
    return Decision(response.approved, response.reason, response.value)
