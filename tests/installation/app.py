"""A workflow, and with a node's address as the argument, its clients. The tests run it with only the SDK installed."""

import asyncio
import sys

import holdfast
from holdfast import Workflow, WorkflowContext, WorkflowSharedContext

order = Workflow("order")


@order.main
async def place(ctx: WorkflowContext, count: int) -> str:
    price = await ctx.run(price_of, count)
    await ctx.sleep(0.01)
    return f"{price} approved by {await ctx.promise('approver', str)}"


@order.handler
async def approve(ctx: WorkflowSharedContext, name: str) -> None:
    await ctx.promise("approver", str).resolve(name)


def price_of(count: int) -> int:
    return 7 * count


async def approve_as(name: str, address: str) -> None:
    async with holdfast.Client(address) as client:
        await client.call(approve["first"], name)


if __name__ == "__main__":
    if len(sys.argv) == 1:
        holdfast.serve([order])
    else:
        asyncio.run(approve_as("Ada", sys.argv[1]))
        with holdfast.SyncClient(sys.argv[1]) as client:
            print(client.call(place["first"], 6))
