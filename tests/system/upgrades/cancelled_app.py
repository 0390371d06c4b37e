"""Handlers that stop in the middle of a cancellation or a saga until a signal or a file lets them go on."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

from holdfast import Cancelled, Context, Service, TerminalError, saga, serve

shop = Service("shop")


def note(who: str, what: str) -> None:
    with (Path(os.environ["NOTES"]) / who).open("a") as notes:
        notes.write(f"{what}\n")


@shop.handler
async def wait(ctx: Context, who: str) -> None:
    await ctx.run(note, who, "waits")
    await ctx.signal("go", str)


@shop.handler
async def batch(ctx: Context, who: str, then_checkpoint: bool = False) -> str:
    """The previous release returns the cancellation from gather, and this one raises it."""
    try:
        await asyncio.gather(ctx.call(wait, who), return_exceptions=True)
        how = "returned"
    except Cancelled:
        how = "raised"
    await ctx.run(note, who, how)
    await ctx.signal("go", str)
    if then_checkpoint:
        await ctx.checkpoint(who, False)
    return how


@shop.handler
async def undo(ctx: Context, who: str) -> None:
    await ctx.run(note, who, "undoing")
    while not await ctx.run((Path(os.environ["NOTES"]) / "go").exists):
        await ctx.sleep(0.2)
    await ctx.run(note, who, "undone")


@shop.handler
async def order(ctx: Context, who: str) -> None:
    """The previous release undoes without cancelling the call."""
    async with saga(ctx) as steps:
        steps.undo(note, who, "refunded")
        steps.undo(undo, who)
        await ctx.call(wait, f"{who}-callee").invocation_id
        raise TerminalError("sold out", code=410)


if __name__ == "__main__":
    serve([shop])
