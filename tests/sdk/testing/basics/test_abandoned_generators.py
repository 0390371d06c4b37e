"""An asynchronous generator that a handler leaves unfinished is not closed, and a warning is logged."""

from __future__ import annotations

from contextlib import aclosing, nullcontext

import pytest

from holdfast import Context, Service
from holdfast.testing import Engine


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
async def test_lost_cleanup_code_is_reported_once(generator, is_reported, caplog) -> None:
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
