"""An app whose dependencies fail. `tests.ui.staged_incident` turns that into troubles."""

from __future__ import annotations

from holdfast import Context, RetryPolicy, Service, TerminalError, serve

ONCE = RetryPolicy(max_attempts=1)
payments, orders, shipping, newsletter = map(Service, ("payments", "orders", "shipping", "newsletter"))


def request(problem: str) -> None:
    raise ConnectionError(problem)


@payments.handler(retry=RetryPolicy(initial_interval=1, max_interval=4, max_attempts=1_000))
async def charge(ctx: Context, problem: str) -> None:
    await ctx.run(request, problem, name="charge card")


@payments.handler(retry=ONCE, inactivity_timeout=0)
async def refund(ctx: Context, problem: str) -> None:
    if not problem:
        await ctx.sleep("1d")
    await ctx.run(request, problem, name="transfer")


@orders.handler
async def place(ctx: Context, problem: str) -> None:
    raise TerminalError(problem)


@shipping.handler(retry=ONCE)
async def book(ctx: Context, carrier: str) -> None:
    await ctx.run(request, f"the {carrier} API returned 503", name=carrier)


@shipping.handler(retry=ONCE)
async def track(ctx: Context, problem: str) -> None:
    await ctx.run(request, problem, name="poll")


@newsletter.handler(inactivity_timeout=0)
async def deliver(ctx: Context, edition: str) -> None:
    await ctx.sleep("1d")


if __name__ == "__main__":
    serve([payments, orders, shipping, newsletter])
