"""Calls that have waited for a full app start at their rate, on each transport."""

from __future__ import annotations

import asyncio
import time

import pytest

from holdfast import Context, Limit
from tests.cluster.workers import test_capacity
from tests.cluster.workers.test_capacity import TRANSPORTS, Jobs, numbered, results, send, served
from tests.waiting import until

pytestmark = [pytest.mark.discards_work, pytest.mark.slow]
node = test_capacity.node
CALLS, PER_SECOND = 12, 5


@pytest.mark.parametrize(("transport", "handler"), [*((each, "text") for each in TRANSPORTS), ("worker", "text_all")])
async def test_a_full_app_saves_up_no_starts(node, transport, handler):
    jobs, times = Jobs(), []
    limit = Limit(name=f"sms-{jobs.name}", rate=f"{PER_SECOND}/s", burst=1)

    def request() -> None:
        times.append(time.monotonic())

    @jobs.service.handler(limit=limit)
    async def text(ctx: Context, label: str) -> None:
        await ctx.run(request)

    @jobs.service.handler
    async def text_all(ctx: Context, label: str) -> None:
        await asyncio.gather(*(ctx.step(limit=limit)(request) for _ in range(CALLS)))

    async with served(node, transport, jobs, step_threads=1):
        await send(node, jobs, "thread_job", "report")
        await until(lambda: jobs.begun)
        ids = await send(node, jobs, handler, *numbered(CALLS if handler == "text" else 1))
        await asyncio.sleep(CALLS / PER_SECOND)  # The time in which the rate grants all starts.
        freed_at = time.monotonic()
        jobs.let_end()
        await results(node, ids)
    assert len(times) == CALLS
    assert times[-1] - freed_at >= (CALLS - 1) / PER_SECOND - 1  # A stall can only make it longer.
