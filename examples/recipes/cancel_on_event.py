"""Send a reminder after a day, unless it is deleted first."""

from holdfast import Context, Event, Service

created, deleted = Event("reminder.created", str), Event("reminder.deleted")
reminders = Service("reminders")


@reminders.handler(on=created)
async def remind(ctx: Context, reminder: str) -> None:
    await ctx.cancel_on(deleted[reminder])
    await ctx.sleep("1d")
    await ctx.run(print, f"remember {reminder}")
