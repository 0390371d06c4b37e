"""Handlers with durable steps, failing attempts and logging."""

from __future__ import annotations

import asyncio
import time
from datetime import timedelta

from holdfast import Context, RetryPolicy, Service, TerminalError
from holdfast.handler import HandlerOptions
from tests.system.model.common import attempt, double, mark, refuse, triple


def make(suffix: str, options: HandlerOptions) -> Service:
    steps = Service(f"steps{suffix}", **options)

    # ------------------------------------------------------------ durable steps

    @steps.handler
    async def kinds(ctx: Context, n: int) -> list[int]:
        class Tool:
            def method(self, n: int) -> int:
                return n + 1

        later = ctx.run(double, 100)
        return [
            await ctx.run(double, n),
            await ctx.run(triple, n),
            await ctx.run(Tool().method, n),
            await ctx.run(lambda: n),
            await ctx.run(lambda: double(n)),
            await later,
        ]

    @steps.handler
    async def once(ctx: Context, name: str) -> list[int]:
        """Each step's result is that of its first run, however often the handler is replayed."""
        first = await ctx.run(mark, f"{name}-1")
        await ctx.sleep(0.01)
        second = await ctx.run(mark, f"{name}-2")
        await ctx.sleep(0.01)
        return [first, second]

    async def fails_until(name: str, count: int) -> int:
        number = mark(name)
        if number < count:
            raise ConnectionError(f"run {number} of {name} fails")
        return number

    @steps.handler
    async def retried(ctx: Context, name: str) -> int:
        """Run a failing step that has no policy of its own, after a step that must not be repeated."""
        before = await ctx.run(mark, f"{name}-before")
        return before * 100 + await ctx.run(fails_until, name, 3)

    @steps.handler
    async def policy(ctx: Context, name: str, attempts: int) -> int:
        retry = RetryPolicy(initial_interval=0.05, factor=2.0, max_attempts=attempts)
        return await ctx.step(name="flaky", retry=retry)(fails_until, name, 4)

    @steps.handler
    async def policy_beside(ctx: Context, name: str) -> list[int]:
        """Run a failing step concurrently with one that must not be repeated."""
        retry = RetryPolicy(initial_interval=0.02, max_attempts=5)
        flaky = ctx.step(retry=retry)(fails_until, name, 4)
        return [*await asyncio.gather(flaky, ctx.run(slow_mark, f"{name}-beside"))]

    async def slow_mark(name: str) -> int:
        await asyncio.sleep(0.3)
        return mark(name)

    @steps.handler
    async def gives_up(ctx: Context, name: str) -> str:
        """Catch the recorded `TerminalError` of a step."""
        try:
            await ctx.run(refuse, name)
        except TerminalError as error:
            return f"{error.code} {error} {error.metadata}"
        return "never"

    @steps.handler
    async def unchanging(ctx: Context) -> list[str]:
        """Return whether ids, random values and times survive a replay, and how many distinct ones there are."""
        seen = [ctx.id, str(ctx.uuid()), str(ctx.random.random()), ctx.now().isoformat()]
        await ctx.sleep(0.01)
        seen += [ctx.id, str(ctx.uuid()), ctx.now().isoformat()]
        again: list[str] = await ctx.run(list, seen)
        return [str(again == seen), str(len(set(seen)))]

    @steps.handler
    async def sleeps(ctx: Context, seconds: float) -> bool:
        """Return whether a sleep lasted long enough, both by the recorded clock and by the real one."""
        began = ctx.now()
        real: float = await ctx.run(time.time)
        await ctx.sleep(timedelta(seconds=seconds))
        later: float = await ctx.run(time.time)
        return (ctx.now() - began).total_seconds() >= seconds and later - real >= seconds

    # ------------------------------------------------------------ failing attempts

    pausing = RetryPolicy(initial_interval=0.05, factor=2.0, max_interval=0.2, max_attempts=5)

    @steps.handler(retry=pausing, on_max_attempts="pause")
    async def poison(ctx: Context, name: str) -> None:
        raise ValueError(f"run {attempt(name)} of {name} fails")

    @steps.handler(retry=pausing, on_max_attempts="kill")
    async def poison_killed(ctx: Context, name: str) -> None:
        raise ValueError(f"run {attempt(name)} of {name} fails")

    @steps.handler(retry=pausing)
    async def progresses(ctx: Context, name: str) -> int:
        """Fail more often than the policy allows, but each time after recording a new step."""
        for number in range(8):
            await ctx.run(triple, number)
            if attempt(f"{name}-{number}") == 1:
                raise ValueError(f"fails after step {number}")
        return 8

    # ------------------------------------------------------------ logging

    @steps.handler
    async def logs(ctx: Context, name: str) -> None:
        """Log three lines. Each must appear once, although the handler is replayed and fails once."""
        ctx.log.warning("%s begins", name)
        await ctx.run(double, 1)
        ctx.log.warning("%s has waited", name)
        await ctx.run(double, 2)
        if await ctx.run(mark, name) and mark(f"{name}-attempts") == 1:
            raise ValueError(f"{name} fails once")
        ctx.log.warning("%s ends", name)

    return steps
