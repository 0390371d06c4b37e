"""Apps that go wrong in every way while the file /shared/broken exists. SERVICES chooses among them."""

import asyncio
import math
import os
import signal

from holdfast import Context, Limit, ObjectContext, RetryPolicy, Service, TerminalError, VirtualObject, saga, serve

VERSION = os.environ.get("HOLDFAST_VERSION", "")
OFTEN = RetryPolicy(initial_interval=0.2, max_interval=2, max_attempts=math.inf)

orders, mail, jobs, edge = Service("orders"), Service("mail"), Service("jobs"), Service("edge")
accounts = VirtualObject("accounts")


def check(is_affected: bool = True, error: type[Exception] = ValueError) -> None:
    if is_affected and os.path.exists("/shared/broken"):
        raise error("the provider refuses card 4242")


async def hang() -> None:
    while os.path.exists("/shared/broken"):  # noqa: ASYNC110, ASYNC240
        await asyncio.sleep(0.5)


@orders.handler
async def place(ctx: Context) -> None:
    check(error=TerminalError)


@orders.handler(retry=RetryPolicy(max_attempts=1))
async def bill(ctx: Context) -> None:
    check()


@orders.handler(retry=OFTEN)
async def ship(ctx: Context) -> None:
    check()


@orders.handler(retry=RetryPolicy(initial_interval=70, max_interval=70))
async def refund(ctx: Context) -> None:
    check()


@orders.handler
async def report(ctx: Context) -> None:
    check(error=TerminalError)


@orders.handler
async def notify(ctx: Context) -> None:
    check(error=TerminalError)


@orders.handler
async def remind(ctx: Context) -> None:
    try:
        await ctx.options(idempotency_key="reminder").call(notify)
    except TerminalError:
        ctx.options(idempotency_key="reminder").send(notify)


@orders.handler
async def sign(ctx: Context) -> None:
    await ctx.signal("go", bool)
    await ctx.signal("decision", bool)


@orders.handler
async def linger(ctx: Context) -> None:
    await ctx.run(hang)


@orders.handler(limit=Limit(1, "pdf"))
async def render(ctx: Context) -> None:
    return


@mail.handler
async def dispatch(ctx: Context) -> None:
    async with saga(ctx) as steps:
        steps.undo(check)
        await asyncio.wait_for(ctx.run(hang), 1)


@mail.handler
async def publish(ctx: Context) -> None:
    def upload(pages: list[int]) -> None:
        pages.pop()
        check()

    await asyncio.gather(ctx.run(upload, [1]), ctx.run(hang))


@mail.handler(limit=Limit(1, "smtp"))
async def post(ctx: Context) -> None:
    await ctx.run(hang)


@accounts.handler
async def audit(ctx: ObjectContext) -> None:
    await ctx.run(hang)


@accounts.handler
async def transfer(ctx: ObjectContext, to: str) -> None:
    await ctx.signal("go", bool)
    await ctx.call(audit[to])


@jobs.handler
async def work(ctx: Context) -> None:
    await ctx.run(hang)


def crash_in_bad_version() -> None:
    if VERSION.startswith("crashing"):
        os.kill(os.getpid(), signal.SIGKILL)


@edge.handler(retry=OFTEN)
async def charge(ctx: Context) -> None:
    await ctx.run(crash_in_bad_version)


async def connect() -> None:
    if VERSION == "hanging":
        await asyncio.Event().wait()


@edge.handler
async def look_up(ctx: Context) -> None:
    await ctx.run(connect)


@edge.handler
async def approve(ctx: Context) -> None:
    if VERSION == "changed":
        await ctx.sleep(1)
    await ctx.run(crash_in_bad_version)
    await ctx.signal("go", bool)


@edge.handler(limit=Limit(1, "tenant:{input.tenant}" if VERSION == "changed" else "tenants"))
async def invoice(ctx: Context, request: dict[str, str]) -> None:
    return


if __name__ == "__main__":
    serve([each for each in (orders, mail, accounts, jobs, edge) if each.name in os.environ["SERVICES"].split()])
