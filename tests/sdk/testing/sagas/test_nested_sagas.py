"""What becomes of a saga that has succeeded inside another one."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest

from holdfast import Context, Service, TerminalError, saga
from holdfast._handler.features.sagas import statement
from holdfast.testing import Engine

shop = Service("shop")
world: list[str] = []


@pytest.fixture(autouse=True)
def reset_world() -> None:
    world.clear()
    statement._warn_of_nesting.cache_clear()


async def do(what: str) -> None:
    world.append(what)


async def pay(ctx: Context, undo_with_outer: bool | None, seconds: int = 0, fails: bool = False) -> None:
    async with saga(ctx, undo_with_outer=undo_with_outer) as steps:
        steps.undo(do, "refund")
        await ctx.run(do, "charge")
        await ctx.sleep(seconds)
        if fails:
            raise TerminalError("declined")


@shop.handler
async def order(ctx: Context, undo_with_outer: bool | None, payment_fails: bool = False) -> None:
    async with saga(ctx) as steps:
        steps.undo(do, "release")
        await pay(ctx, undo_with_outer, fails=payment_fails)
        steps.undo(do, "recall")
        raise TerminalError("sold out")


@pytest.mark.parametrize("undo_with_outer", [True, False, None])
async def test_the_inner_saga_chooses_and_is_warned_if_it_does_not(undo_with_outer, caplog) -> None:
    async with Engine([shop]) as engine:
        with pytest.raises(TerminalError, match="sold out"):
            await engine.call(order, undo_with_outer)
    assert world == ["charge", "recall", *(["refund"] if undo_with_outer else []), "release"]
    warnings = [each for each in caplog.messages if "undo_with_outer" in each]
    assert len(warnings) == (2 if undo_with_outer is None else 0), "when it succeeds, and when it is left standing"
    assert all("in pay" in each for each in warnings)


async def test_an_inner_saga_that_fails_is_undone_once() -> None:
    async with Engine([shop]) as engine:
        with pytest.raises(TerminalError, match="declined"):
            await engine.call(order, True, True)
    assert world == ["charge", "refund", "release"]


@shop.handler
async def three_deep(ctx: Context, middle: bool, outlives_middle: bool) -> None:
    with suppress(TerminalError):
        async with saga(ctx):
            async with saga(ctx, undo_with_outer=middle):
                payment = asyncio.create_task(pay(ctx, True, seconds=1))
                if not outlives_middle:
                    await payment
            await payment
            raise TerminalError("sold out")


@pytest.mark.parametrize(
    ("middle", "outlives_middle", "undone"), [(True, False, ["refund"]), (False, False, []), (True, True, ["refund"])]
)
async def test_undos_pass_to_the_nearest_open_saga(middle, outlives_middle, undone) -> None:
    async with Engine([shop]) as engine:
        await engine.call(three_deep, middle, outlives_middle)
    assert world == ["charge", *undone]


@shop.handler
async def left_over(ctx: Context) -> None:
    async def book() -> None:
        async with saga(ctx):
            await pay(ctx, True)
            await ctx.sleep(60)

    await asyncio.wait([asyncio.create_task(book())], timeout=5)


async def test_a_saga_with_only_inherited_undos_does_not_outlive_its_handler() -> None:
    async with Engine([shop]) as engine:
        await engine.call(left_over)
    assert world == ["charge", "refund"]


@shop.handler
async def release_slowly(ctx: Context) -> None:
    await ctx.sleep(10)
    await ctx.run(do, "release")


@shop.handler
async def shielded(ctx: Context) -> None:
    with suppress(TimeoutError):
        async with saga(ctx) as steps:
            steps.undo(release_slowly)
            await asyncio.wait_for(asyncio.shield(pay(ctx, True, seconds=5)), 1)


async def test_a_shielded_saga_that_succeeds_after_the_failure_is_undone_first() -> None:
    async with Engine([shop]) as engine:
        await engine.call(shielded)
    assert world == ["charge", "refund", "release"]


@shop.handler
def reuses(ctx: Context) -> None:
    steps = saga(ctx, undo_with_outer=True)
    with steps:
        steps.undo(do, "first")
    with suppress(TerminalError), steps:
        steps.undo(do, "second")
        raise TerminalError("sold out")


async def test_a_block_without_an_outer_saga_is_final_even_if_its_object_is_used_again() -> None:
    async with Engine([shop]) as engine:
        await engine.call(reuses)
    assert world == ["second"]
