"""No saga is left half done when its handler ends or takes a checkpoint."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from holdfast import Cancelled, Context, RetryPolicy, Service, TerminalError, saga
from holdfast.testing import Engine
from tests.sdk.testing.mistakes.rig import begin_under_earlier_rules
from tests.sdk.testing.step_tools import pass_time

trips = Service("trips", on_max_attempts="fail", retry=RetryPolicy(max_attempts=2))
world: list[str] = []
gates: dict[str, asyncio.Event] = {}
REPLAYS = pytest.mark.parametrize("options", [{}, {"replay": "never"}], ids=["replayed", "live"])


@pytest.fixture(autouse=True)
def reset_world() -> None:
    world.clear()


async def do(what: str) -> None:
    if what == "refund closed":
        raise TerminalError("the account is closed")
    world.append(what)


async def book(ctx: Context, name: str, seconds: int, fails: bool = False) -> None:
    async with saga(ctx) as steps:
        steps.undo(do, f"refund {name}")
        await ctx.run(do, f"charge {name}")
        await ctx.sleep(seconds)
        if fails:
            raise TerminalError("sold out")


@trips.handler
async def gathers(ctx: Context, sibling: str) -> None:
    await asyncio.gather(book(ctx, "A", 1, fails=True), book(ctx, sibling, 99))


@REPLAYS
async def test_the_sibling_of_a_failed_saga_is_undone(options: dict[str, Any]) -> None:
    async with Engine([trips], **options) as engine:
        with pytest.raises(TerminalError, match="sold out"):
            await engine.call(gathers, "B")
    assert sorted(world) == ["charge A", "charge B", "refund A", "refund B"]


async def test_a_failed_undo_that_nothing_awaits_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    async with Engine([trips]) as engine:
        with pytest.raises(TerminalError, match="sold out"):
            await engine.call(gathers, "closed")
    assert "could not be undone: do: the account is closed" in caplog.text


@trips.handler
async def races(ctx: Context) -> str:
    bookings = [asyncio.create_task(book(ctx, "A", 1)), asyncio.create_task(book(ctx, "closed", 99))]
    await asyncio.wait(bookings, return_when=asyncio.FIRST_COMPLETED)
    return "booked"


@REPLAYS
async def test_a_failed_undo_after_the_return_fails_the_run(options: dict[str, Any]) -> None:
    async with Engine([trips], **options) as engine:
        with pytest.raises(TerminalError, match="could not be undone: do: the account is closed") as raised:
            await engine.call(races)
    assert raised.value.code == 500


async def test_earlier_rules_keep_the_result_beside_a_failed_undo(monkeypatch: pytest.MonkeyPatch) -> None:
    begin_under_earlier_rules(monkeypatch)
    async with Engine([trips]) as engine:
        assert await engine.call(races) == "booked"


@trips.handler
async def slow_refund(ctx: Context) -> None:
    await ctx.sleep(50)
    await ctx.run(do, "refund B")


@trips.handler
async def leaves(ctx: Context, how: str) -> str:
    async def with_cleanup() -> None:
        try:
            await book(ctx, "B", 99)
        finally:
            await ctx.run(do, "unlock")

    async def in_group() -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(with_cleanup())
        await ctx.run(do, "ship")

    async def keeps_trying() -> None:
        try:
            while True:
                try:
                    async with saga(ctx) as steps:
                        steps.undo(slow_refund)
                        await ctx.run(do, "charge B")
                        raise TerminalError("sold out")
                except Cancelled:
                    raise
                except TerminalError:
                    await ctx.sleep(1)
        finally:
            await ctx.run(do, "unlock")

    task = asyncio.create_task({"group": in_group, "undoing": keeps_trying}.get(how, with_cleanup)())
    await ctx.sleep(5)
    if how == "cancelled":
        task.cancel()
    elif how == "checkpoint":
        await ctx.checkpoint("running")
    return "done"


@REPLAYS
@pytest.mark.parametrize("how", ["cancelled", "running", "group", "undoing"])
async def test_a_saga_that_outlives_a_result_is_undone(how: str, options: dict[str, Any]) -> None:
    async with Engine([trips], **options) as engine:
        assert await engine.call(leaves, how) == "done"
    assert world == ["charge B", "refund B", "unlock"]


@trips.handler
async def leaves_no_undo(ctx: Context) -> None:
    async def background() -> None:
        try:
            await book(ctx, "A", 1)
            async with saga(ctx):
                await ctx.sleep(99)
        finally:
            await ctx.run(do, "unlock")

    task = asyncio.create_task(background())
    await asyncio.wait([task], timeout=5)


async def test_a_task_with_nothing_to_undo_only_cleans_up() -> None:
    async with Engine([trips]) as engine:
        await engine.call(leaves_no_undo)
    assert world == ["charge A", "unlock"]


# ---------------------------------------------------------------- checkpoints


@trips.handler
def checkpoints_in_a_saga(ctx: Context, how: str) -> None:
    if how == "checkpoint":
        with saga(ctx) as steps:
            steps.undo(do, "refund B")
            ctx.run(do, "charge B").result()
            ctx.checkpoint("again").result()


@pytest.mark.parametrize("handler", [checkpoints_in_a_saga, leaves], ids=["own", "of another task"])
async def test_a_checkpoint_that_would_discard_undos_is_refused(handler: Any) -> None:
    async with Engine([trips]) as engine:
        with pytest.raises(TerminalError, match=r"would discard the undos .*test_leftover_sagas\.py"):
            await engine.call(handler, "checkpoint")
    assert world[:2] == ["charge B", "refund B"]


@trips.handler
async def bills(ctx: Context, month: int) -> None:
    if month < 3:
        await ctx.run(do, f"bill {month}")
        try:
            await ctx.sleep("30d")
        finally:
            await ctx.checkpoint(month + 1)


async def test_a_checkpoint_in_finally_lets_a_cancellation_pass() -> None:
    async with Engine([trips]) as engine:
        run = await engine.send(bills, 0)
        await engine.advance("31d")
        await engine.cancel(run.id)
        with pytest.raises(TerminalError, match="cancelled"):
            await run.result()
    assert world == ["bill 0", "bill 1"]


# ---------------------------------------------------------------- a step that the saga stops waiting for


async def hang() -> None:
    gates["began"].set()
    await gates["answered"].wait()


@trips.handler
async def hangs(ctx: Context) -> None:
    try:
        async with saga(ctx) as steps:
            steps.undo(do, "refund")
            await ctx.run(hang)
    except Cancelled:
        await ctx.run(do, "mail")
        raise


async def test_a_second_cancellation_says_that_a_step_may_still_act() -> None:
    gates.update(began=asyncio.Event(), answered=asyncio.Event())
    async with Engine([trips], replay="never") as engine:
        run = await engine.send(hangs)
        await gates["began"].wait()
        for _ in range(2):
            await engine.cancel(run.id)
        await pass_time(engine, 310)
        with pytest.raises(TerminalError, match=r"cancelled; .* may still act"):
            await run.result()
        gates["answered"].set()
    assert world == ["refund", "mail"]
