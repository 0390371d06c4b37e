"""A caller's cancellation reaches work with a key only if no other caller wants that work."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from itertools import permutations

import pytest

from holdfast import Context, Limit, Service, TerminalError, Workflow, WorkflowContext, saga
from holdfast.testing import Engine

shop, imports = Service("shop"), Workflow("imports")
notes: list[str] = []


async def work(ctx: Context) -> None:
    async with saga(ctx) as steps:
        steps.undo(undo_work)
        await ctx.sleep("1h")
    await ctx.run(notes.append, "work done")


@shop.handler
async def undo_work(ctx: Context) -> None:
    await ctx.sleep("10s")
    await ctx.run(notes.append, "work undone")


@shop.handler(idempotency_retention=0)
async def fetch(ctx: Context) -> None:
    await work(ctx)


@imports.main
async def load(ctx: WorkflowContext) -> None:
    await work(ctx)


@shop.handler(batch=10, max_wait="10m")
async def store(ctx: Context, items: list[int]) -> None:
    await work(ctx)


@shop.handler
async def order(ctx: Context, name: str, way: str = "call") -> None:
    if way == "checkpoint":
        await ctx.call(fetch, idempotency_key="k").invocation_id
        await ctx.checkpoint(name, "idle")
    async with saga(ctx) as steps:
        steps.undo(notes.append, f"{name} refunded")
        match way:
            case "call":
                await ctx.call(fetch, idempotency_key="k")
            case "send":
                ctx.send(fetch, idempotency_key="k")
                return
            case "signal":
                await ctx.send_signal(load["w"].or_start(load), "files", 1)
                return
            case "send and call":
                ctx.send(fetch, idempotency_key="k")
                await ctx.call(fetch, idempotency_key="k")
            case "attach":
                await ctx.attach(fetch, idempotency_key="k")
            case "workflow":
                await ctx.call(load["w"])
            case "attach to workflow":
                await ctx.attach(load["w"])
            case "batch":
                await ctx.call(store, 1, idempotency_key="k")
            case "timeout":
                async with asyncio.timeout(60):
                    await ctx.call(fetch, idempotency_key="k")
            case "explicit":
                call = ctx.call(fetch, idempotency_key="k")
                ctx.cancel(await call.invocation_id)
                await call
            case "idle":
                await ctx.sleep("2h")
    await ctx.run(notes.append, f"{name} shipped")


@pytest.fixture
async def engine() -> AsyncIterator[Engine]:
    notes.clear()
    async with Engine([shop, imports]) as engine:
        yield engine


async def place(engine: Engine, **ways: str) -> dict[str, str]:
    """Start orders one after another, and return their ids."""
    ids = {}
    for name, way in ways.items():
        ids[name] = (await engine.send(order, name, way)).id
        await engine.advance("1s")
    return ids


async def cancel(engine: Engine, invocation_id: str, wait: str = "1m") -> None:
    await engine.cancel(invocation_id)
    await engine.advance(wait)


@pytest.mark.parametrize("cancelled", ["a", "b"])
@pytest.mark.parametrize(
    "ways", [("call", "call"), ("call", "attach"), ("workflow", "attach to workflow"), ("batch", "batch")], ids=str
)
async def test_a_cancelled_caller_is_undone_at_once_and_the_other_gets_the_result(
    engine: Engine, ways: tuple[str, str], cancelled: str
) -> None:
    ids = await place(engine, a=ways[0], b=ways[1])
    await cancel(engine, ids.pop(cancelled))
    assert notes == [f"{cancelled} refunded"]
    await engine.advance("2h")
    assert notes[1:] == ["work done", f"{next(iter(ids))} shipped"]


@pytest.mark.parametrize("names", ["".join(each) for each in permutations("abc")])
async def test_the_last_caller_to_be_cancelled_cancels_the_work(engine: Engine, names: str) -> None:
    ids = await place(engine, a="call", b="call", c="attach")
    for name in names[:2]:
        await cancel(engine, ids[name])
    assert notes == [f"{name} refunded" for name in names[:2]]
    await cancel(engine, ids[names[2]], "2h")
    # A saga waits for the work that it cancels. One that has only attached has begun no work.
    assert notes[2:] == (["c refunded", "work undone"] if names[2] == "c" else ["work undone", f"{names[2]} refunded"])


@pytest.mark.parametrize("is_first", [True, False])
@pytest.mark.parametrize("sender", ["client", "handler"])
async def test_work_that_was_also_sent_goes_on(engine: Engine, sender: str, is_first: bool) -> None:
    ids = {} if is_first else await place(engine, a="call")
    await (engine.send(fetch, idempotency_key="k") if sender == "client" else place(engine, b="send"))
    ids = ids or await place(engine, a="call")
    await cancel(engine, ids["a"], "2h")
    assert notes == ["a refunded", "work done"]


async def test_a_send_counts_although_its_sender_also_calls(engine: Engine) -> None:
    await cancel(engine, (await place(engine, a="send and call"))["a"], "2h")
    assert notes == ["a refunded", "work done"]


@pytest.mark.parametrize("by_signal", [False, True])
async def test_a_workflow_that_another_has_also_started_goes_on(engine: Engine, by_signal: bool) -> None:
    ids = await place(engine, a="workflow")
    await (place(engine, b="signal") if by_signal else engine.send(load["w"]))
    await cancel(engine, ids["a"], "2h")
    assert notes == ["a refunded", "work done"]


async def test_a_call_of_a_workflow_that_was_refused_does_not_keep_it_running(engine: Engine) -> None:
    ids = await place(engine, a="workflow", b="workflow")
    await cancel(engine, ids["a"], "2h")
    assert notes == ["b refunded", "work undone", "a refunded"]


async def test_a_timeout_in_one_callers_saga_spares_the_work(engine: Engine) -> None:
    await place(engine, a="timeout", b="call")
    await engine.advance("2h")
    assert notes == ["a refunded", "work done", "b shipped"]


async def test_a_call_that_a_checkpoint_has_left_is_spared(engine: Engine) -> None:
    ids = await place(engine, a="checkpoint", b="call")
    await cancel(engine, ids["a"], "2h")
    assert notes == ["a refunded", "work done", "b shipped"]


async def test_an_explicit_cancellation_reaches_shared_work(engine: Engine) -> None:
    await place(engine, a="call", b="explicit")
    await engine.advance("2h")
    assert sorted(notes) == ["a refunded", "b refunded", "work undone"]


async def test_a_killed_caller_no_longer_wants_the_work(engine: Engine) -> None:
    ids = await place(engine, a="call", b="call", c="attach")
    await engine.kill(ids["b"])
    await engine.kill(ids["c"])
    await cancel(engine, ids["a"], "2h")
    assert notes == ["work undone", "a refunded"]


async def test_a_saga_keeps_waiting_for_work_that_it_has_cancelled_before_another_caller_came(engine: Engine) -> None:
    ids = await place(engine, a="call")
    await cancel(engine, ids["a"], "1s")
    await place(engine, b="call")
    await cancel(engine, ids["a"], "2h")
    assert notes[0] == "work undone"


async def test_the_cancelled_caller_can_be_reset_and_gets_the_result(engine: Engine) -> None:
    ids = await place(engine, a="call", b="call")
    await cancel(engine, ids["a"])
    await engine.reset(ids["a"], force=True)
    await cancel(engine, ids["b"], "2h")
    assert notes == ["a refunded", "b refunded", "work done", "a shipped"]


async def test_shared_work_keeps_the_permit_of_the_caller_that_has_left_it() -> None:
    locked = Service("locked")

    @locked.handler
    async def hold(ctx: Context, calls: bool) -> None:
        async with ctx.hold(Limit(1, "lock")), saga(ctx):  # The saga waits for its call before the permit is released.
            await (ctx.call(fetch, idempotency_key="k") if calls else ctx.run(notes.append, "next holder"))

    notes.clear()
    async with Engine([shop, locked]) as engine:
        first = await engine.send(hold, True)
        await engine.advance("1s")
        await place(engine, b="call")
        await engine.send(hold, False)
        await cancel(engine, first.id, "2h")
    assert notes[0] == "work done"
    assert "next holder" in notes


async def test_an_attached_handler_does_not_protect_a_call_without_a_key() -> None:
    private = Service("private")

    @private.handler
    async def watch(ctx: Context, callee: str) -> None:
        with pytest.raises(TerminalError):
            await ctx.attach(callee)

    @private.handler
    async def start(ctx: Context) -> None:
        call = ctx.call(fetch)
        ctx.send(watch, await call.invocation_id)
        await call

    notes.clear()
    async with Engine([shop, private]) as engine:
        handle = await engine.send(start)
        await engine.advance("1s")
        await cancel(engine, handle.id, "2h")
    assert notes == ["work undone"]
