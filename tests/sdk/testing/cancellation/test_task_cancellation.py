"""Which of a handler's tasks and calls a cancellation reaches, when, and how often."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import suppress
from typing import Any

import pytest

from holdfast import Cancelled, Context, Event, Service, TerminalError, saga
from holdfast._handler.attempt.emitter import PENDING_BYTES_MAX
from holdfast.testing import Engine

shop = Service("shop")
world: list[str] = []
bodies: dict[str, Any] = {}
Body = Callable[[Context], Awaitable[Any]]
Play = Callable[..., Awaitable[list[str]]]
CANCELLED, FAILED = "409 cancelled", "410 sold out"


async def note(what: str) -> None:
    world.append(what)


@shop.handler
async def run(ctx: Context) -> None:
    await bodies["body"](ctx)


@shop.handler
async def ship(ctx: Context, seconds: int = 100) -> None:
    await book(ctx, "parcel", seconds, undo_seconds=10)


@pytest.fixture(params=["always", "never"])
async def play(request: pytest.FixtureRequest) -> AsyncIterator[Play]:
    """Run a body as a handler, and cancel it at the given seconds. Return what has happened, including its end."""

    async def play(body: Body, *cancel_at: int) -> list[str]:
        bodies["body"] = body
        sent = await engine.send(run)
        for before, second in zip((0, *cancel_at), cancel_at, strict=False):
            await engine.advance(second - before)
            await engine.cancel(sent.id)
        try:
            await sent.result()
            world.append("returned")
        except TerminalError as error:
            world.append(f"{error.code} {error.message}")
        await engine.advance(1000)
        return world

    world.clear()
    async with Engine([shop], replay=request.param) as engine:
        yield play


async def book(ctx: Context, what: str, seconds: int = 100, *, undo_seconds: int = 1) -> None:
    try:
        await ctx.sleep(seconds)
    except asyncio.CancelledError:
        await ctx.sleep(undo_seconds)
        await ctx.run(note, f"undid {what}")
        raise
    await ctx.run(note, f"booked {what}")


async def in_saga(ctx: Context, work: Callable[[], Awaitable[Any]], undo: Any = note, argument: Any = "refunded"):
    async with saga(ctx) as steps:
        steps.undo(undo, argument)
        await work()


async def clean_up_for(ctx: Context, seconds: int) -> None:
    try:
        await ctx.sleep(500)
    finally:
        await ctx.sleep(seconds)


async def wait_for(awaitable: Awaitable[Any]) -> None:
    await awaitable


def start(coroutine: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
    return asyncio.create_task(coroutine)


def sold_out() -> TerminalError:
    return TerminalError("sold out", code=410)


# ---------------------------------------------------------------- while the main task lives


async def test_a_second_cancellation_interrupts_a_cleanup_that_the_handler_no_longer_awaits(play: Play) -> None:
    async def body(ctx: Context) -> None:
        try:
            await asyncio.gather(book(ctx, "a"), book(ctx, "b", undo_seconds=20))
        except Cancelled:
            await ctx.sleep(100)

    assert await play(body, 5, 10) == ["undid a", CANCELLED]


async def test_a_second_cancellation_spares_a_cleanup_that_was_shielded_since(play: Play) -> None:
    async def body(ctx: Context) -> None:
        slow = start(book(ctx, "b", undo_seconds=20))
        try:
            await asyncio.gather(book(ctx, "a"), slow)
        except Cancelled:
            await asyncio.shield(slow)

    assert await play(body, 5, 10) == ["undid a", "undid b", CANCELLED]


async def test_a_shield_that_has_met_one_cancellation_does_not_protect_from_the_next(play: Play) -> None:
    async def body(ctx: Context) -> None:
        try:
            await asyncio.shield(ctx.call(ship))
        except Cancelled:
            await ctx.sleep(500)

    assert await play(body, 5, 10) == [CANCELLED, "undid parcel"]


async def test_a_shield_that_meets_only_the_second_cancellation_lets_no_cancelled_saga_commit(play: Play) -> None:
    async def finish(ctx: Context, steps: Any) -> None:
        await ctx.sleep(10)
        await steps.commit(note, "shipped")

    async def body(ctx: Context) -> None:
        async with saga(ctx) as steps:
            steps.undo(note, "refunded")
            try:
                await ctx.sleep(100)
            except Cancelled:
                task = start(finish(ctx, steps))
                with suppress(Cancelled):
                    await asyncio.shield(task)
                await task

    assert await play(body, 5, 10) == ["refunded", CANCELLED]


async def test_the_error_of_a_cancelled_saga_names_a_commit_that_its_cleanup_has_made(play: Play) -> None:
    async def body(ctx: Context) -> None:
        try:
            async with saga(ctx):
                try:
                    await ctx.sleep(100)
                except Cancelled:
                    async with saga(ctx, undo_with_outer=False) as cleanup:
                        await cleanup.commit(note, "notified")
        except Cancelled as error:
            await ctx.run(note, error.message)

    assert "too late for note" in (await play(body, 5))[1]


async def awaited_by_the_main_task(ctx: Context, counted: Coroutine[Any, Any, None]) -> None:
    await start(counted)


async def awaited_by_an_older_task(ctx: Context, counted: Coroutine[Any, Any, None]) -> None:
    async def older() -> None:
        await in_saga(ctx, lambda: younger)

    start(older())
    younger = start(counted)
    await ctx.sleep(10)


@pytest.mark.parametrize(
    ("arrange", "cancel_at"),
    [(awaited_by_the_main_task, [5]), (awaited_by_an_older_task, [5]), (awaited_by_an_older_task, [])],
)
async def test_a_task_that_another_one_awaits_is_cancelled_once(play: Play, arrange: Any, cancel_at: list[int]) -> None:
    async def counted(ctx: Context) -> None:
        task: Any = asyncio.current_task()
        try:
            await ctx.sleep(100)
        except asyncio.CancelledError:
            await ctx.run(note, f"cancellations: {task.cancelling()}")
            raise

    assert (await play(lambda ctx: arrange(ctx, counted(ctx)), *cancel_at))[0] == "cancellations: 1"


# ---------------------------------------------------------------- what a shield protects


async def test_a_shield_protects_a_task_that_its_task_awaits(play: Play) -> None:
    async def body(ctx: Context) -> None:
        await asyncio.shield(wait_for(start(book(ctx, "a"))))

    assert await play(body, 5) == ["booked a", CANCELLED]


async def test_a_shield_protects_the_calls_of_a_task_that_its_task_has_created(play: Play) -> None:
    async def child(ctx: Context) -> None:
        shipping = ctx.call(ship, 20)
        await ctx.sleep(10)
        await shipping

    async def parent(ctx: Context) -> None:
        await asyncio.wait([start(child(ctx))])

    assert await play(lambda ctx: asyncio.shield(parent(ctx)), 5) == ["booked parcel", CANCELLED]


async def test_no_shield_protects_the_main_task(play: Play) -> None:
    async def body(ctx: Context) -> None:
        main: Any = asyncio.current_task()
        asyncio.shield(wait_for(main))
        await book(ctx, "a")

    assert await play(body, 5) == ["undid a", CANCELLED]


async def test_shielded_tasks_that_await_each_other_do_not_keep_the_invocation(play: Play) -> None:
    async def body(ctx: Context) -> None:
        async def wait_for_other(number: int) -> None:
            await tasks[number]

        tasks = [start(wait_for_other(1)), start(wait_for_other(0))]
        await asyncio.gather(asyncio.shield(tasks[0]), ctx.sleep(100))

    assert await play(body, 5) == [CANCELLED]


@pytest.mark.parametrize("replay", ["always", "never"])
async def test_the_invocation_waits_for_a_shielded_step_but_not_for_a_timer_or_an_event(replay: Any) -> None:
    began, released, handled = asyncio.Event(), asyncio.Event(), asyncio.Event()

    async def slow() -> None:
        began.set()
        await released.wait()
        await note("slow")

    async def body(ctx: Context) -> None:
        waits = ctx.sleep("1d"), ctx.wait_for(Event("paid", int)["key"], timeout="1d")
        try:
            await asyncio.shield(asyncio.gather(ctx.run(slow), *waits))
        except Cancelled:
            handled.set()
            raise

    world.clear()
    bodies["body"] = body
    async with Engine([shop], replay=replay) as engine:
        sent, before = await engine.send(run), engine.now
        await began.wait()
        await engine.cancel(sent.id)
        await handled.wait()
        released.set()
        with pytest.raises(TerminalError, match="cancelled"):
            await sent.result()
        assert (world, (engine.now - before).days) == (["slow"], 0)


# ---------------------------------------------------------------- the tasks that outlive a cancelled handler


@pytest.mark.parametrize("cleans_up", [True, False])
async def test_a_task_is_cancelled_when_its_creator_has_ended(play: Play, cleans_up: bool) -> None:
    async def parent(ctx: Context) -> None:
        start(book(ctx, "child"))
        await (book(ctx, "parent", undo_seconds=5) if cleans_up else ctx.sleep(100))

    async def body(ctx: Context) -> None:
        start(parent(ctx))
        await ctx.sleep(100)

    assert await play(body, 5) == [*["undid parent"] * cleans_up, "undid child", CANCELLED]


async def wait_in_cleanup(ctx: Context, task: asyncio.Task[None]) -> None:
    try:
        await ctx.sleep(500)
    finally:
        await asyncio.wait([task], timeout=5)


async def test_a_call_that_a_task_made_after_the_cancellation_is_cancelled_with_that_task(play: Play) -> None:
    async def late(ctx: Context) -> None:
        await ctx.sleep(7)
        try:
            await asyncio.wait([ctx.call(ship)])
        except Cancelled:
            await book(ctx, "cleanup", 20)

    async def body(ctx: Context) -> None:
        await wait_in_cleanup(ctx, start(late(ctx)))

    assert await play(body, 5) == ["undid parcel", "booked cleanup", CANCELLED]


async def test_such_a_call_is_spared_under_a_shield(play: Play) -> None:
    async def late(ctx: Context) -> None:
        await ctx.sleep(7)
        await asyncio.shield(ctx.call(ship))

    async def body(ctx: Context) -> None:
        await wait_in_cleanup(ctx, start(late(ctx)))

    assert await play(body, 5) == ["booked parcel", CANCELLED]


@pytest.mark.parametrize("in_main_task", [True, False])
async def test_a_call_that_cleanup_code_leaves_running_is_not_cancelled(play: Play, in_main_task: bool) -> None:
    async def clean_up(ctx: Context) -> None:
        try:
            await ctx.sleep(100)
        except Cancelled:
            ctx.call(ship)
            await ctx.sleep(5)

    async def body(ctx: Context) -> None:
        start(book(ctx, "a"))
        await (clean_up(ctx) if in_main_task else asyncio.gather(clean_up(ctx), clean_up_for(ctx, 1)))

    assert (await play(body, 5))[-1] == "booked parcel"


@pytest.mark.parametrize("cancel_at", [[5], []])
async def test_a_task_begins_before_it_is_cancelled_although_a_full_stream_pauses_it(play: Play, cancel_at) -> None:
    """Otherwise the commands would depend on how fast the stream is sent."""

    async def parent(ctx: Context) -> None:
        try:
            await ctx.sleep(100)
        except asyncio.CancelledError:
            start(book(ctx, "child"))
            ctx.emit("x" * PENDING_BYTES_MAX)
            raise

    async def body(ctx: Context) -> None:
        start(parent(ctx))
        start(in_saga(ctx, lambda: clean_up_for(ctx, 20)))
        await ctx.sleep(10)

    assert (await play(body, *cancel_at))[:2] == ["undid child", "refunded"]


# ---------------------------------------------------------------- a second cancellation, after the main task has ended


async def test_it_cuts_the_cleanup_of_a_callee_short(play: Play) -> None:
    async def body(ctx: Context) -> None:
        start(book(ctx, "a", undo_seconds=20))
        ctx.call(ship).cancel()  # Otherwise the main task would wait for the callee.
        await ctx.sleep(100)

    assert await play(body, 5, 7) == [CANCELLED]


async def test_it_spares_the_call_of_an_undo(play: Play) -> None:
    async def body(ctx: Context) -> None:
        start(in_saga(ctx, lambda: ctx.sleep(100), ship, 50))
        await ctx.sleep(100)

    assert await play(body, 5, 10) == ["booked parcel", CANCELLED]


async def test_it_ends_the_wait_for_a_call_that_cleanup_code_has_shielded(play: Play) -> None:
    async def task(ctx: Context) -> None:
        try:
            await ctx.sleep(100)
        except Cancelled:
            await asyncio.shield(ctx.call(ship))

    async def body(ctx: Context) -> None:
        await asyncio.wait([start(task(ctx))])

    assert await play(body, 5, 10) == [CANCELLED, "booked parcel"]


async def test_it_keeps_a_shielded_saga_from_committing(play: Play) -> None:
    async def work(ctx: Context) -> None:
        async with saga(ctx) as steps:
            steps.undo(note, "refunded")
            with suppress(asyncio.CancelledError):
                await ctx.sleep(100)
            await steps.commit(note, "shipped")

    assert await play(lambda ctx: asyncio.shield(work(ctx)), 5, 10) == ["refunded", CANCELLED]


# ---------------------------------------------------------------- the sagas that outlive a handler


async def test_a_first_cancellation_lets_their_callees_clean_up(play: Play) -> None:
    async def body(ctx: Context) -> None:
        start(in_saga(ctx, lambda: ctx.call(ship)))
        await ctx.sleep(1)

    assert await play(body, 5) == ["undid parcel", "refunded", "returned"]


async def test_a_saga_is_cancelled_as_soon_as_the_creator_of_its_task_has_ended(play: Play) -> None:
    async def parent(ctx: Context) -> None:
        start(in_saga(ctx, lambda: book(ctx, "a")))
        await ctx.sleep(100)

    async def body(ctx: Context) -> None:
        start(parent(ctx))
        await ctx.sleep(1)

    assert await play(body) == ["undid a", "refunded", "returned"]


async def test_a_task_that_takes_its_cancellation_back_is_not_cancelled_again(play: Play) -> None:
    async def work(ctx: Context) -> None:
        task: Any = asyncio.current_task()
        with suppress(asyncio.CancelledError):
            await ctx.sleep(100)
        task.uncancel()
        await book(ctx, "a", 5)

    async def body(ctx: Context) -> None:
        start(in_saga(ctx, lambda: work(ctx)))
        await ctx.sleep(1)

    assert await play(body) == ["booked a", "returned"]


async def test_only_the_saga_that_fails_is_logged_and_only_once(play: Play, caplog: pytest.LogCaptureFixture) -> None:
    async def refuse() -> None:
        raise TerminalError("the account is closed")

    async def swallow(ctx: Context) -> None:
        with suppress(asyncio.CancelledError):
            await in_saga(ctx, lambda: ctx.sleep(100))

    async def body(ctx: Context) -> None:
        start(in_saga(ctx, lambda: ctx.sleep(100), lambda _: refuse()))
        start(in_saga(ctx, lambda: clean_up_for(ctx, 20)))
        start(swallow(ctx))
        await ctx.sleep(1)

    await play(body)
    errors = [record.getMessage() for record in caplog.records if record.levelname == "ERROR"]
    assert ["a saga that it left failed" in each and "account is closed" in each for each in errors] == [True]


async def test_a_saga_in_a_generator_whose_task_has_ended_does_not_keep_the_handler(play: Play) -> None:
    async def items(ctx: Context) -> AsyncIterator[int]:
        async with saga(ctx) as steps:
            steps.undo(note, "refunded")
            yield 1

    async def body(ctx: Context) -> None:
        bodies["generator"] = generator = items(ctx)
        await anext(generator)

    assert (await play(body))[-1] == "returned"


# ---------------------------------------------------------------- the tasks of a block that has failed


async def test_a_failed_block_lets_a_task_finish_the_cleanup_that_it_has_begun(play: Play) -> None:
    async def work(ctx: Context) -> None:
        task = start(book(ctx, "a", undo_seconds=5))
        await ctx.sleep(1)
        task.cancel()
        await ctx.sleep(1)
        raise sold_out()

    assert await play(lambda ctx: in_saga(ctx, lambda: work(ctx))) == ["undid a", "refunded", FAILED]


@pytest.mark.parametrize(("is_lifted", "end"), [(False, "booked a"), (True, "undid a")])
async def test_a_failed_block_awaits_a_task_without_cancelling_it_while_its_shield_stands(play: Play, is_lifted, end):
    async def work(ctx: Context) -> None:
        shield = asyncio.shield(book(ctx, "a"))
        await ctx.sleep(1)
        if is_lifted:
            shield.cancel()
        raise sold_out()

    assert await play(lambda ctx: in_saga(ctx, lambda: work(ctx))) == [end, "refunded", FAILED]


async def test_a_task_that_has_committed_under_a_shield_is_cancelled_once_that_is_gone(play: Play) -> None:
    async def task(ctx: Context) -> None:
        async with saga(ctx, undo_with_outer=False) as steps:
            await steps.commit(note, "committed")
        await book(ctx, "a")

    async def work(ctx: Context) -> None:
        with suppress(TimeoutError):
            await asyncio.wait_for(asyncio.shield(task(ctx)), 5)
        raise sold_out()

    assert await play(lambda ctx: in_saga(ctx, lambda: work(ctx))) == ["committed", "undid a", "refunded", FAILED]


async def test_a_failed_block_spares_a_call_that_is_shielded_while_it_waits_for_its_commit(play: Play) -> None:
    async def body(ctx: Context) -> None:
        async def protect() -> None:
            await ctx.sleep(2)
            await asyncio.shield(call)

        start(protect())
        async with saga(ctx) as steps:
            call = ctx.call(ship)
            steps.commit(ship, 5)
            raise sold_out()

    assert await play(body) == ["booked parcel", "booked parcel", FAILED]
