"""Signals by workflow key, and signals that start the run."""

import asyncio

import pytest

from holdfast import Context, IngressError, Service, TerminalError, Workflow, WorkflowContext
from holdfast.testing import Engine

collecting, sender = Workflow("collecting"), Service("sender")


@collecting.main
async def collect(ctx: WorkflowContext, count: int) -> list[str]:
    return [await ctx.signal("items", str) for _ in range(count)]


@sender.handler
async def send(ctx: Context, item: str, count: int = 0) -> int:
    try:
        await ctx.send_signal(collect["k"].or_start(collect, count) if count else collect["k"], "items", item)
    except TerminalError as error:
        return error.code
    await ctx.sleep("1h")
    return 0


@sender.handler
def reject(ctx: Context) -> None:
    ctx.reject_signal(collect["k"], "items", "none left", code=410).result()


async def test_a_handler_learns_whether_its_signal_has_reached_a_run() -> None:
    async with Engine([collecting, sender]) as engine:
        assert await engine.call(send, "early") == 404
        started = await engine.send(collect["k"], 1)
        assert await engine.call(send, "tea") == 0
        assert await started.result() == ["tea"]
        assert await engine.call(send, "late") == 409


async def test_a_handler_rejects_a_signal_by_key() -> None:
    async with Engine([collecting, sender]) as engine:
        started = await engine.send(collect["k"], 1)
        await engine.call(reject)
        with pytest.raises(TerminalError, match="none left"):
            await started.result()


async def test_racing_signals_start_one_run_that_receives_them_all() -> None:
    async with Engine([collecting, sender]) as engine:
        target = collect["k"].or_start(collect, 4)
        await asyncio.gather(
            *(engine.signal(target, "items", item) for item in "ab"), *(engine.send(send, item, 4) for item in "cd")
        )
        await engine.crash("app")
        assert sorted(await engine.attach(collect["k"])) == list("abcd")


async def test_a_repeated_signal_is_delivered_once_and_a_late_one_is_refused() -> None:
    async with Engine([collecting, sender]) as engine:
        target = collect["k"].or_start(collect, 2)
        for item in "aabb":
            await engine.signal(target, "items", item, idempotency_key=item)
        assert await engine.attach(collect["k"]) == ["a", "b"]
        with pytest.raises(IngressError) as raised:
            await engine.signal(target, "items", "c")
        assert (raised.value.code, await engine.call(send, "c", 1)) == (409, 409)
        await engine.advance("31d")
        assert await engine.call(send, "d", 1) == 0
        assert await engine.attach(collect["k"]) == ["d"]
