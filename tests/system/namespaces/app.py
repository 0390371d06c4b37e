"""The app that runs unchanged in each namespace. Only `WHERE` tells the tests which process has answered."""

import asyncio
import os
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

from holdfast import (
    Context,
    Event,
    Limit,
    ObjectContext,
    RetryPolicy,
    Service,
    TerminalError,
    VirtualObject,
    Workflow,
    WorkflowContext,
    asgi,
    serve,
)

WHERE = os.environ.get("WHERE", "")
INTRUDER = "intruder"

account, order, tools = VirtualObject("account"), Workflow("order"), Service("tools")
paid, revoked, deposited = Event("paid", str), Event("revoked", str), Event("deposited", int)


@account.handler(on=deposited)
async def add(ctx: ObjectContext, cents: int) -> int:
    total = await ctx.get("cents", int, 0) + cents
    ctx.set("cents", total)
    return total


@account.handler(private=True)
async def close(ctx: ObjectContext) -> None:
    ctx.clear()


@account.handler
async def report(ctx: ObjectContext, cents: int) -> None:
    ctx.set("cents", cents)


@account.handler(on_failure=report)
async def bounce(ctx: ObjectContext, cents: int) -> None:
    raise TerminalError("bounced")


@order.update
def note(ctx: WorkflowContext, notes: list[str], text: str) -> None:
    notes.append(text)


@order.main
async def run(ctx: WorkflowContext) -> list[str]:
    """Return the first message of each kind."""
    notes: list[str] = []
    ctx.cancel_on(revoked[ctx.key])
    approval = ctx.awakeable(str)
    ctx.emit(approval.id)
    await ctx.handle_updates(notes, until=lambda: notes)
    return [notes[0], await approval, await ctx.signal("go", str), await ctx.wait_for(paid[ctx.key])]


@tools.handler
async def where(ctx: Context) -> list[str]:
    return [WHERE, str(ctx.uuid())]


@tools.handler
async def busy(ctx: Context) -> None:
    await ctx.run(asyncio.sleep, 0.05)


@tools.handler(limit=Limit(1, "gate:{input}"))
async def gated(ctx: Context, name: str) -> None: ...


@tools.handler
async def occupy(ctx: Context, name: str) -> None:
    async with ctx.hold(Limit(1, name)):
        await ctx.call(where)
        ctx.emit("held")
        await ctx.signal("leave", str)


@tools.handler
async def limited_step(ctx: Context, name: str) -> None:
    await ctx.step(limit=Limit(1, name))(lambda: None)


@tools.handler(batch=2, max_wait="1h")
async def pair(ctx: Context, items: list[str]) -> list[list[str]]:
    return [sorted(items)] * len(items)


@tools.handler
async def nightly(ctx: Context) -> str:
    return ctx.headers["holdfast-schedule"]


tools.schedule(nightly, "0 0 29 2 *")

OPERATIONS: dict[str, Callable[[Context, dict[str, str]], Any]] = {
    "call": lambda ctx, to: ctx.call(note[to["key"]].in_namespace(to["namespace"]), INTRUDER),
    "call_by_name": lambda ctx, to: ctx.call_by_name(f"{to['namespace']}::order", "note", INTRUDER, key=to["key"]),
    "send": lambda ctx, to: ctx.send(note[to["key"]].in_namespace(to["namespace"]), INTRUDER),
    "send_by_name": lambda ctx, to: ctx.send_by_name(f"{to['namespace']}::order", "note", INTRUDER, key=to["key"]),
    "attach": lambda ctx, to: ctx.attach(to["ended"], list[str]),
    "attach by key": lambda ctx, to: ctx.attach(run[to["ended_key"]].in_namespace(to["namespace"])),
    "output": lambda ctx, to: ctx.output(to["ended"], list[str]),
    "cancel": lambda ctx, to: ctx.cancel(to["id"]),
    "resolve_awakeable": lambda ctx, to: ctx.resolve_awakeable(to["awakeable"], INTRUDER),
    "reject_awakeable": lambda ctx, to: ctx.reject_awakeable(to["awakeable"], INTRUDER),
    "send_signal": lambda ctx, to: ctx.send_signal(to["id"], "go", INTRUDER),
    "send_signal by key": lambda ctx, to: ctx.send_signal(run[to["key"]].in_namespace(to["namespace"]), "go", INTRUDER),
    "reject_signal": lambda ctx, to: ctx.reject_signal(to["id"], "go", INTRUDER),
}
"""What a handler can do to an `order` of any namespace. Each name starts with the context's method."""
EVENT_OPERATIONS: dict[str, Callable[[Context, dict[str, str]], Any]] = {
    "wait_for, publish": lambda ctx, to: ctx.publish(paid[to["key"]], INTRUDER),
    "cancel_on, publish": lambda ctx, to: ctx.publish(revoked[to["key"]], INTRUDER),
}


@tools.handler(retry=RetryPolicy(max_attempts=1), on_max_attempts="kill")
async def attempt(ctx: Context, operation: str, to: dict[str, str]) -> Any:
    started = (OPERATIONS | EVENT_OPERATIONS)[operation](ctx, to)
    result = await started if isinstance(started, Awaitable) else None
    with suppress(TerminalError):
        await ctx.output(to["id"], list[str])  # Messages to one partition stay in order, so the first has arrived.
    return result


@tools.handler
async def relay(ctx: Context, service: str, handler: str, key: str | None, options: dict[str, Any]) -> Any:
    return await ctx.options(**options).call_by_name(service, handler, key=key)


SERVICES = [account, order, tools]


def over_http() -> Any:
    return asgi.app(SERVICES)


if __name__ == "__main__":
    serve(SERVICES)
