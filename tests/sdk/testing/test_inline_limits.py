"""An unnamed limit that a handler creates for one step limits the steps of that function in the process."""

from __future__ import annotations

import asyncio
from functools import partial

import pytest

from holdfast import Context, Limit, Service
from holdfast.testing import Engine
from tests.waiting import until


class Site:
    def __init__(self) -> None:
        self.service, self.open, self.started = Service("crawler"), asyncio.Event(), 0

    async def fetch(self, page: int = 0) -> None:
        self.started += 1
        await self.open.wait()

    async def store(self) -> None:
        await self.fetch()

    async def running_at_once(self, function, calls: int, steps: int) -> int:
        """Return how many of the steps that these calls issue in total begin before the first one ends."""
        handler = self.service.handler(function)
        async with Engine([self.service], replay="never") as engine:
            handles = [await engine.send(handler) for _ in range(calls)]
            await until(lambda: self.started + engine._driver.app.steps.limits.waiting == steps)
            started = self.started
            self.open.set()
            for handle in handles:
                await handle.result()
        assert self.started == steps
        return started


@pytest.mark.parametrize("is_plain", [False, True])
async def test_an_inline_limit_holds_across_invocations(is_plain) -> None:
    site = Site()

    async def crawl(ctx: Context) -> None:
        await ctx.step(limit=Limit(2))(site.fetch)

    def crawl_in_thread(ctx: Context) -> None:
        ctx.step(limit=Limit(2))(site.fetch).result()

    assert await site.running_at_once(crawl_in_thread if is_plain else crawl, calls=4, steps=4) == 2


async def test_an_inline_limit_holds_in_a_loop_and_for_each_function_separately() -> None:
    site = Site()

    async def crawl(ctx: Context) -> None:
        fetches = [ctx.step(limit=Limit(2), name=f"page {page}")(partial(site.fetch, page)) for page in range(4)]
        await asyncio.gather(*fetches, ctx.step(limit=Limit(2))(site.store))

    assert await site.running_at_once(crawl, calls=1, steps=5) == 3


async def test_a_limit_that_the_steps_of_an_invocation_share_stays_their_own() -> None:
    site = Site()

    async def crawl(ctx: Context) -> None:
        limit = Limit(2)
        await asyncio.gather(*(ctx.step(limit=limit)(site.fetch) for _ in range(3)))

    assert await site.running_at_once(crawl, calls=2, steps=6) == 4


async def test_limits_from_outside_the_handler_stay_separate() -> None:
    site, limits = Site(), [Limit(1) for _ in range(3)]

    async def crawl(ctx: Context) -> None:
        await asyncio.gather(*(ctx.step(limit=limit)(site.fetch) for limit in limits))

    assert await site.running_at_once(crawl, calls=1, steps=3) == 3
