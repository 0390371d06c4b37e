"""An asynchronous generator that a handler leaves unfinished is closed at its end. Earlier rules only warn."""

from __future__ import annotations

import asyncio
from contextlib import aclosing, nullcontext, suppress

import pytest

from holdfast import Context, Service, TerminalError
from holdfast.testing import Engine
from tests.sdk.testing.mistakes.rig import act, begin_under_earlier_rules, effects, finishes


async def with_finally(ctx):
    try:
        yield await ctx.sleep(1)
    finally:
        await ctx.sleep(1)


async def with_manager(ctx):
    with nullcontext():
        yield await ctx.sleep(1)


async def without_cleanup(ctx):
    yield await ctx.sleep(1)


async def closed_in_time(ctx):
    try:
        yield await ctx.sleep(1)
    finally:
        await ctx.sleep(1)


@pytest.mark.parametrize(
    ("generator", "is_reported"),
    [(with_finally, True), (with_manager, True), (without_cleanup, False), (closed_in_time, False)],
)
async def test_lost_cleanup_code_is_reported_once(generator, is_reported, caplog, monkeypatch) -> None:
    begin_under_earlier_rules(monkeypatch)
    service = Service("reader")

    @service.handler
    async def read(ctx: Context) -> None:
        async with aclosing(generator(ctx)) if generator is closed_in_time else nullcontext() as closed:
            async for _ in closed or generator(ctx):
                await ctx.sleep(1)
                break
        await ctx.sleep(1)

    async with Engine([service]) as engine:
        await engine.call(read)
        await engine.call(read)
    warnings = [message for message in caplog.messages if "contextlib.aclosing" in message]
    assert len(warnings) == is_reported
    if is_reported:
        assert f"{__file__}:{generator.__code__.co_firstlineno + 2}, in {generator.__name__}" in warnings[0]


async def pages(ctx, name):
    try:
        yield await ctx.run(act, f"open {name}")
    finally:
        await ctx.sleep(1)
        await ctx.run(act, f"close {name}")


@pytest.mark.parametrize("replay", ["always", "never"])
@pytest.mark.parametrize("fails", [False, True])
async def test_the_handlers_end_closes_its_generators(replay, fails, caplog) -> None:
    async def code(ctx: Context) -> None:
        for name in "ab":
            async for _ in pages(ctx, name):
                break
            for _ in range(20):
                assert [each async for each in without_cleanup(ctx)] == [None]
        if fails:
            raise TerminalError("declined")

    with suppress(TerminalError):
        await finishes(code, replay=replay)
    assert effects == ["open a", "open b", "close a", "close b"]
    assert "aclosing" not in caplog.text


async def test_the_generator_of_a_task_that_is_left_behind_is_closed() -> None:
    async def reads(ctx: Context) -> None:
        async for _ in pages(ctx, "a"):
            await ctx.sleep(60)

    async def code(ctx: Context) -> None:
        await asyncio.wait([asyncio.create_task(reads(ctx))], timeout=5)

    await finishes(code)
    assert effects == ["open a", "close a"]
