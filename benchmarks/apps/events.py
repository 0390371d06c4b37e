"""The app for `events.py`: runs that wait for an event."""

from __future__ import annotations

from benchmarks.apps.bulk import Handled
from holdfast import Context, Event, Service, serve

waiting = Service("waiting", journal_retention=0)
happened = Event("happened")
parked, woken = Handled(), Handled()


@waiting.handler(inactivity_timeout=0)
async def wait(ctx: Context, key: str) -> None:
    parked.add()
    await ctx.wait_for(happened[key], timeout="1d")
    parked.count -= 1  # The attempt that the event has started was counted too.
    woken.add()


@waiting.handler
async def start(ctx: Context, keys: list[str]) -> None:
    for key in keys:
        ctx.send(wait, key)


@waiting.handler
async def until(ctx: Context, started: int, ended: int) -> None:
    await ctx.run(woken.until, ended)
    await ctx.run(parked.until, started)


if __name__ == "__main__":
    serve([waiting])
