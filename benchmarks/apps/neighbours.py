"""The app for `neighbours.py`: two services that are hard on a cluster, and a quiet one beside them."""

from __future__ import annotations

from datetime import UTC, datetime

from holdfast import Context, Service, Workflow, WorkflowContext, serve

mail, pages, convert, shop = Service("mail"), Service("pages"), Workflow("convert"), Service("shop")
_reminders = 0


@mail.handler
async def plan(ctx: Context, wish: dict[str, float]) -> None:
    due = datetime.fromtimestamp(wish["at"], UTC)
    for _ in range(int(wish["count"])):
        ctx.options(delay=due).send(remind)


@mail.handler
async def remind(ctx: Context) -> None:
    global _reminders
    _reminders += 1


@pages.handler
async def render(ctx: Context, document: str) -> str:
    return document


@convert.main
async def run(ctx: WorkflowContext, document: str) -> int:
    return len(await ctx.call(render, document))


@shop.handler
async def poll(ctx: Context, seconds: float) -> int:
    """Sleep, and return how many reminders this process has sent."""
    await ctx.sleep(seconds)
    return _reminders


@shop.handler
async def greet(ctx: Context) -> str:
    return "hello"


if __name__ == "__main__":
    serve([mail, pages, convert, shop])
