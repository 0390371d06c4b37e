"""Remind a user who has not written a first post within three days of signing up."""

from holdfast import Context, Event, EventTimeout, Service

signed_up, posted = Event("user.signed_up", str), Event("post.created", str)
onboarding = Service("onboarding")


@onboarding.handler(on=signed_up)
async def follow_up(ctx: Context, user: str) -> str:
    try:
        return f"congratulations on {await ctx.wait_for(posted[user], timeout='3d')}"
    except EventTimeout:
        return "need help with your first post?"
