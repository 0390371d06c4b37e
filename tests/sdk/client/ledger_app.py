"""Handlers that write each run into the file LEDGER. The node retains none of their results by its own choice."""

import os
from pathlib import Path
from typing import Any

from holdfast import Context, ObjectContext, Service, TerminalError, VirtualObject, Workflow, WorkflowContext, serve

jobs = Service("jobs", journal_retention=0, idempotency_retention=0)
accounts = VirtualObject("accounts", journal_retention=0)
orders = Workflow("orders")


def note(name: str) -> None:
    with Path(os.environ["LEDGER"]).open("a") as ledger:
        ledger.write(f"{name}\n")


@jobs.handler
async def job(ctx: Context, name: str, seconds: float = 0, padding: str = "") -> str:
    if seconds:
        await ctx.sleep(seconds)
    await ctx.run(note, name)
    return name


@jobs.handler
async def chatty(ctx: Context, seconds: float) -> None:
    ctx.emit("before")
    await ctx.sleep(seconds)
    ctx.emit("after")


_limit: dict[str, Any] = {} if "UNLIMITED" in os.environ else {"limit": 1}


@jobs.handler(**_limit)
async def limited(ctx: Context, name: str) -> str:
    await ctx.run(note, name)
    return name


@accounts.handler
async def book(ctx: ObjectContext, name: str) -> str:
    await ctx.run(note, name)
    return name


@orders.main
async def place(ctx: WorkflowContext, name: str, fails: bool = False) -> str:
    await ctx.run(note, name)
    if fails:
        raise TerminalError("out of stock")
    return name


if __name__ == "__main__":
    serve([jobs, accounts, orders])
