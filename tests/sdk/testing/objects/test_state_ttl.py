"""``ctx.set(..., ttl=...)``: a value expires after its time to live, but recorded reads replay unchanged."""

from __future__ import annotations

from datetime import timedelta

import pytest

from holdfast import ObjectContext, SharedContext, VirtualObject
from holdfast.testing import Engine, HandlerFailed
from holdfast_partition_processor.model import tables as t

cache = VirtualObject("cache")


@cache.handler
async def put(ctx: ObjectContext, value: str, ttl: float | None) -> None:
    ctx.set("value", value, ttl=ttl)


@cache.shared
async def read_state(ctx: SharedContext) -> list[object]:
    return [await ctx.get("value", str), await ctx.keys()]


@cache.handler
async def read_twice(ctx: ObjectContext) -> list[str | None]:
    first = await ctx.get("value", str)
    await ctx.sleep(100)
    return [first, await ctx.get("other", str)]


async def test_value_expires_after_its_ttl():
    async with Engine([cache]) as engine:
        await engine.call(put["a"], "x", 60)
        await engine.advance(59)
        assert await engine.call(read_state["a"]) == ["x", ["value"]]
        await engine.advance(2)
        assert await engine.call(read_state["a"]) == [None, []]
        storage = engine._driver.node.storage
        assert list(storage.scan_groups(t.STATE, b"")) == []
        assert list(storage.scan(t.EXPIRING, b"")) == []


async def test_overwriting_a_value_replaces_its_ttl():
    async with Engine([cache]) as engine:
        for seconds in (10, 60, None):
            await engine.call(put["a"], f"for {seconds}", seconds)
            await engine.advance(11)
            assert (await engine.call(read_state["a"]))[0] == (None if seconds == 10 else f"for {seconds}")
        await engine.advance(timedelta(days=1))
        assert await engine.call(read_state["a"]) == ["for None", ["value"]]


async def test_replay_returns_a_value_that_has_expired_since():
    async with Engine([cache]) as engine:
        await engine.call(put["a"], "x", 50)
        assert await engine.call(read_twice["a"]) == ["x", None], "it is replayed after the value is gone"


async def test_ttl_survives_a_node_crash():
    async with Engine([cache]) as engine:
        await engine.call(put["a"], "x", 60)
        await engine.crash("node")
        assert (await engine.call(read_state["a"]))[0] == "x"
        await engine.advance("2 min")
        assert (await engine.call(read_state["a"]))[0] is None


@cache.handler
async def read_later(ctx: ObjectContext, write: bool) -> list[object]:
    if write:
        ctx.set("value", "x", ttl=5)
    await ctx.sleep(2)
    before = [await ctx.get("value", str), await ctx.keys()]
    await ctx.sleep(4)
    return [before, [await ctx.get("value", str), await ctx.keys()]]


@pytest.mark.parametrize("replay", ["always", "never"])
@pytest.mark.parametrize("write", [False, True])
async def test_a_value_expires_while_a_handler_waits(write, replay):
    async with Engine([cache], replay=replay) as engine:
        await engine.call(put["a"], "x", 5)
        assert await engine.call(read_later["a"], write) == [["x", ["value"]], [None, []]]


@cache.handler
async def put_until(ctx: ObjectContext) -> None:
    ctx.set("value", "x", ttl=ctx.now() + timedelta(seconds=1))


async def test_a_datetime_is_refused_as_ttl():
    async with Engine([cache]) as engine:
        with pytest.raises(HandlerFailed, match="ttl must be a duration"):
            await engine.call(put_until["a"])
