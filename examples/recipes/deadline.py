"""Give up on an order that nobody has picked up within an hour, and refund it."""

from holdfast import Workflow, WorkflowContext, saga

delivery = Workflow("delivery")
paid: dict[str, int] = {}  # stands in for the bank


@delivery.main(deadline="1h")
async def deliver(ctx: WorkflowContext, cents: int) -> str:
    async with saga(ctx) as steps:
        steps.undo(lambda: paid.pop(ctx.key, 0))
        await ctx.run(lambda: paid.setdefault(ctx.key, cents))
        return await ctx.signal("courier", str)
