"""The workers of `test_takeover_of_jobs`, which run on this release's SDK and on the previous one.

The argument chooses the shop, or one of two releases of a task. Each effect appends a line to the file LEDGER.
"""

import os
import sys
from dataclasses import dataclass
from pathlib import Path

from holdfast import RetryPolicy, Service, Workflow, WorkflowContext, WorkflowSharedContext, serve

orders = Workflow("orders", retry=RetryPolicy(max_attempts=1))
earlier_jobs, later_jobs = Service("jobs"), Service("jobs")


@dataclass
class Receipt:
    number: str


def record(line: str) -> None:
    with Path(os.environ["LEDGER"]).open("a") as ledger:
        ledger.write(f"{line}\n")


def charge(key: str) -> Receipt:
    record(f"charge {key}")
    raise ConnectionError("the provider answers with an error")


@orders.main
async def order(ctx: WorkflowContext) -> str:
    receipt = await ctx.run(charge, ctx.key)
    await ctx.run(record, f"pack {ctx.key}")
    await ctx.promise("approved", bool)
    await ctx.run(record, f"ship {ctx.key} {receipt.number}")
    return receipt.number


@orders.handler
async def approve(ctx: WorkflowSharedContext) -> None:
    await ctx.promise("approved", bool).resolve(True)


@earlier_jobs.task(name="export")
def earlier_export(user: str, year: int) -> None:
    record(f"export {user} {year} csv")


def export(user: str, year: int, form: str = "csv") -> None:
    record(f"export {user} {year} {form}")


if __name__ == "__main__":
    later_jobs.task(export)
    serve([{"shop": orders, "earlier": earlier_jobs, "later": later_jobs}[sys.argv[1]]])
