"""A rate counts the starts that a full or absent app sees, on each transport."""

from __future__ import annotations

import asyncio
import time

import pytest

from benchmarks.harness.processes import free_ports
from holdfast import Context, Endpoint, Limit
from tests.cluster.workers import test_capacity
from tests.cluster.workers.helpers import command, soon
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


async def test_an_endpoint_that_is_down_uses_up_no_starts(node):
    jobs, address = Jobs(), f"127.0.0.1:{free_ports(1)}"

    @jobs.service.handler(rate=f"{CALLS}/h")
    async def export(ctx: Context, label: str) -> None:
        jobs.begun.append(label)

    def backing_off() -> int:
        return len(node.json("invocations", "list", "--service", jobs.name, "--status", "backing_off")["invocations"])

    async with Endpoint([jobs.service]).running(address):
        await command(node, "deployments", "register", address)
    await send(node, jobs, "export", *numbered(CALLS))
    await soon(lambda: backing_off() == CALLS, "all calls have found the endpoint down")
    async with Endpoint([jobs.service]).running(address):
        await until(lambda: len(jobs.begun) == CALLS)
