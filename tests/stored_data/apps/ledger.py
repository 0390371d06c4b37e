"""What all apps share: the ledger of effects, and the two lives of a recording.

The *first life* is the recording, and ends with a kill. The *second life* is a test. Each piece of work belongs to a
round, whose name it gets as ``who``. A line of the ledger has the round, the effect, and perhaps a reference.
"""

from __future__ import annotations

import asyncio
import os

from holdfast import Context, Service

IS_SECOND_LIFE = os.environ.get("LIFE") == "second"
HOUR, MONTH = 3_600, 30 * 86_400
"""An hour has passed when the second life begins, and a month has not."""

remote = Service("remote")


def effect(who: str, what: str, reference: object = "") -> None:
    with open("ledger", "a") as ledger:
        ledger.write(f"{who} {what} {reference}\n")


async def hang(who: str, what: str, reference: object = "") -> None:
    """A step that is in flight at the kill."""
    effect(who, f"tries-{what}", reference)
    if not IS_SECOND_LIFE:
        await asyncio.sleep(HOUR)


@remote.handler
async def signal(ctx: Context, invocation: str, name: str) -> None:
    """The first releases have no HTTP routes for this handler and the next."""
    ctx.send_signal(invocation, name, "on")


@remote.handler
async def cancel(ctx: Context, invocation: str) -> None:
    ctx.cancel(invocation)
