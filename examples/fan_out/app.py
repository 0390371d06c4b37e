"""Resizes a thousand pictures concurrently, finishes those that it can, and reports the rest.

It uses ``gather`` over durable steps, so each picture's result is recorded as it arrives. A process that dies with 700
done resumes with the remaining 300.

``holdfast dev examples.fan_out.app:services`` serves it; ``python -m examples.fan_out`` shows what it does.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from dataclasses import dataclass

from examples.fan_out.pictures import shrink
from holdfast import Context, RetryPolicy, Service, TerminalError

albums = Service("albums")

RETRY = RetryPolicy(initial_interval=0.1, max_attempts=3)


@dataclass(frozen=True)
class Report:
    done: int
    bytes: int
    failed: dict[str, int]
    """The number of failed pictures, by reason."""


@albums.handler
async def shrink_all(ctx: Context, pictures: list[str]) -> Report:
    outcomes = await asyncio.gather(
        *(ctx.step(name=picture, retry=RETRY)(shrink, picture) for picture in pictures), return_exceptions=True
    )
    sizes = [outcome for outcome in outcomes if isinstance(outcome, int)]
    failed = Counter(reason(outcome) for outcome in outcomes if isinstance(outcome, BaseException))
    return Report(len(sizes), sum(sizes), dict(sorted(failed.items())))


def reason(error: BaseException) -> str:
    """Return why a picture failed. Any other kind of error concerns all pictures, and is raised."""
    if not isinstance(error, TerminalError):
        raise error
    return error.metadata.get("reason", "gave up")


services = [albums]
