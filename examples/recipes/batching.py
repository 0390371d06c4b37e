"""Write each account's activity with one request for up to 100 records, at most five seconds late."""

from holdfast import Context, Service

activity = Service("activity")
written: list[list[dict[str, str]]] = []  # stands in for the database


@activity.handler(batch=100, max_wait="5s", per="{input.account}")
async def record(ctx: Context, records: list[dict[str, str]]) -> None:
    await ctx.run(written.append, records)
