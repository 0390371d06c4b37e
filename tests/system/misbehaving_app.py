"""An endpoint that misbehaves in every way a user's code can, beside handlers that are fine.

Which attempt it is must survive the process, so it is counted in files below ATTEMPTS.
"""

from __future__ import annotations

import asyncio
import os
import time
from pathlib import Path

from holdfast import Context, ObjectContext, RetryPolicy, Service, VirtualObject, serve

attempts = Path(os.environ["ATTEMPTS"])
hostile = Service("hostile")
box = VirtualObject("box")
frozen = Service(
    "frozen",
    inactivity_timeout=0.5,
    abort_timeout=1.5,
    retry=RetryPolicy(initial_interval=0.1, max_interval=1.0),
)
impatient = VirtualObject(
    "impatient", inactivity_timeout=0.2, abort_timeout=2.5, retry=RetryPolicy(initial_interval=0.1, max_interval=0.1)
)


def attempt(name: str) -> int:
    """Which run of ``name`` this is, from 1, over all processes."""
    with (attempts / name).open("ab") as file:
        file.write(b".")
        return file.tell()


@hostile.handler
async def fine(ctx: Context, name: str) -> str:
    return f"fine, {name}"


@hostile.handler
async def who_runs(ctx: Context, seconds: float) -> int:
    """The process that runs it, for a while."""
    return await ctx.run(work, seconds)


async def work(seconds: float) -> int:
    await asyncio.sleep(seconds)
    return os.getpid()


@hostile.handler
async def crash(ctx: Context, name: str) -> int:
    """The process dies in the middle of the first attempt, after one step."""
    first = await ctx.run(attempt, f"{name}-step")
    if attempt(name) == 1:
        os._exit(13)
    return first


@hostile.handler
async def hang(ctx: Context, name: str) -> None:
    """Never comes back."""
    await ctx.run(hang_in_step, name)


async def hang_in_step(name: str) -> None:
    attempt(name)
    await asyncio.sleep(3600)


# ---------------------------------------------------------------- what is large


@hostile.handler
async def large(ctx: Context, mebibytes: int) -> bytes:
    return bytes(mebibytes << 20)


@hostile.handler
async def large_step(ctx: Context, mebibytes: int) -> int:
    return len(await ctx.run(bytes, mebibytes << 20))


@box.handler
async def large_state(ctx: ObjectContext, mebibytes: int) -> None:
    ctx.set("large", bytes(mebibytes << 20))


@box.handler
async def much_state(ctx: ObjectContext, mebibytes: int) -> int:
    """Many values, set in one go, and read again by an attempt of their own."""
    for number in range(mebibytes):
        ctx.set(f"value-{number}", bytes(1 << 20))
    await ctx.sleep(0.01)
    return sum([len(await ctx.get(f"value-{number}", bytes, b"")) for number in range(mebibytes)]) >> 20


# ---------------------------------------------------------------- what holds up others


@hostile.handler
async def blocks(ctx: Context, seconds: float) -> None:
    """The mistake that everybody makes."""
    time.sleep(seconds)  # noqa: ASYNC251


@hostile.handler
def plain_hangs(ctx: Context, name: str) -> None:
    """In a thread: it holds up nobody."""
    attempt(name)
    time.sleep(3600)


# ---------------------------------------------------------------- other ways


@hostile.handler(retry=RetryPolicy(initial_interval=0.1, max_interval=0.1))
async def comes_to_its_senses(ctx: Context, name: str) -> str:
    """The program is repaired after a while: what it does fits again to what the journal says."""
    count = attempt(name)
    if 1 < count < 6:
        await ctx.sleep(0.01)
    first = await ctx.run(fine_step, name)
    if count == 1:
        raise ValueError("the first attempt fails")
    return first


def fine_step(name: str) -> str:
    time.sleep(0.01)
    return name


@frozen.handler
async def takes_a_second(ctx: Context, name: str) -> list[int]:
    """A step before, and one that takes longer than the timeouts when its process does not run."""
    first = await ctx.run(attempt, f"{name}-first")
    return [first, await ctx.run(linger, f"{name}-second")]


@hostile.handler
async def slow_step(ctx: Context, name: str) -> int:
    return await ctx.run(linger, name)


async def linger(name: str) -> int:
    count = attempt(name)
    await asyncio.sleep(0.8)
    return count


@frozen.handler
async def rests(ctx: Context, name: str) -> int:
    await ctx.sleep(1.0)
    return await ctx.run(attempt, name)


# ---------------------------------------------------------------- steps that take longer than the timeouts


@impatient.handler
async def works(ctx: ObjectContext, seconds: float) -> int:
    """How often the step ran."""
    return await ctx.run(works_for, ctx.key, seconds)


@impatient.handler
async def works_in_thread(ctx: ObjectContext, seconds: float) -> int:
    return await ctx.run(blocks_for, ctx.key, seconds)


@impatient.handler
async def works_at_the_second_try(ctx: ObjectContext, seconds: float) -> int:
    return await ctx.run(fails_first, ctx.key, seconds)


@impatient.handler
def hangs_outside_of_steps(ctx: ObjectContext, seconds: float) -> int:
    count = attempt(ctx.key)
    if count == 1:
        time.sleep(seconds)
    return count


async def works_for(name: str, seconds: float) -> int:
    count = attempt(name)
    await asyncio.sleep(seconds)
    return count


def blocks_for(name: str, seconds: float) -> int:
    count = attempt(name)
    time.sleep(seconds)
    return count


async def fails_first(name: str, seconds: float) -> int:
    if attempt(name) == 1:
        raise ConnectionError("try again")
    return await works_for(name, seconds)


if __name__ == "__main__":
    serve([hostile, box, frozen, impatient])
