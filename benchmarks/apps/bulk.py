"""The app for `bulk.py` and `sources.py`: many calls, and long journals."""

from __future__ import annotations

import asyncio

from benchmarks.harness.client import Client
from holdfast import Context, ObjectContext, Service, VirtualObject, serve

bulk = Service("bulk")
sink = VirtualObject("sink")
RETENTION_SECONDS = 10
expiring = Service("expiring", journal_retention=RETENTION_SECONDS)


def call(client: Client, handler: str, body: object) -> object:
    """Call a handler of the service ``bulk``. Raises RuntimeError if it fails."""
    answer = client.request("POST", f"/bulk/{handler}", body)
    if answer.status >= 300:
        raise RuntimeError(f"{handler}: {answer.status} {answer.body.decode()}")
    return answer.json()


class Handled:
    """Counts the sends that this process has handled, and lets one task wait for a given count."""

    def __init__(self) -> None:
        self.count = 0
        self.awaited = 0
        self.reached = asyncio.Event()

    def add(self) -> None:
        self.count += 1
        if self.count == self.awaited:
            self.reached.set()

    async def until(self, count: int) -> int:
        self.awaited = count
        if self.count < count:
            self.reached.clear()
            await self.reached.wait()
        return self.count


handled = Handled()
passed = Handled()


@sink.handler
async def take(ctx: ObjectContext, n: int) -> None:
    handled.add()


@bulk.handler
async def echo(ctx: Context, n: int) -> int:
    return n


@bulk.handler
async def spread(ctx: Context, first: int, count: int, keys: int) -> None:
    for number in range(first, first + count):
        ctx.send(take[f"key-{number % keys}"], number)


@expiring.handler
async def short_lived(ctx: Context, n: int) -> None:
    passed.add()


@bulk.handler
async def send_short_lived(ctx: Context, count: int) -> None:
    for number in range(count):
        ctx.send(short_lived, number)


@bulk.handler
async def wait_short_lived(ctx: Context, count: int) -> int:
    return await ctx.run(passed.until, count)


@bulk.handler
async def drained(ctx: Context, count: int) -> int:
    return await ctx.run(handled.until, count)


@bulk.handler
async def fan_out(ctx: Context, count: int) -> int:
    return sum(await asyncio.gather(*(ctx.call(echo, number) for number in range(count))))


@bulk.handler(inactivity_timeout=0)
async def remember(ctx: Context, steps: int) -> str:
    """Write two journal entries for each step, then suspend on an awakeable."""
    await asyncio.gather(*(ctx.run(one) for _ in range(steps)))
    return await ctx.awakeable(str)


def one() -> int:
    return 1


if __name__ == "__main__":
    serve([bulk, sink, expiring])
