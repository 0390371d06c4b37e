"""The app for `updates.py`: a counter as a plain handler, and as a workflow with an update."""

from __future__ import annotations

from dataclasses import dataclass

from holdfast import Context, Service, Workflow, WorkflowContext, serve

plain, counting = Service("plain"), Workflow("counting")
UPDATES_PER_CHECKPOINT = 2_000


@plain.handler
async def increase(ctx: Context, amount: int) -> int:
    return amount + 1


@dataclass
class Tally:
    total: int = 0


@counting.main
async def count(ctx: WorkflowContext, total: int) -> None:
    tally = Tally(total)
    await ctx.handle_updates(tally, until=lambda: tally.total >= total + UPDATES_PER_CHECKPOINT)
    await ctx.checkpoint(tally.total)


@counting.update
def add(ctx: WorkflowContext, tally: Tally, amount: int) -> int:
    tally.total += amount
    return tally.total


@add.validator
def check(tally: Tally, amount: int) -> bool:
    return amount > 0


if __name__ == "__main__":
    serve([plain, counting])
