"""An app whose steps hang in several ways. They append "EVENT PID" to the file LEDGER, and wait for files beside it."""

import asyncio
import ctypes
import os
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

from holdfast import (
    Context,
    Limit,
    ObjectContext,
    RetryPolicy,
    Service,
    TerminalError,
    VirtualObject,
    needs,
    saga,
    serve,
)
from holdfast._handler.steps.process import retry_rules
from holdfast._serving.process import lifetime
from holdfast.adapters import StepThreads

LEDGER = Path(os.environ["LEDGER"])
service = Service(os.environ["SERVICE"])
sites = VirtualObject(f"{service.name}sites")
ONE = Limit(1, f"{service.name}-one")
ONCE = RetryPolicy(max_attempts=1)


def note(event: str) -> int:
    with LEDGER.open("a") as file:
        file.write(f"{event} {os.getpid()}\n")
    return os.getpid()


def wait_for(name: str) -> int:
    note(name)
    while not LEDGER.with_name(name).exists():
        time.sleep(0.02)
    return os.getpid()


@contextmanager
def pool():
    yield ThreadPoolExecutor(1)
    note("closed")


def hang_in_pool(threads: ThreadPoolExecutor = needs(pool)) -> None:
    """Python's exit would wait for the pool's thread."""
    threads.submit(wait_for, "hang").result()


def hold_gil(seconds: int) -> int:
    note("gil")
    ctypes.PyDLL(None).sleep(seconds)
    return os.getpid()


@service.handler
async def pid(ctx: Context) -> int:
    return await ctx.run(os.getpid)


@service.handler
async def work(ctx: Context, name: str) -> int:
    return await ctx.run(wait_for, name)


@service.handler
async def timed_work(ctx: Context, name: str) -> int:
    return await ctx.step(timeout=2)(wait_for, name)


@service.handler
async def hang(ctx: Context) -> None:
    await ctx.step(timeout=0.2, retry=ONCE, limit=ONE)(hang_in_pool)


@service.handler
async def limited(ctx: Context) -> int:
    return await ctx.step(limit=ONE)(note, "limited")


@service.handler
async def retried(ctx: Context) -> None:
    await ctx.step(timeout=0.2, retry=RetryPolicy(0.01, max_attempts=2))(wait_for, "retried")


@service.handler
async def impatient(ctx: Context) -> int:
    first = await ctx.run(os.getpid)
    step = ctx.run(wait_for, "impatient")
    await ctx.run(wait_for, "patience")
    with suppress(TimeoutError):
        await asyncio.wait_for(step, 0.01)
    while await ctx.run(os.getpid) == first:
        await ctx.sleep(0.1)
    return await ctx.run(os.getpid)


@service.handler
async def order(ctx: Context, way: str) -> None:
    async with saga(ctx) as steps:
        steps.undo(note, "refund")
        if way == "timeout":
            await ctx.step(timeout=0.2, retry=ONCE)(wait_for, "charge")
        elif way == "caught":
            with suppress(TerminalError):
                await ctx.step(timeout=0.2, retry=ONCE)(wait_for, "charge")
            await ctx.signal("decline", str)
            raise TerminalError("declined")
        elif way == "step":
            await ctx.run(wait_for, "charge")
        else:
            await ctx.call(work, "charge")


@service.handler
async def compute(ctx: Context, seconds: int, limit: float | None) -> int:
    run = ctx.run if limit is None else ctx.step(timeout=limit, retry=ONCE)
    return await run(hold_gil, seconds)


def use_tool() -> None:
    wait_for("tool")
    time.sleep(1)
    note("returned")


@service.handler
async def chat(ctx: Context) -> None:
    await ctx.run(StepThreads("tools").to_thread, use_tool)


@sites.handler
async def build(ctx: ObjectContext) -> None:
    try:
        await ctx.run(wait_for, "hang")
    finally:
        await ctx.run(note, "cancelled")


if __name__ == "__main__":
    retry_rules.THREAD_WAIT_SECONDS_MIN = retry_rules.THREAD_WAIT_TIMEOUTS = 0  # Neither may end a retry's wait.
    lifetime.HUNG_WARNING_SECONDS = 0.1
    serve([service, sites], shutdown_deadline=os.environ.get("DEADLINE", "1s") or None)
    note("served")
