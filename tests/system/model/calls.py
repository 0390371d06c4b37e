"""Handlers that call each other: services, objects with state, workflows, awakeables and synchronous handlers."""

from __future__ import annotations

import asyncio
from typing import Any

from holdfast import (
    Cancelled,
    Context,
    ObjectContext,
    RetryPolicy,
    Service,
    TerminalError,
    VirtualObject,
    Workflow,
    WorkflowContext,
    WorkflowSharedContext,
)
from holdfast.handler import HandlerOptions
from tests.system.model.common import Plain, attempt, double, mark, marks, triple, until_marked
from tests.system.model.types import Model


def make(suffix: str, options: HandlerOptions) -> list[Service | VirtualObject | Workflow]:
    calls = Service(f"calls{suffix}", **options)
    with_state: HandlerOptions = {**options, "lazy_state": bool(suffix)}
    plain = VirtualObject(f"plain{suffix}", **with_state)
    cell = VirtualObject(f"cell{suffix}", **with_state)
    flow = Workflow(f"flow{suffix}", **with_state)

    # ------------------------------------------------------------ other handlers

    @calls.handler
    async def echo(ctx: Context, text: str) -> str:
        return text

    @calls.handler
    async def fails(ctx: Context, text: str) -> str:
        raise TerminalError(text, code=418, kind="teapot")

    @calls.handler
    async def marks_it(ctx: Context, name: str) -> int:
        return await ctx.run(mark, name)

    @calls.handler
    async def sends(ctx: Context, key: str) -> list[str]:
        now = ctx.send(add[key], 1)
        later = ctx.options(delay=0.3).send(add[key], 10)
        return [await now.invocation_id, await later.invocation_id]

    @calls.handler
    async def cancels(ctx: Context, name: str) -> str:
        """Cancel a waiting saga, and return the error that it ends with."""
        sent = await ctx.send(saga, name).invocation_id
        await ctx.run(until_marked, f"{name}-waits")
        ctx.cancel(sent)
        try:
            await ctx.attach(sent, str)
        except TerminalError as error:
            return f"{error.code} {error}"
        return "never"

    @calls.handler
    async def saga(ctx: Context, name: str) -> str:
        await ctx.run(mark, f"{name}-reserved")
        try:
            await ctx.call(forever, name)
        except Cancelled:
            await ctx.run(mark, f"{name}-compensated")
            raise
        return "never"

    @calls.handler
    async def forever(ctx: Context, name: str) -> None:
        try:
            await ctx.run(mark, f"{name}-waits")
            await ctx.sleep(3600)
        finally:
            await ctx.run(mark, f"{name}-child")

    @calls.handler
    async def passes_header(ctx: Context, name: str) -> list[str | None]:
        """Return the headers that a callee receives."""
        return await ctx.options(headers={"x-why": name}).call(headers)

    @calls.handler
    async def headers(ctx: Context) -> list[str | None]:
        return [ctx.headers.get("x-why"), ctx.headers.get("x-not-there")]

    # ------------------------------------------------------------ handlers that wait forever, each for another thing

    async def hangs(name: str) -> None:
        mark(name)
        await asyncio.sleep(3600)

    @calls.handler
    async def in_step(ctx: Context, name: str) -> None:
        await ctx.run(hangs, name)

    @calls.handler
    async def in_sleep(ctx: Context, name: str) -> None:
        await ctx.run(mark, name)
        await ctx.sleep(3600)

    @calls.handler
    async def in_call(ctx: Context, name: str) -> None:
        await ctx.run(mark, name)
        await ctx.call(in_sleep, f"{name}-child")

    @calls.handler
    async def in_awakeable(ctx: Context, name: str) -> None:
        await ctx.run(mark, name)
        await ctx.awakeable(str)

    @calls.handler
    async def in_attach(ctx: Context, name: str) -> None:
        await ctx.run(mark, name)
        await ctx.attach(await ctx.send(in_sleep, f"{name}-other").invocation_id, str)

    @calls.handler
    async def in_group(ctx: Context, name: str) -> None:
        await ctx.run(mark, name)
        async with asyncio.TaskGroup() as group:
            group.create_task(ctx.sleep(3600))
            group.create_task(ctx.call(in_sleep, f"{name}-child"))

    @calls.handler(retry=RetryPolicy(initial_interval=3600, max_interval=3600))
    async def in_back_off(ctx: Context, name: str) -> None:
        attempt(name)
        raise ValueError("not now")

    @calls.handler
    async def in_event(ctx: Context, name: str) -> None:
        """Wait for an event while the task that would set it is sleeping."""
        await ctx.run(mark, name)
        event = asyncio.Event()

        async def later() -> None:
            await ctx.sleep(3600)
            event.set()

        task = asyncio.create_task(later())
        await event.wait()
        await task

    @plain.handler
    def in_thread(ctx: ObjectContext, name: str) -> None:
        ctx.run(mark, name).result()
        ctx.sleep(3600).result()

    @flow.handler
    async def in_promise(ctx: WorkflowSharedContext, name: str) -> None:
        await ctx.run(mark, name)
        await ctx.promise("never", str)

    # ------------------------------------------------------------ awakeables

    @calls.handler
    async def answers(ctx: Context, id: str, how: str) -> None:
        if how == "reject":
            ctx.reject_awakeable(id, "not today", code=403)
        else:
            ctx.resolve_awakeable(id, Plain("yes", ["a"]))
            ctx.resolve_awakeable(id, Plain("a second time", []))

    @calls.handler
    async def awaits_outside(ctx: Context, name: str) -> str:
        answer = ctx.awakeable(str)
        await ctx.run((marks / name).write_text, answer.id)
        return await answer

    # ------------------------------------------------------------ state

    @cell.handler
    async def add(ctx: ObjectContext, n: int) -> int:
        value = await ctx.get("value", int, 0) + n
        ctx.set("value", value)
        return value

    @cell.handler
    async def shuffle(ctx: ObjectContext) -> list[Any]:
        ctx.set("plain", Plain("p", ["x"]))
        ctx.set("raw", b"\x00\xff")
        ctx.set("model", Model(name="m"))
        seen: list[Any] = [await ctx.keys(), (await ctx.get("plain", Plain, Plain("", []))).tags]
        await ctx.sleep(0.01)
        ctx.clear("plain")
        seen += [await ctx.get("plain", Plain), list(await ctx.get("raw", bytes, b""))]
        model = await ctx.get("model", Model)
        await ctx.run(double, 1)
        ctx.clear()
        return [*seen, model.name if model else "", await ctx.get("raw", bytes), await ctx.keys(), ctx.key]

    @cell.handler
    async def fails_after_write(ctx: ObjectContext, name: str) -> int:
        """Write state and then fail twice. The write is retained, and a retry reads what the first attempt read."""
        before = await ctx.get("kept", int, 0)
        ctx.set("kept", before + 1)
        await ctx.sleep(0.01)
        if attempt(name) < 3:
            raise ValueError("after the write")
        return await ctx.get("kept", int, 0)

    # ------------------------------------------------------------ synchronous handlers

    @plain.handler
    def everything(ctx: ObjectContext, name: str) -> list[Any]:
        """Use each operation of the context from a `def` handler."""
        a, b = ctx.run(double, 1), ctx.run(triple, 1)
        ctx.sleep(0.01).result()
        count = ctx.get("count", int, 0).result() + 1
        ctx.set("count", count)
        called = ctx.call(echo, name)
        ctx.send(add[name], 1)
        awakeable = ctx.awakeable(Plain)
        ctx.send(answers, awakeable.id, "resolve")
        try:
            ctx.call(fails, "no tea").result()
        except TerminalError as error:
            failed = error.code
        marked = ctx.run(mark, name).result()
        return [
            *(a.result(), b.result(), ctx.get("count", int, 0).result(), called.result(), failed),
            *(awakeable.result().name, marked, ctx.keys().result(), ctx.key),
        ]

    # ------------------------------------------------------------ workflows

    @flow.main
    async def main(ctx: WorkflowContext, who: str) -> str:
        peeked = await ctx.promise("approved", str).peek()
        await ctx.run(mark, f"main-{ctx.key}")
        ctx.set("stage", "waiting")
        by = await ctx.promise("approved", str)
        ctx.set("stage", "done")
        return f"{peeked} {by}"

    @flow.handler
    async def approve(ctx: WorkflowSharedContext, by: str) -> str:
        try:
            await ctx.promise("approved", str).resolve(by)
        except TerminalError as error:
            return f"{error.code}"
        return "approved"

    @flow.handler
    async def refuse_it(ctx: WorkflowSharedContext, why: str) -> None:
        await ctx.promise("approved", str).reject(why, code=403)

    @flow.handler
    async def stage(ctx: WorkflowSharedContext) -> str:
        return await ctx.get("stage", str, "")

    return [calls, plain, cell, flow]
