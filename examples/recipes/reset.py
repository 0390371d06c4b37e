"""After a fix, run a failed order again from the step that failed, without charging again."""

from holdfast import Cancelled, Client, TerminalError, Workflow, WorkflowContext

orders = Workflow("orders")
charges: list[str] = []  # stands in for the bank
carriers = {"post"}


def ship(carrier: str) -> str:
    if carrier not in carriers:
        raise TerminalError(f"unknown carrier {carrier}")
    return f"shipped by {carrier}"


@orders.main
async def place(ctx: WorkflowContext, carrier: str) -> str:
    await ctx.run(charges.append, ctx.key)
    try:
        return await ctx.run(ship, carrier)
    except Cancelled:  # Only a cancelled order is refunded. One that fails keeps its charge for the reset.
        await ctx.run(charges.remove, ctx.key)
        raise


async def repair(client: Client, order: str) -> None:
    await client.reset(place[order], from_step="ship")  # or: holdfast invocations reset ID --from ship
