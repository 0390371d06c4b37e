"""An app for the tests of operators' actions. SERVICE is its name, and it knows a rate only if FIXED is set."""

from __future__ import annotations

import asyncio
import os

from holdfast import Context, RetryPolicy, Service, TerminalError, serve

payments = Service(os.environ["SERVICE"])


def convert(currency: str) -> float:
    if "FIXED" not in os.environ:
        raise ValueError(f"no rate for {currency}")
    return 1.05


def print_receipt(customer: str) -> str:
    if "FIXED" not in os.environ:
        raise TerminalError(f"no receipt for {customer}")
    return "printed"


@payments.handler(retry=RetryPolicy(max_attempts=1), on_max_attempts="pause")
async def pay(ctx: Context, currency: str) -> float:
    if currency == "gold":  # The fixed version does not fit this journal.
        await ctx.run(lambda: None, name="assay" if "FIXED" in os.environ else "weigh")
    return await ctx.run(convert, currency)


@payments.handler
async def close(ctx: Context, customer: str) -> str:
    await ctx.run(lambda: None, name="book")
    return await ctx.run(print_receipt, customer)


@payments.handler
async def close_all(ctx: Context) -> str:
    receipt, _ = await asyncio.gather(
        ctx.run(print_receipt, "all"), ctx.run(lambda: None, name="book"), return_exceptions=True
    )
    await ctx.run(lambda: None, name="report")
    if isinstance(receipt, BaseException):
        raise TerminalError("a receipt is missing")
    return receipt


@payments.handler(inactivity_timeout=0)
async def wait(ctx: Context) -> None:
    await ctx.sleep("1d")


if __name__ == "__main__":
    serve([payments])
