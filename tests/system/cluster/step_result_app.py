"""The worker of `test_step_result`. Each execution of a step appends a line to the file LEDGER."""

import os
import signal
from pathlib import Path

from holdfast import Context, RetryPolicy, Service, saga, serve

shop = Service("shop", retry=RetryPolicy(max_attempts=1))


def record(line: str) -> None:
    with Path(os.environ["LEDGER"]).open("a") as ledger:
        ledger.write(f"{line}\n")


def charge(key: str) -> str:
    record(f"charge {key}")
    raise ConnectionError("the provider answers with an error")


def transfer(key: str) -> str:
    record(f"transfer {key}")
    os.kill(os.getpid(), signal.SIGKILL)
    return "unreachable"


@shop.handler
async def order(ctx: Context, key: str) -> str:
    async with saga(ctx) as steps:
        steps.undo(record, f"refund {key}")
        receipt = await ctx.run(charge, key)
        await ctx.run(record, f"ship {key}")
    return receipt


@shop.handler
async def pay_out(ctx: Context, key: str) -> str:
    return await ctx.step(at_most_once=True)(transfer, key)


if __name__ == "__main__":
    serve([shop])
