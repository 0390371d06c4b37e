"""The workers' app. Its steps write the ledger, and never fail or time out, so only a fault can make one run again."""

from __future__ import annotations

import asyncio
import itertools
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from holdfast import Context, Limit, ObjectContext, Service, VirtualObject, serve
from tests.system.effects import ledger
from tests.system.network.judge import PERMITS

MODEL = Limit(PERMITS, "model", rate="900000/m")
EXECUTIONS = itertools.count(1)

counter = VirtualObject("counter")
jobs = Service("jobs")


@contextmanager
def execution(step: str) -> Iterator[None]:
    path, number = os.environ["LEDGER"], next(EXECUTIONS)
    ledger.write(path, ledger.Event("began", step, execution=number))
    try:
        yield
    except asyncio.CancelledError:
        ledger.write(path, ledger.Event("cancelled", step, execution=number))
        raise
    ledger.write(path, ledger.Event("returned", step, execution=number))


async def work(step: str, seconds: float, size: int) -> bytes:
    with execution(step):
        await asyncio.sleep(seconds)
        return os.urandom(size)


async def wait_for_file(step: str, path: str) -> None:
    with execution(step):
        while not Path(path).exists():  # noqa: ASYNC110, ASYNC240 - no event may depend on the network
            await asyncio.sleep(0.5)


@counter.handler
async def add(ctx: ObjectContext, step: str, padding: str) -> int:
    await ctx.run(work, step, 0.1, 0)
    count = (await ctx.get("count", int) or 0) + 1
    ctx.set("count", count)
    return count


@jobs.handler
async def ask(ctx: Context, step: str) -> None:
    await ctx.step(limit=MODEL, weight=100)(work, step, 0.4, 0)


@jobs.handler
async def span(ctx: Context, step: str, gate: str) -> None:
    await ctx.run(wait_for_file, step, gate)


@jobs.handler
async def render(ctx: Context, step: str, size: int) -> None:
    assert len(await ctx.run(work, step, 0, size)) == size


if __name__ == "__main__":
    serve([counter, jobs])
