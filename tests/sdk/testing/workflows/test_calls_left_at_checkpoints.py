"""A call that is left running at a checkpoint is still stopped with its caller."""

from __future__ import annotations

import pytest

from holdfast import Cancelled, Context, Service, TerminalError
from holdfast.testing import Engine
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from tests.sdk.testing.step_tools import submit

shop = Service("shop")
world: list[str] = []


@shop.handler
async def ship(ctx: Context) -> None:
    try:
        await ctx.sleep(100)
    except Cancelled:
        await ctx.sleep(10)
        await ctx.run(lambda: world.append("cleaned up"))
        raise
    await ctx.run(lambda: world.append("shipped"))


@shop.handler
async def order(ctx: Context, left: int = 2, cancels: bool = False, pause: int = 0) -> None:
    if left == 2:
        ctx.options(cancel_abandoned=cancels).call(ship)
    if left:
        await ctx.sleep(pause + 1)
        await ctx.checkpoint(left - 1, cancels, pause)
    await ctx.signal("never", str)


@pytest.mark.parametrize(
    ("how", "cancels", "expected"),
    [("cancel", False, ["cleaned up"]), ("cancel", True, ["cleaned up"]), ("kill", False, []), ("kill", True, [])],
)
async def test_it_is_stopped_once(how: str, cancels: bool, expected: list[str]) -> None:
    world.clear()
    async with Engine([shop]) as engine:
        run = await engine.send(order, cancels=cancels)
        await engine.advance(5)
        submit(engine, c.Cancel if how == "cancel" else c.Kill, run.id)
        with pytest.raises(TerminalError):
            await run.result()
        await engine.advance("1h")
    assert world == expected


async def test_a_call_that_has_ended_is_forgotten() -> None:
    async with Engine([shop]) as engine:
        await engine.send(order, pause=60)
        storage, counts = engine._driver.node.storage, []
        for _ in range(2):
            await engine.advance(70)
            groups = storage.scan_groups(t.COMPLETED_COMMANDS, b"")
            keys = [key for group in groups for key, _ in storage.scan(t.COMPLETED_COMMANDS, group)]
            counts.append(sum(key.startswith(b"left ") for key in keys))
    assert counts == [1, 0]
