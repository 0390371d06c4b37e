"""`step_attempt` numbers the executions of each step."""

from __future__ import annotations

import asyncio
import threading

import pytest

from holdfast import Context, Interceptor, RetryableError, RetryPolicy, Service, UsageError, step_attempt
from holdfast._handler.steps.process import retry_rules
from holdfast.testing import Engine


class Numbers:
    """Steps that note their attempt numbers, and succeed at the given execution."""

    def __init__(self) -> None:
        self.seen: dict[str, list[int]] = {}

    def plain(self, name: str, last: int) -> None:
        self.seen.setdefault(name, []).append(step_attempt())
        if len(self.seen[name]) < last:
            raise ConnectionError("the server is down")

    async def awaited(self, name: str, last: int) -> None:
        self.plain(name, last)

    async def in_thread(self, name: str, last: int) -> None:
        await asyncio.to_thread(self.plain, name, last)


@pytest.mark.parametrize("replay", ["never", "always"])
@pytest.mark.parametrize("retry", [None, RetryPolicy(initial_interval="1h", max_interval="1h")])
async def test_each_step_counts_its_own_attempts(replay, retry) -> None:
    service, numbers = Service("shop"), Numbers()

    @service.handler
    async def order(ctx: Context) -> None:
        run = ctx.step(retry=retry)
        await run(numbers.plain, "a", 3)
        await asyncio.gather(run(numbers.awaited, "b", 2), run(numbers.in_thread, "c", 4))
        await ctx.sleep("1d")
        await run(numbers.plain, "d", 1)

    async with Engine([service], replay=replay) as engine:
        await engine.call(order)
    assert numbers.seen == {"a": [1, 2, 3], "b": [1, 2], "c": [1, 2, 3, 4], "d": [1]}


async def test_failures_of_the_handler_do_not_count() -> None:
    service, numbers = Service("shop"), Numbers()

    @service.handler
    async def order(ctx: Context) -> None:
        if ctx.attempt < 3:
            raise RetryableError("the server is down")
        await ctx.run(numbers.plain, "a", 2)

    async with Engine([service], replay="never") as engine:
        await engine.call(order)
    assert numbers.seen == {"a": [1, 2]}


async def test_a_resume_renews_the_attempts() -> None:
    service, numbers = Service("shop"), Numbers()

    @service.handler(retry=RetryPolicy(max_attempts=2))
    async def order(ctx: Context) -> None:
        await ctx.run(numbers.plain, "a", 4)

    async with Engine([service]) as engine:
        handle = await engine.send(order)
        await engine.advance("1h")
        assert numbers.seen == {"a": [1, 2]}
        await engine.resume(handle.id)
        await handle.result()
    assert numbers.seen == {"a": [1, 2, 1, 2]}


async def test_a_thread_that_has_timed_out_keeps_its_number(monkeypatch) -> None:
    monkeypatch.setattr(retry_rules, "THREAD_WAIT_SECONDS_MAX", 0.01)
    service, both, seen, intercepted = Service("shop"), threading.Barrier(2), [], []

    class Noting(Interceptor):
        async def step(self, step, proceed):
            intercepted.append(step_attempt())
            return await proceed()

    def meet() -> None:
        if len(seen) < 2:
            both.wait(60)
            seen.append(step_attempt())
            both.wait(60)

    @service.handler
    async def order(ctx: Context) -> None:
        await ctx.step(timeout=0.1)(meet)

    async with Engine([service], interceptors=[Noting()], replay="never") as engine:
        await engine.call(order)
    assert sorted(seen) == intercepted[:2] == [1, 2]


async def test_it_is_refused_outside_a_step() -> None:
    service = Service("shop")

    @service.handler
    async def order(ctx: Context) -> None:
        await ctx.run(step_attempt)
        with pytest.raises(UsageError, match="step_attempt"):
            step_attempt()

    async with Engine([service]) as engine:
        await engine.call(order)
    with pytest.raises(UsageError, match="step_attempt"):
        step_attempt()
