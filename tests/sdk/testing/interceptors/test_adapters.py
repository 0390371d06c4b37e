"""The hooks of `holdfast.adapters`."""

from __future__ import annotations

import asyncio
import inspect
import threading
from types import ModuleType

import pytest

from holdfast import Context
from holdfast._handler.diagnostics import location
from holdfast.adapters import current_context, inline_executor, skip_frames
from holdfast.errors import Suspended
from holdfast.testing import Engine, HandlerFailed
from tests.sdk.inline_handlers import service

ADAPTER = """
import asyncio
from holdfast.adapters import current_context

async def direct():
    await current_context().run(int)

async def in_a_task():
    await asyncio.create_task(direct())

async def misuse():
    current_context().step(unknown=1)
"""


async def call(handler, **options):
    made, target = service(handler)
    async with Engine([made], **options) as engine:
        return await engine.call(target)


def has_no_context() -> bool:
    return current_context() is None


async def test_current_context_is_set_in_handlers_and_their_tasks_but_not_in_steps():
    async def context_of_task():
        return current_context()

    async def async_step() -> bool:
        return has_no_context()

    async def awaiting(ctx: Context) -> list[bool]:
        in_task = await asyncio.create_task(context_of_task())
        return [await ctx.run(has_no_context), await ctx.run(async_step), current_context() is ctx, in_task is ctx]

    def blocking(ctx: Context) -> list[bool]:
        return [ctx.run(has_no_context).result(), ctx.run(async_step).result(), current_context() is ctx]

    assert await call(awaiting) == [True] * 4
    assert await call(blocking) == [True] * 3
    assert current_context() is None


async def test_current_context_raises_while_an_attempt_unwinds():
    seen = []

    async def handler(ctx: Context) -> None:
        try:
            await ctx.sleep(1)
        finally:
            try:
                seen.append(current_context() is ctx)
            except Suspended:
                seen.append("suspended")

    await call(handler)
    assert seen == ["suspended", True]


@pytest.fixture
def adapter(monkeypatch):
    module = ModuleType("adapter")
    module.__file__ = "/app/adapter.py"
    exec(compile(ADAPTER, module.__file__, "exec"), vars(module))  # noqa: S102 - it needs a file name of its own
    monkeypatch.setattr(location, "_skipped", set())
    yield module
    location.OWNERS.clear()


@pytest.mark.parametrize("function", ["direct", "in_a_task"])
async def test_skipped_frames_are_not_where_a_command_is_issued(adapter, function):
    async def handler(ctx: Context) -> None:
        await getattr(adapter, function)()

    async def stored():
        made, target = service(handler)
        async with Engine([made]) as engine:
            await engine.call(target)
            disk = engine._driver.disk
            return b"".join(disk.content(path) for path in disk.paths())

    assert b"app/adapter.py:" in await stored()
    skip_frames(adapter)
    after = await stored()
    assert b"app/adapter.py:" not in after
    assert b"test_adapters.py:%d, in handler" % (inspect.getsourcelines(handler)[1] + 1) in after


async def test_skipped_frames_are_not_the_location_of_an_error(adapter):
    async def handler(ctx: Context) -> None:
        await adapter.misuse()

    skip_frames(adapter)
    with pytest.raises(HandlerFailed, match=r"no option unknown.*test_adapters\.py:\d+, in handler"):
        await call(handler)


@pytest.mark.parametrize("name", ["not_imported", "sys"])
def test_skip_frames_refuses_a_module_without_frames(name):
    with pytest.raises(ValueError, match=name):
        skip_frames(name)


@pytest.mark.parametrize("replay", ["always", "never"])
async def test_executor_functions_run_inline_in_program_order(replay):
    async def in_real_thread() -> bool:
        return await asyncio.to_thread(threading.get_ident) != threading.get_ident()

    async def handler(ctx: Context) -> list[int]:
        order = []
        with inline_executor():
            await asyncio.gather(*(asyncio.to_thread(order.append, number) for number in range(5)))
            assert await asyncio.to_thread(current_context) is ctx
            failing = asyncio.get_running_loop().run_in_executor(None, int, "x")
            with pytest.raises(ValueError, match="x"):
                await failing
            assert await ctx.run(in_real_thread)
        return order

    assert await call(handler, replay=replay) == [0, 1, 2, 3, 4]


async def test_executor_is_refused_again_after_the_block():
    async def handler(ctx: Context) -> None:
        with inline_executor():
            await asyncio.to_thread(int)
        await asyncio.to_thread(int)

    with pytest.raises(HandlerFailed, match="another thread"):
        await call(handler)
