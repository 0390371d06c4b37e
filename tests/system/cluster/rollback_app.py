"""The worker of `rollback_shop`, which runs on this release's SDK and on the previous one.

Each effect appends a line to the file LEDGER. A change that stores something new adds a use of it to `order`.
"""

import asyncio
import os
import time
from contextlib import suppress
from pathlib import Path

from holdfast import (
    Context,
    Event,
    Limit,
    ObjectContext,
    RetryPolicy,
    Service,
    TerminalError,
    VirtualObject,
    Workflow,
    WorkflowContext,
    WorkflowSharedContext,
    saga,
    serve,
    step_attempt,
)
from holdfast.adapters import began_on_earlier_sdk
from holdfast_proto.version import VERSION

NEW_RULES = 6
"""The SDK's rules that the previous release lacks. It runs this file too, so the number can't be imported."""

charged = Event("charged")
jobs = Service("jobs")
orders = Workflow("orders", journal_retention="2d")  # Its keys outlast its results once the upgrade is finished.
dock = VirtualObject("dock")
parcels = Workflow("parcels")
notices = Workflow("notices")


def act(effect: str, key: str) -> None:
    with Path(os.environ["LEDGER"]).open("a") as ledger:
        ledger.write(f"{effect} {key}\n")


def fails_once() -> None:
    if step_attempt() == 1:
        raise TimeoutError


@jobs.handler(limit=1)
async def queued(ctx: Context, key: str) -> None:
    await ctx.run(act, "queued", key)


@jobs.handler(rate="5/s", limit=Limit(1, "long" * 64 + ":{input}"))
async def rated(ctx: Context, key: str) -> None:
    await ctx.run(act, "rated", key)


@orders.main
async def order(ctx: WorkflowContext) -> dict[str, bool]:
    """Sleep in the middle of a saga until a client decides, and return which of this release's features it had."""
    await ctx.run(act, "label", ctx.key)
    features = {"rules": not began_on_earlier_sdk(NEW_RULES)}
    try:
        async with saga(ctx) as steps:
            steps.undo(act, "refund", ctx.key)
            await ctx.run(act, "charge", ctx.key)
            announced = ctx.wait_for(charged[ctx.key])
            for _ in range(2):
                await ctx.publish(charged[ctx.key], idempotency_key="charge")
            await announced
            await ctx.call(queued, ctx.key)
            await ctx.call(rated, ctx.key)
            await ctx.step(retry=RetryPolicy(initial_interval=0.05))(fails_once)
            async with asyncio.timeout(86_400):
                ships = await ctx.promise("ships", bool)
            if not ships:
                raise TerminalError("declined", code=402)
            await ctx.sleep(0.3)
            await steps.commit(act, "ship", ctx.key)
    except TerminalError as error:
        if error.code != 402:
            raise
    return features


@orders.handler
async def decide(ctx: WorkflowSharedContext, ships: bool) -> None:
    await ctx.promise("ships", bool).resolve(ships)


def linger() -> None:
    time.sleep(0.05)


@dock.handler
async def line_up(ctx: ObjectContext, key: str) -> int:
    """Hold the object until this order has ended, and return the call's position among all calls."""
    await ctx.attach(order[key])
    with suppress(TerminalError):  # It leaves a thread behind.
        await ctx.step(timeout=0.01, retry=RetryPolicy(max_attempts=1))(linger)
    ctx.set("position", position := await ctx.get("position", int, 0) + 1)
    return position


def pack(key: str, contents: str) -> list[str]:
    """Fail the first time."""
    act("pack", key)
    if Path(os.environ["LEDGER"]).read_text().splitlines().count(f"pack {key}") == 1:
        raise ConnectionError("the tape has torn")
    return [VERSION, contents]


def carry(key: str) -> None:
    """Run until a file with the key as its name appears beside the ledger."""
    act("carry", key)
    while not Path(os.environ["LEDGER"]).with_name(key).exists():
        time.sleep(0.05)


def deliver(key: str) -> str:
    act("deliver", key)
    return VERSION


@parcels.main
async def parcel(ctx: WorkflowContext, contents: str) -> list[str]:
    """Return the releases of the SDKs that have run the first and the last step, and the recorded contents."""
    packed_by, packed = await ctx.run(pack, ctx.key, contents)
    await ctx.step(limit=Limit(name="freight", rate="1000/s"), weight=3)(carry, ctx.key)
    await ctx.promise("accepted", bool)
    return [packed_by, await ctx.run(deliver, ctx.key), packed]


@parcels.handler
async def accept(ctx: WorkflowSharedContext) -> None:
    await ctx.promise("accepted", bool).resolve(True)


@jobs.handler
async def bounce(ctx: Context) -> None:
    raise TerminalError("no such address")


@jobs.handler
async def count(ctx: Context, items: dict[str, int]) -> int:
    return len(items)


@jobs.task
def flaky(key: str) -> None:
    """Fail the first time."""
    if step_attempt() == 1:
        raise ConnectionError(key)


@notices.handler
async def repeat(ctx: WorkflowSharedContext) -> list[int]:
    """Return the codes of a repeat with an equal input, of one with another, and of a job that raises."""
    keyed, codes = ctx.options(idempotency_key=ctx.key), []
    await keyed.call(count, {"a": 1, "b": 2})
    for call in (keyed.call(count, {"b": 2, "a": 1}), keyed.call(count, {"a": 2}), ctx.call(flaky, ctx.key)):
        try:
            await call
            codes.append(200)
        except TerminalError as error:
            codes.append(error.code)
    return codes


@notices.main
async def notify(ctx: WorkflowContext) -> list[int]:
    """Drop a start, and give a promise a value whose copies exceed one page. Each order would be too slow with this."""
    with suppress(TerminalError):
        await ctx.options(idempotency_key=ctx.key).call(bounce)
    ctx.options(idempotency_key=ctx.key).send(bounce)
    waits = [ctx.promise("text", str).wait() for _ in range(3)]
    await ctx.promise("text", str).resolve("x" * 1_500_000)
    return [len(await each) for each in waits]


if __name__ == "__main__":
    serve([jobs, orders, dock, parcels, notices])
