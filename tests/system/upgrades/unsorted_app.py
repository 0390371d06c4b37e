"""An object whose call, state, list, promise and steps hold dicts that are not sorted, and that waits in between."""

from __future__ import annotations

import os

from holdfast import Context, Service, Workflow, WorkflowContext, serve

auction, ledger = Workflow("auction"), Service("ledger")
BIDS = {"zenith": 900, "medley": 500, "acorn": 100}


def note(word: str) -> None:
    with open(os.environ["NOTES"], "a") as notes:
        notes.write(f"{word}\n")


def bids() -> dict[str, int]:
    return BIDS


@ledger.handler
async def record(ctx: Context, bids: dict[str, int], pages: dict[int, str]) -> list[str]:
    return list(bids)


@auction.main
async def run(ctx: WorkflowContext) -> dict[str, list[str]]:
    ctx.set("bids", BIDS)
    ctx.state_list("rounds", dict[str, int]).append(BIDS)
    await ctx.promise("bids", dict[str, int]).resolve(BIDS)
    await ctx.step(identity=BIDS)(lambda: BIDS)
    orders = {
        "call": await ctx.call(record, BIDS, {10: "b", 9: "a"}),
        "state": list(await ctx.get("bids", dict[str, int], {})),
        "step": list(await ctx.run(bids)),
    }
    for bidder in orders["state"]:
        await ctx.run(note, bidder)
    await ctx.signal("go", str)
    return orders | {"later step": list(await ctx.run(bids))}


if __name__ == "__main__":
    serve([auction, ledger])
