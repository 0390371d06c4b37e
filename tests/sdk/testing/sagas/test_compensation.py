"""``async with saga(ctx)``: when compensations run, and in which order."""

from __future__ import annotations

import asyncio
import threading
import time

import pytest

from holdfast import Context, Handler, IngressError, Service, TerminalError, saga
from holdfast.testing import Engine, HandlerFailed
from tests.sdk.testing.step_tools import pass_time
from tests.waiting import until

travel = Service("travel")
world: list[str] = []


def book(what: str) -> None:
    world.append(what)


def cancel(what: str) -> None:
    world.remove(what)


def fail(message: str) -> None:
    raise TerminalError(message, code=410)


@travel.handler
async def refund(ctx: Context, what: str) -> None:
    await ctx.run(cancel, what)


@travel.handler
async def trip(ctx: Context, end: str) -> str:
    async with saga(ctx) as steps:
        steps.undo(cancel, "flight")
        await ctx.run(book, "flight")
        steps.undo(refund, "hotel")
        await ctx.run(book, "hotel")
        match end:
            case "no car":
                await ctx.run(fail, "no car left")
            case "late":
                async with asyncio.timeout(60):
                    await ctx.sleep(3600)
            case "mistake":
                raise KeyError("mistake")
            case "forever":
                await ctx.awakeable(str)
    return "have a nice trip"


@travel.handler
def plain_trip(ctx: Context) -> None:
    with saga(ctx) as steps:
        steps.undo(cancel, "flight")
        ctx.run(book, "flight").result()
        ctx.run(fail, "no car left").result()


@travel.handler
async def half_undone(ctx: Context) -> None:
    async with saga(ctx) as steps:
        steps.undo(book, "undone first, after the other failed")
        steps.undo(fail, "the airline is on strike")
        raise TerminalError("no car left", code=410)


@travel.handler
async def ender(ctx: Context, invocation_id: str) -> None:
    ctx.cancel(invocation_id)


@pytest.fixture(autouse=True)
def reset_records() -> None:
    world.clear()


async def test_success_runs_no_compensation() -> None:
    async with Engine([travel]) as engine:
        assert await engine.call(trip, "well") == "have a nice trip"
        assert world == ["flight", "hotel"]


@pytest.mark.parametrize(("end", "code"), [("no car", 410), ("late", 504)])
async def test_terminal_failure_is_compensated(end: str, code: int) -> None:
    async with Engine([travel]) as engine:
        with pytest.raises(TerminalError) as failed:
            await engine.call(trip, end)
        assert failed.value.code == code
        assert world == []
        with pytest.raises(TerminalError, match="no car left"):
            await engine.call(plain_trip)
        assert world == []


async def test_cancellation_is_compensated() -> None:
    async with Engine([travel]) as engine:
        run = await engine.send(trip, "forever")
        await engine.settle()
        assert world == ["flight", "hotel"]
        await engine.call(ender, run.id)
        with pytest.raises(TerminalError, match="cancelled"):
            await run.result()
        assert world == []


async def test_client_cancellation_affects_only_unfinished_invocations() -> None:
    async with Engine([travel]) as engine:
        running, waiting = await engine.send(trip, "forever"), await engine.send(trip, "well", delay=60)
        await engine.settle()
        for invocation in (running, waiting):
            await engine.cancel(invocation.id)
            with pytest.raises(TerminalError, match="cancelled"):
                await invocation.result()
        assert world == []
        done = await engine.send(trip, "well", idempotency_key="k")
        assert await done.result() == "have a nice trip"
        await engine.cancel(trip, idempotency_key="k")
        assert await done.result() == "have a nice trip"
        with pytest.raises(IngressError, match="not found"):
            await engine.cancel(trip, idempotency_key="nobody's")


async def test_retryable_failure_runs_no_compensation() -> None:
    async with Engine([travel]) as engine:
        with pytest.raises(HandlerFailed, match="mistake"):
            await engine.call(trip, "mistake")
        assert world == ["flight", "hotel"]


async def test_failed_compensation_is_reported_and_the_others_still_run() -> None:
    async with Engine([travel]) as engine:
        with pytest.raises(TerminalError, match="no car left; and this could not be undone: fail") as failed:
            await engine.call(half_undone)
        assert failed.value.code == 410
        assert world == ["undone first, after the other failed"]


# ---------------------------------------------------------------- several steps at once

tour = Service("tour")
tries: list[str] = []


def book_slowly(what: str) -> None:
    time.sleep(0.05)
    world.append(what)


def try_to_book(what: str) -> None:
    tries.append(what)
    raise ConnectionError(f"the {what} does not answer")


def cancel_booking(what: str) -> None:
    while what in world:  # How often crashes repeat a booking depends on the speed of its thread.
        world.remove(what)


@tour.handler
async def in_a_group(ctx: Context) -> None:
    async with saga(ctx) as steps, asyncio.TaskGroup() as group:
        for what in ("hotel", "car"):
            steps.undo(cancel_booking, what)
        group.create_task(ctx.run(book_slowly, "hotel"))
        group.create_task(ctx.run(fail, "no car left"))


@tour.handler
async def gathered(ctx: Context) -> None:
    async with saga(ctx) as steps:
        steps.undo(cancel_booking, "hotel")
        async with saga(ctx):
            await asyncio.gather(ctx.run(book_slowly, "hotel"), ctx.run(fail, "no car left"))


@tour.handler
def plain(ctx: Context) -> None:
    with saga(ctx) as steps:
        steps.undo(cancel_booking, "hotel")
        ctx.run(book_slowly, "hotel")
        ctx.run(fail, "no car left").result()


@tour.handler
async def beside_one_that_is_tried_again(ctx: Context) -> None:
    async with saga(ctx) as steps:
        steps.undo(book, "undone")
        await asyncio.gather(ctx.run(try_to_book, "hotel"), ctx.run(book_slowly, "car"), ctx.run(fail, "no flight"))


@tour.handler
async def waits_for_a_room(ctx: Context) -> None:
    async with saga(ctx) as steps:
        steps.undo(cancel_booking, "hotel")
        await ctx.run(book_slowly, "hotel")


@pytest.mark.parametrize("handler", [in_a_group, gathered, plain])
@pytest.mark.parametrize("crash_rate", [0.0, 1.0])
async def test_running_step_ends_before_its_compensation(handler: Handler[[], None], crash_rate: float) -> None:
    async with Engine([tour], crash_rate=crash_rate) as engine:
        with pytest.raises(TerminalError, match="no car left"):
            await engine.call(handler)
        await asyncio.sleep(0.1)
        assert world == []


@tour.handler
def blocks_for_a_room(ctx: Context) -> None:
    with saga(ctx) as steps:
        steps.undo(cancel_booking, "hotel")
        ctx.run(book_slowly, "hotel").result()


@pytest.mark.parametrize("handler", [waits_for_a_room, blocks_for_a_room])
@pytest.mark.parametrize("clicks", [1, 2, 3])
async def test_running_step_ends_before_its_compensation_on_cancel(monkeypatch, handler, clicks) -> None:
    has_begun, hotel_answers = threading.Event(), threading.Event()

    def book_when_answered(what: str) -> None:
        has_begun.set()
        hotel_answers.wait(60)
        world.append(what)

    monkeypatch.setitem(globals(), "book_slowly", book_when_answered)
    async with Engine([tour]) as engine:
        run = await engine.send(handler)
        await until(has_begun.is_set)
        for _ in range(clicks):
            await engine.cancel(run.id)
            await asyncio.sleep(0.05)  # Time for a compensation that would not wait.
        await pass_time(engine, 290)
        hotel_answers.set()
        with pytest.raises(TerminalError, match=r"cancelled$"):
            await run.result()
        await asyncio.sleep(0.1)
        assert world == []


@pytest.mark.parametrize("handler", [waits_for_a_room, blocks_for_a_room])
async def test_a_repeated_cancellation_limits_the_wait_for_a_hung_step(monkeypatch, handler) -> None:
    has_begun, hangs = threading.Event(), threading.Event()
    monkeypatch.setitem(globals(), "book_slowly", lambda what: has_begun.set() or hangs.wait(60))
    monkeypatch.setitem(globals(), "cancel_booking", lambda what: world.append("undone"))
    async with Engine([tour]) as engine:
        run = await engine.send(handler)
        await until(has_begun.is_set)
        while not world:
            await engine.cancel(run.id)
            await asyncio.sleep(0.01)
            await pass_time(engine, 30)
        with pytest.raises(TerminalError, match="may still act"):
            await run.result()
        assert world == ["undone"]
        hangs.set()


async def test_abandoned_step_is_not_retried() -> None:
    tries.clear()
    async with Engine([tour]) as engine:
        with pytest.raises(TerminalError, match="no flight"):
            await engine.call(beside_one_that_is_tried_again)
        assert (world, tries) == (["car", "undone"], ["hotel"])


@tour.handler
async def undo_slowly(ctx: Context, what: str) -> None:
    await ctx.sleep(60)
    world.append(what)


@tour.handler
async def hurried(ctx: Context) -> None:
    async with asyncio.timeout(30), saga(ctx) as steps:
        steps.undo(book, "second")
        steps.undo(undo_slowly, "first")
        raise TerminalError("no car left", code=410)


async def test_timeout_does_not_interrupt_compensation() -> None:
    async with Engine([tour]) as engine:
        with pytest.raises(TerminalError, match="no car left"):
            await engine.call(hurried)
        assert world == ["first", "second"]
