"""The endpoint that `bulk.py` and `sleepers.py` drive: handlers that begin much at once, remember much,
or only wait."""

from __future__ import annotations

import asyncio
import time

from examples.demo.client import Client
from holdfast import Context, ObjectContext, Service, VirtualObject, serve

bulk = Service("bulk")
sink = VirtualObject("sink")
KEPT_SECONDS = 10
fleeting = Service("fleeting", journal_retention=KEPT_SECONDS)


def call(client: Client, handler: str, body: object) -> object:
    """One of the handlers below. Raises RuntimeError when it fails."""
    answer = client.request("POST", f"/bulk/{handler}", body)
    if answer.status >= 300:
        raise RuntimeError(f"{handler}: {answer.status} {answer.body.decode()}")
    return answer.json()


class Handled:
    """Sends that arrived in this process, and who waits for so many."""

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
asleep = Handled()
"""Attempts of `wake`: the first of each falls asleep."""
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


@fleeting.handler
async def go_by(ctx: Context, n: int) -> None:
    passed.add()


@bulk.handler
async def strew(ctx: Context, count: int) -> None:
    for number in range(count):
        ctx.send(go_by, number)


@bulk.handler
async def gone_by(ctx: Context, count: int) -> int:
    return await ctx.run(passed.until, count)


@bulk.handler
async def drained(ctx: Context, count: int) -> int:
    return await ctx.run(handled.until, count)


@bulk.handler
async def fan_out(ctx: Context, count: int) -> int:
    return sum(await asyncio.gather(*(ctx.call(echo, number) for number in range(count))))


@bulk.handler(inactivity_timeout=0)
async def remember(ctx: Context, steps: int) -> str:
    """Two journal entries for each step, then it waits, suspended."""
    await asyncio.gather(*(ctx.run(one) for _ in range(steps)))
    return await ctx.awakeable(str)


def one() -> int:
    return 1


@bulk.handler
async def begun(ctx: Context, count: int) -> int:
    return await ctx.run(asleep.until, count)


late: list[float] = []
"""Seconds between the time at which a sleep was to end and the moment at which its handler went on."""


@bulk.handler(inactivity_timeout=0)
async def wake(ctx: Context, at: float) -> None:
    asleep.add()
    await ctx.sleep(max(0.0, at - ctx.now().timestamp()))
    await ctx.run(note_lateness, at)


def note_lateness(at: float) -> None:
    late.append(time.time() - at)


@bulk.handler
async def wake_many(ctx: Context, begins_at: float, count: int, every: float) -> None:
    for number in range(count):
        ctx.send(wake, begins_at + number * every)


@bulk.handler
async def lateness(ctx: Context) -> list[float]:
    return await ctx.run(lambda: sorted(late))


if __name__ == "__main__":
    serve([bulk, sink, fleeting])
