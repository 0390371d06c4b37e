"""After a fix, run a failed order again from the step that failed, without charging again."""

from holdfast import Client, TerminalError, Workflow, WorkflowContext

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
    return await ctx.run(ship, carrier)


async def repair(client: Client, order: str) -> None:
    await client.reset(place[order], from_step="ship")  # or: holdfast invocations reset ID --from ship
