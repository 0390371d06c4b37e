"""The cleanup of a cancelled handler may need its background tasks, which begin nothing unless it waits for them."""

import asyncio
import threading
from contextlib import suppress

import pytest

from holdfast import Context, RetryPolicy, Service, TerminalError
from holdfast.testing import Engine, _driver
from tests.sdk.testing.step_tools import pass_time
from tests.waiting import until

ledger = []


async def note(what: str) -> None:
    await asyncio.sleep(0)
    ledger.append(what)


async def flush_when(ctx, is_closing):
    await is_closing.wait()
    await ctx.run(note, "flushed")


async def awaits_it_later(ctx, task):
    await ctx.run(note, "released")
    await task


async def gathers_it(ctx, task):
    await asyncio.gather(ctx.run(note, "released"), task)


async def ignores_it(ctx, task):
    await ctx.run(note, "released")


async def gathers_it_cancelled(ctx, task):
    task.cancel()
    await asyncio.gather(ctx.run(note, "released"), task)


@pytest.mark.parametrize("replay", ["always", "never"])
@pytest.mark.parametrize(
    ("cleanup", "expected"),
    [
        (awaits_it_later, ["released", "flushed", "unlocked"]),
        (gathers_it, ["released", "flushed", "unlocked"]),
        (ignores_it, ["released", "unlocked"]),
        (gathers_it_cancelled, ["released"]),
    ],
)
async def test_a_background_task_is_held_back_during_the_cleanups_own_steps(cleanup, expected, replay, caplog):
    service = Service("orders")

    @service.handler
    async def code(ctx: Context) -> None:
        is_closing = asyncio.Event()
        task = asyncio.create_task(flush_when(ctx, is_closing))
        try:
            await ctx.sleep("1d")
        finally:
            is_closing.set()
            await cleanup(ctx, task)
            await ctx.run(note, "unlocked")

    ledger.clear()
    async with Engine([service], replay=replay) as engine:
        run = await engine.send(code)
        await engine.settle()
        await run.cancel()
        with pytest.raises(TerminalError, match="cancelled"):
            await run.result()
    assert ledger == expected
    assert ("a background task is stopped" in caplog.text) == (cleanup is ignores_it)


async def cancel_once_it_waits(engine, code):
    ledger.clear()
    run = await engine.send(code)
    await engine.settle()
    await run.cancel()
    return run


async def test_a_task_stays_held_back_while_the_handlers_generator_is_closed():
    service = Service("orders")

    async def pages(ctx):
        try:
            yield 1
        finally:
            await ctx.run(note, "closed")

    @service.handler
    async def code(ctx: Context) -> None:
        is_closing = asyncio.Event()
        task = asyncio.create_task(flush_when(ctx, is_closing))
        try:
            async for _ in pages(ctx):
                await ctx.sleep("1d")
        finally:
            is_closing.set()
            await ignores_it(ctx, task)

    async with Engine([service]) as engine:
        run = await cancel_once_it_waits(engine, code)
        with pytest.raises(TerminalError, match="cancelled"):
            await run.result()
    assert ledger == ["released", "closed"]


async def test_a_second_cancellation_ends_the_wait_for_a_step_that_cleanup_has_left():
    service = Service("orders")

    async def release() -> None:
        await note("tried")
        raise ConnectionError

    @service.handler
    async def code(ctx: Context) -> None:
        try:
            await ctx.sleep("1d")
        finally:
            ctx.step(retry=RetryPolicy(initial_interval="1h", max_interval="1h"))(release)

    async with Engine([service]) as engine:
        run = await cancel_once_it_waits(engine, code)
        await engine.settle()
        await run.cancel()
        await engine.settle()
        assert (await run.status()).status == "failed"
    assert ledger == ["tried"]


@pytest.mark.parametrize("replay", ["always", "never"])
async def test_the_end_of_the_handler_does_not_cancel_a_task_again_whose_work_was_refused(replay):
    service = Service("orders")

    async def ship(ctx):
        await ctx.sleep(7)
        try:
            await ctx.run(note, "shipped")
        finally:
            await ctx.sleep(20)
            await ctx.run(note, "unlocked")

    @service.handler
    async def code(ctx: Context) -> None:
        asyncio.create_task(ship(ctx))  # noqa: RUF006
        try:
            await ctx.sleep("1d")
        finally:
            await ctx.sleep(10)

    ledger.clear()
    async with Engine([service], replay=replay) as engine:
        run = await engine.send(code)
        await engine.settle()
        await run.cancel()
        with pytest.raises(TerminalError, match="cancelled"):
            await run.result()
    assert ledger == ["unlocked"]


@pytest.mark.parametrize("replay", ["always", "never"])
async def test_cleanup_can_cancel_a_task_that_has_got_a_late_success(replay, monkeypatch):
    monkeypatch.setattr(_driver, "CLEANUP_SECONDS_MAX", 600)  # The engine's short limit would end the wait.
    service, is_pinging, answers = Service("orders"), threading.Event(), threading.Event()

    def ping() -> None:
        is_pinging.set()
        answers.wait(20)

    async def keep_alive(ctx):
        await ctx.run(ping)
        for _ in range(3):
            await ctx.sleep(1)
            await ctx.run(note, "pinged again")

    @service.handler
    async def code(ctx: Context) -> None:
        task = asyncio.create_task(keep_alive(ctx))
        try:
            await ctx.sleep("1d")
        finally:
            task.cancel()
            with suppress(asyncio.CancelledError):
                await task
            await ctx.run(note, "unlocked")

    ledger.clear()
    async with Engine([service], replay=replay) as engine:
        run = await engine.send(code)
        await until(is_pinging.is_set)
        await engine.cancel(run.id)
        await pass_time(engine, 1)
        answers.set()
        with pytest.raises(TerminalError, match="cancelled"):
            await run.result()
    assert ledger == ["unlocked"]
