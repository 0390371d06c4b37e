"""The app for `streams.py`: handlers that emit items, each of which starts with its own timestamp."""

from __future__ import annotations

import asyncio
import time

from holdfast import Context, Service, emit, serve

streams = Service("streams")
TOKEN = "x" * 8
PAUSE_SECONDS = 0.001
"""The pause between two bursts of a handler."""


@streams.handler
async def first(ctx: Context, wait: float) -> None:
    """Emit one item after ``wait`` seconds, by which time the reader has connected."""
    await ctx.run(think, wait)


async def think(wait: float) -> None:
    await asyncio.sleep(wait)
    await emit(time.monotonic_ns())


@streams.handler
async def many(ctx: Context, items: int, burst: int) -> None:
    await ctx.run(pour, items, burst)


async def pour(items: int, burst: int) -> None:
    for number in range(items):
        await emit([time.monotonic_ns(), TOKEN])
        if number % burst == 0:
            await asyncio.sleep(PAUSE_SECONDS)


if __name__ == "__main__":
    serve([streams])
