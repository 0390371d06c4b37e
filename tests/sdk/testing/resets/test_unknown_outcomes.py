"""A reset needs force if it would repeat a step that may have acted, and only then."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from typing import Any

import pytest

from holdfast import Context, IngressError, Limit, RetryPolicy, Service, TerminalError, saga
from holdfast.testing import Engine
from holdfast_partition_processor.machine.reset import plan
from tests.sdk.testing.step_tools import row_of

shop, bank = Service("shop"), Limit(1, "bank")
HOURLY = RetryPolicy(initial_interval="1h", max_interval="1h")
MAY_HAVE_ACTED = r"pay \(entry \d+\) .* may have acted"


@dataclass
class World:
    script: list[str] = field(default_factory=list)
    """What the next executions of `pay` do. After these, it succeeds."""
    executions: int = 0
    hangs: asyncio.Event = field(default_factory=asyncio.Event)
    release: threading.Event = field(default_factory=threading.Event)
    is_broken: bool = True


world = World()


@pytest.fixture
async def engine() -> AsyncIterator[Engine]:
    global world
    world = World()
    async with Engine([shop]) as engine:
        yield engine
        world.release.set()


async def pay(*_: object) -> None:
    world.executions += 1
    action = world.script.pop(0) if world.script else "succeed"
    if action == "fail":
        raise ConnectionError("the bank is down")
    if action == "hang":
        world.hangs.set()
        await asyncio.Event().wait()


async def ship() -> None:
    if world.is_broken:
        raise TerminalError("unknown carrier")


async def refund(_: object) -> None:
    pass


@shop.handler(retry=HOURLY, deadline="90m")
async def order(ctx: Context) -> None:
    await ctx.run(pay)


@shop.handler(retry=RetryPolicy(max_attempts=1))
async def order_once(ctx: Context) -> None:
    await ctx.run(pay)


@shop.handler
async def order_in_turn(ctx: Context) -> None:
    await ctx.step(limit=bank)(pay)


@shop.handler
async def order_in_time(ctx: Context, goes_on: bool) -> None:
    payment = asyncio.ensure_future(ctx.run(pay))
    await ctx.signal("give up", str)
    payment.cancel()
    if not goes_on:
        raise TerminalError("too slow")
    await ctx.run(ship)


@shop.handler
async def order_with_timeout(ctx: Context, in_thread: bool) -> None:
    step = ctx.step(name="pay", timeout=0.02, retry=RetryPolicy(max_attempts=1))
    await (step(lambda: world.release.wait(30)) if in_thread else step(pay))


@shop.handler
async def order_in_saga(ctx: Context) -> None:
    async with saga(ctx) as steps:
        steps.undo(refund, reference := ctx.uuid())
        await ctx.step(retry=HOURLY)(pay, reference)


def pay_slowly(*_: object) -> None:
    world.executions += 1
    world.release.wait(30)


@shop.handler
async def order_two(ctx: Context, ending: str) -> None:
    """The second payment is queued behind the first."""
    one_at_a_time = Limit(1)
    payments = asyncio.gather(*(ctx.step(limit=one_at_a_time)(pay_slowly) for _ in range(2)))
    if ending == "failure":
        await asyncio.gather(payments, ctx.run(ship))
    await payments


@shop.handler
async def order_and_tell(ctx: Context, tells: bool) -> None:
    await ctx.run(pay_slowly)
    if tells:
        ctx.send(order)
    await ctx.run(ship)


@shop.handler
async def take(ctx: Context, reference: str) -> None:
    await ctx.run(pay, reference)


@shop.handler
async def order_in_parts(ctx: Context, by_call: bool) -> None:
    async with saga(ctx) as steps:
        steps.undo(refund, first := ctx.uuid())
        await ctx.run(pay_slowly, first)
        steps.undo(refund, second := str(ctx.uuid()))
        await (ctx.call(take, second) if by_call else ctx.run(pay, second))


async def start(engine: Engine, script: str, handler: Any, *args: Any) -> Any:
    """Return when the first execution hangs, or the invocation waits."""
    world.script = script.split()
    handle = await engine.send(handler, *args)
    await (hangs(engine, handle) if script.startswith("hang") else engine.settle())
    return handle


async def hangs(engine: Engine, handle: Any) -> None:
    await world.hangs.wait()
    await is_stored(engine, handle)


async def is_stored(engine: Engine, handle: Any) -> None:
    """Wait for the command of a step, which is held back for a moment."""
    while row_of(engine, handle.id).commands < 2:  # noqa: ASYNC110
        await asyncio.sleep(0.005)


async def stop(engine: Engine, handle: Any, how: str) -> None:
    await getattr(engine, how)(handle.id)
    await fails(handle)


async def fails(handle: Any) -> None:
    with pytest.raises(TerminalError):
        await handle.result()


async def needs_force(engine: Engine, handle: Any, **options: Any) -> None:
    executions = world.executions
    with pytest.raises(IngressError, match=MAY_HAVE_ACTED):
        await engine.reset(handle.id, **options)
    assert world.executions == executions
    world.release.set()
    await is_reset(engine, handle, force=True, **options)


async def is_reset(engine: Engine, handle: Any, **options: Any) -> None:
    world.is_broken = False
    await engine.reset(handle.id, **options)
    await handle.result()


@pytest.mark.parametrize("how", ["kill", "cancel"])
async def test_an_interrupted_step_needs_force(engine: Engine, how: str) -> None:
    handle = await start(engine, "hang", order)
    await stop(engine, handle, how)
    await needs_force(engine, handle)


async def test_an_interrupted_step_needs_no_force_until_the_upgrade_is_finished(
    engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(plan, "LAST_WORDS_FORMAT", 99)
    handle = await start(engine, "hang", order)
    await stop(engine, handle, "kill")
    await is_reset(engine, handle)


@pytest.mark.parametrize("how", ["kill", "cancel", "pause"])
async def test_a_step_that_backs_off_needs_no_force(engine: Engine, how: str) -> None:
    handle = await start(engine, "fail", order)
    await getattr(engine, how)(handle.id)
    await engine.advance("2h" if how != "pause" else "1m")
    await is_reset(engine, handle)
    assert world.executions == 2


async def test_a_step_that_backs_off_at_the_deadline_needs_no_force(engine: Engine) -> None:
    handle = await start(engine, "fail fail", order)
    await engine.advance("91m")
    await fails(handle)
    await is_reset(engine, handle)


@pytest.mark.parametrize("how", ["kill", "cancel"])
async def test_an_interrupted_retry_needs_force(engine: Engine, how: str) -> None:
    handle = await start(engine, "fail hang", order)
    await engine.pause(handle.id)
    await engine.resume(handle.id)
    await world.hangs.wait()
    await stop(engine, handle, how)
    await needs_force(engine, handle)


async def test_a_step_that_has_used_up_its_attempts_needs_no_force(engine: Engine) -> None:
    handle = await start(engine, "fail", order_once)
    await engine.kill(handle.id)
    await is_reset(engine, handle)


@pytest.mark.parametrize("how", ["kill", "cancel"])
async def test_a_step_that_waits_for_a_permit_needs_no_force(engine: Engine, how: str) -> None:
    holder = await start(engine, "hang", order_in_turn)
    handle = await engine.send(order_in_turn)
    await is_stored(engine, handle)
    await stop(engine, handle, how)
    await stop(engine, holder, "cancel")
    await is_reset(engine, handle)


async def test_a_step_that_has_got_its_permit_needs_force(engine: Engine) -> None:
    holder = await start(engine, "hang hang", order_in_turn)
    handle = await engine.send(order_in_turn)
    await is_stored(engine, handle)
    world.hangs.clear()
    await stop(engine, holder, "cancel")
    await world.hangs.wait()
    await stop(engine, handle, "kill")
    await needs_force(engine, handle)


async def test_a_timeout_needs_force_if_its_thread_ran_on(engine: Engine) -> None:
    handle = await engine.send(order_with_timeout, True)
    await fails(handle)
    await needs_force(engine, handle)


async def test_a_timeout_that_has_ended_its_step_needs_no_force(engine: Engine) -> None:
    handle = await start(engine, "hang", order_with_timeout, False)
    await fails(handle)
    await is_reset(engine, handle)


async def test_a_step_that_its_undo_has_covered_needs_no_force(engine: Engine) -> None:
    handle = await start(engine, "hang", order_in_saga)
    await engine.cancel(handle.id)
    await engine.crash()
    await fails(handle)
    await is_reset(engine, handle)


@pytest.mark.parametrize("from_step", [None, 1])
async def test_a_given_up_step_needs_force_only_if_it_would_run_again(engine: Engine, from_step: int | None) -> None:
    handle = await start(engine, "hang", order_in_time, True)
    await engine.signal(handle.id, "give up", "")
    await fails(handle)
    await (is_reset(engine, handle) if from_step is None else needs_force(engine, handle, from_step=from_step))
    assert from_step or world.executions == 1


async def test_a_step_that_was_given_up_as_the_run_failed_needs_force(engine: Engine) -> None:
    """Corrected code may wait for it."""
    handle = await start(engine, "hang", order_in_time, False)
    await engine.signal(handle.id, "give up", "")
    await fails(handle)
    with pytest.raises(IngressError, match=MAY_HAVE_ACTED):
        await engine.reset(handle.id)


@pytest.mark.parametrize("ending", ["failure", "cancellation"])
async def test_a_late_success_is_kept_and_a_queued_step_needs_no_force(engine: Engine, ending: str) -> None:
    handle = await engine.send(order_two, ending)
    await is_stored(engine, handle)
    if ending == "cancellation":
        await engine.cancel(handle.id)
    await asyncio.sleep(0.05)
    world.release.set()
    await fails(handle)
    assert world.executions == 1
    await is_reset(engine, handle)
    assert world.executions == 2


@pytest.mark.parametrize("tells", [False, True])
async def test_a_send_after_a_late_success_needs_force_since_it_is_repeated(engine: Engine, tells: bool) -> None:
    handle = await engine.send(order_and_tell, tells)
    await is_stored(engine, handle)
    await engine.cancel(handle.id)
    await asyncio.sleep(0.05)
    world.release.set()
    await fails(handle)
    if tells:
        with pytest.raises(IngressError, match=r"shop/order .* would be called anew"):
            await engine.reset(handle.id)
    else:
        await is_reset(engine, handle)
        assert world.executions == 1


@pytest.mark.parametrize("by_call", [False, True])
async def test_the_undo_of_work_that_a_cancellation_has_refused_needs_no_force(engine: Engine, by_call: bool) -> None:
    handle = await engine.send(order_in_parts, by_call)
    await is_stored(engine, handle)
    await engine.cancel(handle.id)
    await asyncio.sleep(0.05)
    world.release.set()
    await fails(handle)
    await is_reset(engine, handle)
