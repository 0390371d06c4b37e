"""A worker whose step runs until it is cancelled. It appends "+" to the file $STEPS when one begins, and "-" after."""

from __future__ import annotations

import asyncio
import os

from holdfast import Context, Service, serve

endless = Service("endless")
CONCURRENCY = 10_000


def mark(sign: str) -> None:
    with open(os.environ["STEPS"], "a") as steps:
        steps.write(sign)


async def wait_for_ever() -> None:
    mark("+")
    try:
        await asyncio.Event().wait()
    finally:
        mark("-")


@endless.handler
async def run(ctx: Context) -> None:
    await ctx.run(wait_for_ever)


if __name__ == "__main__":
    serve([endless], concurrency=CONCURRENCY)
