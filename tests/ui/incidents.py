"""An app that gets into trouble, for the tests in which an operator repairs it."""

from __future__ import annotations

import asyncio
import os
from dataclasses import dataclass
from typing import Annotated, Any, Literal

import msgspec

from holdfast import Context, ObjectContext, Service, VirtualObject, serve

crawl, refunds, videos, folders = Service("crawl"), Service("refunds"), Service("videos"), VirtualObject("folders")


@crawl.handler
async def visit(ctx: Context) -> None:
    await ctx.signal("next", None)
    ctx.send(visit)


@dataclass
class Payout:
    cents: Annotated[int, msgspec.Meta(ge=1)]
    method: Literal["card", "voucher"]
    note: str = "none"


@refunds.handler(inactivity_timeout=0)
async def refund(ctx: Context, question: str) -> Payout | None:
    return await ctx.ask("How?", Payout) if await ctx.ask(question, bool, timeout="3d") else None


@refunds.handler
async def report(ctx: Context, text: str) -> dict[str, Any]:
    return {"rows": [{"id": 2**62 + number, "note": 'a "],\\'} for number in range(250)], "text": text * 12}


@folders.handler
async def label(ctx: ObjectContext, text: str) -> None:
    ctx.set("label", text)


@videos.handler
async def encode(ctx: Context) -> None:
    await ctx.run(asyncio.sleep, float(os.environ["ENCODE_SECONDS"]))


if __name__ == "__main__":
    serve([videos] if "ENCODE_SECONDS" in os.environ else [crawl, refunds, folders])
