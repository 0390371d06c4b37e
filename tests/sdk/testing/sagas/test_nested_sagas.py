"""What becomes of a saga that has succeeded inside another one."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest

from holdfast import Context, Service, TerminalError, saga
from holdfast._handler.journal import journal
from holdfast._handler.journal.rules import NESTING_RULES, rules_field
from holdfast.testing import Engine

shop = Service("shop")
world: list[str] = []


@pytest.fixture(autouse=True)
def reset_world() -> None:
    world.clear()


@pytest.fixture
def earlier_rules(monkeypatch) -> None:
    monkeypatch.setattr(journal, "CURRENT_RULES", NESTING_RULES - 1)
    monkeypatch.setattr(journal, "RULES_FIELD", rules_field(NESTING_RULES - 1))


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
async def test_an_inner_saga_is_undone_unless_it_is_independent(undo_with_outer, caplog) -> None:
    async with Engine([shop]) as engine:
        with pytest.raises(TerminalError, match="sold out"):
            await engine.call(order, undo_with_outer)
    assert world == ["charge", "recall", *([] if undo_with_outer is False else ["refund"]), "release"]
    assert not [each for each in caplog.messages if "saga" in each]


@pytest.mark.parametrize("undo_with_outer", [True, None])
async def test_under_earlier_rules_an_inner_saga_is_final_by_default(undo_with_outer, earlier_rules) -> None:
    async with Engine([shop]) as engine:
        with pytest.raises(TerminalError, match="sold out"):
            await engine.call(order, undo_with_outer)
    assert world == ["charge", "recall", *(["refund"] if undo_with_outer else []), "release"]


@shop.handler
async def beside(ctx: Context, commits: bool, undo_with_outer: bool | None = None) -> None:
    """The outer saga registers an undo, or commits, while the inner one is open in another task."""
    with suppress(TerminalError):
        async with saga(ctx) as steps:
            payment = asyncio.create_task(pay(ctx, undo_with_outer, seconds=10))
            await ctx.sleep(5)
            if commits:
                await steps.commit(do, "ship")
            steps.undo(do, "recall")
            await payment
            raise TerminalError("sold out")


@pytest.mark.parametrize(
    ("commits", "expected"), [(False, ["charge", "recall", "refund"]), (True, ["charge", "ship", "recall"])]
)
async def test_inner_undos_count_as_if_the_outer_saga_had_registered_them(commits, expected) -> None:
    async with Engine([shop]) as engine:
        await engine.call(beside, commits)
    assert world == expected


async def test_under_earlier_rules_inner_undos_count_from_the_end_of_their_block(earlier_rules) -> None:
    async with Engine([shop]) as engine:
        await engine.call(beside, True, True)
    assert world == ["charge", "ship", "refund", "recall"]


@shop.handler
def in_a_thread(ctx: Context, commits: bool) -> None:
    with saga(ctx) as outer:
        outer.undo(do, "release")
        with saga(ctx) as inner:
            inner.undo(do, "refund")
            ctx.run(do, "charge").result()
            if commits:
                inner.commit(do, "ship").result()
            inner.undo(do, "recall")
        raise TerminalError("sold out")


@pytest.mark.parametrize(
    ("commits", "expected"), [(False, ["charge", "recall", "refund", "release"]), (True, ["charge", "ship", "recall"])]
)
async def test_a_def_handler_undoes_what_its_inner_saga_has_not_committed(commits, expected) -> None:
    async with Engine([shop]) as engine:
        with pytest.raises(TerminalError, match="sold out"):
            await engine.call(in_a_thread, commits)
    assert world == expected


def book_hotel() -> None:
    if "refund" not in world:
        raise TerminalError("no rooms")


@shop.handler
async def trip(ctx: Context) -> None:
    async with saga(ctx):
        await pay(ctx, None)
        await ctx.run(book_hotel)


async def test_a_reset_repeats_the_work_of_an_inner_saga_that_was_undone() -> None:
    async with Engine([shop]) as engine:
        run = await engine.send(trip)
        with pytest.raises(TerminalError, match="no rooms"):
            await run.result()
        await run.reset(force=True)  # The steps share no reference.
        await run.result()
    assert world == ["charge", "refund", "charge"]


async def test_an_inner_saga_that_fails_is_undone_once() -> None:
    async with Engine([shop]) as engine:
        with pytest.raises(TerminalError, match="declined"):
            await engine.call(order, None, True)
    assert world == ["charge", "refund", "release"]


@shop.handler
async def three_deep(ctx: Context, middle: bool, outlives_middle: bool) -> None:
    with suppress(TerminalError):
        async with saga(ctx):
            async with saga(ctx, undo_with_outer=middle):
                payment = asyncio.create_task(pay(ctx, None, seconds=1))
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
            await pay(ctx, None)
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
            await asyncio.wait_for(asyncio.shield(pay(ctx, None, seconds=5)), 1)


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
