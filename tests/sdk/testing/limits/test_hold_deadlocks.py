"""Holders that wait for their own permits by way of other invocations, and holders whose callees are gathered."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any

import pytest

from holdfast import Context, Limit, ObjectContext, Service, TerminalError, VirtualObject
from holdfast.testing import Engine
from tests.sdk.testing.limits.test_holds import assert_all_free, start

jobs, desk = Service("jobs"), VirtualObject("desk")
ledger: list[str] = []


def lock(size: int) -> Limit:
    return Limit(size, f"lock {size}")


@jobs.handler(limit=lock(1))
async def limited(ctx: Context) -> None: ...


async def needs_permit(ctx: Context, how: str, size: int) -> None:
    if how != "nothing":
        await ctx.sleep(5)
    if how == "hold":
        async with ctx.hold(lock(size)):
            pass
    elif how == "step":
        await ctx.step(limit=lock(size))(int)
    elif how == "call":
        await ctx.call(limited)


@desk.handler
async def exclusive(ctx: ObjectContext, how: str, size: int) -> None:
    await needs_permit(ctx, how, size)


@jobs.handler(debounce=1, per="all")
async def debounced(ctx: Context, how: str, size: int) -> None:
    await needs_permit(ctx, how, size)


TARGETS: dict[str, Any] = {"object": exclusive["k"], "debounce": debounced}


@jobs.handler
async def holder(ctx: Context, target: str, size: int, way_out: str = "") -> None:
    async with ctx.hold(lock(size)):
        called = ctx.call(TARGETS[target], "nothing", size, cancel_abandoned=True)
        others = {"": [], "sleep": [ctx.sleep("1d")] if way_out == "sleep" else [], "signal": [ctx.signal("go", str)]}
        for each in (await asyncio.wait([called, *others[way_out]], return_when=asyncio.FIRST_COMPLETED))[0]:
            await each


@jobs.handler
async def sleeper(ctx: Context, size: int) -> None:
    async with ctx.hold(lock(size)):
        await ctx.sleep("1d")


async def codes_of(*handles: Any) -> list[int]:
    codes = []
    for handle in handles:
        try:
            await handle.result()
            codes.append(200)
        except TerminalError as error:
            codes.append(error.code)
    return codes


@pytest.mark.parametrize("replay", ["always", "never"])
@pytest.mark.parametrize("how", ["hold", "step", "call"])
@pytest.mark.parametrize("target", TARGETS)
async def test_one_wait_fails_if_a_call_is_queued_behind_a_waiter(target: str, how: str, replay: Any) -> None:
    async with Engine([jobs, desk], replay=replay) as engine:
        first = await engine.send(TARGETS[target], how, 1)
        await engine.advance(2)
        second = await engine.send(holder, target, 1)
        assert await codes_of(first, second) == ([508, 200] if how == "hold" else [200, 508])
        await assert_all_free(engine)


async def test_all_holders_must_be_stuck() -> None:
    async with Engine([jobs, desk]) as engine:
        first = await start(engine, exclusive["k"], "hold", 2)
        others = [await start(engine, holder, "object", 2), await start(engine, sleeper, 2)]
        assert await codes_of(first, *others) == [200, 200, 200]
        first = await start(engine, exclusive["k"], "hold", 2)
        others = [await start(engine, holder, "object", 2) for _ in range(2)]
        assert await codes_of(first, *others) == [508, 200, 200]


@pytest.mark.parametrize("way_out", ["sleep", "signal"])
async def test_a_cycle_with_a_way_out_is_left_alone(way_out: str) -> None:
    async with Engine([jobs, desk]) as engine:
        first = await start(engine, exclusive["k"], "hold", 1)
        await start(engine, holder, "object", 1, way_out)
        await engine.advance("1h")
        assert (await first.status()).status == "suspended"


@jobs.handler
async def both(ctx: Context, first: str, second: str) -> None:
    async with ctx.hold(Limit(1, first)):
        await ctx.sleep(10)
        async with ctx.hold(Limit(1, second)):
            pass


async def test_of_two_that_take_limits_in_opposite_orders_the_later_fails() -> None:
    async with Engine([jobs]) as engine:
        one = await engine.send(both, "x", "y")
        await engine.advance(1)
        other, bystander = await start(engine, both, "y", "x"), await start(engine, both, "z", "x")
        assert await codes_of(one, other, bystander) == [200, 508, 200]
        await assert_all_free(engine)


@jobs.handler(batch=1, max_wait=1)
async def batched(ctx: Context, names: list[str]) -> None:
    await ctx.run(ledger.append, f"begin {names[0]}")
    await ctx.sleep(60)
    await ctx.run(ledger.append, f"end {names[0]}")


@jobs.handler
async def calls_batch(ctx: Context, name: str) -> None:
    with suppress(TerminalError):
        async with ctx.hold(lock(1)):
            await ctx.call(batched, name)


@pytest.mark.parametrize("killed", ["holder", "item"])
async def test_the_permit_waits_for_the_batch_of_a_killed_item(killed: str) -> None:
    ledger.clear()
    async with Engine([jobs]) as engine:
        first, second = await start(engine, calls_batch, "a"), await start(engine, calls_batch, "b")
        [item] = [each.id async for each in engine.invocations(handler="batched", status="scheduled")]
        await engine.kill(first.id if killed == "holder" else item)
        await second.result()
        await assert_all_free(engine)
    assert ledger == ["begin a", "end a", "begin b", "end b"]
