"""An app whose handlers crash, hang, block or change their code, next to handlers that work.

The app and the test share a directory, since counts must survive the app's process. The app counts runs in files that
`runs` reads, and some handlers wait for a file that `release` creates, so that no test depends on how long they take.
"""

from __future__ import annotations

import asyncio
import ctypes
import os
import time
from pathlib import Path

from holdfast import Context, ObjectContext, RetryPolicy, Service, VirtualObject, serve

MODULE = "tests.system.apps.misbehaving_app"
POLL_INTERVAL_SECONDS = 0.01
QUICK_RETRIES = RetryPolicy(initial_interval=0.1, max_interval=0.1)

shared = Path(os.environ.get("SHARED", "."))
misbehaving = Service("misbehaving")
box = VirtualObject("box")
frozen = Service(
    "frozen", inactivity_timeout=0.5, abort_timeout=2.5, retry=RetryPolicy(initial_interval=0.1, max_interval=1.0)
)
impatient = VirtualObject("impatient", inactivity_timeout=0.2, abort_timeout=2.5, retry=QUICK_RETRIES)


# ---------------------------------------------------------------- the test's side


def start(site):
    """Start and register this app, and return its process."""
    return site.start_endpoint(MODULE, SHARED=str(site.directory))


def runs(site, name: str) -> int:
    """Return how often the app has called `count_run` with this name."""
    file = site.directory / f"{name}.runs"
    return file.stat().st_size if file.exists() else 0


def release(site, name: str) -> None:
    """Let the handlers and steps that wait for this name continue."""
    (site.directory / f"{name}.released").touch()


# ---------------------------------------------------------------- steps


def count_run(name: str) -> int:
    """Count a run under this name, and return its number, starting at 1, across all processes."""
    with (shared / f"{name}.runs").open("ab", buffering=0) as file:
        file.write(b".")
        return file.tell()


def is_released(name: str) -> bool:
    return (shared / f"{name}.released").exists()


async def wait_for_release(name: str) -> int:
    number = count_run(name)
    while not is_released(name):  # noqa: ASYNC110 - another process creates the file
        await asyncio.sleep(POLL_INTERVAL_SECONDS)
    return number


def block_until_release(name: str) -> int:
    number = count_run(name)
    while not is_released(name):
        time.sleep(POLL_INTERVAL_SECONDS)
    return number


async def fail_once_then_wait(name: str) -> int:
    if count_run(f"{name}-tries") == 1:
        raise ConnectionError("try again")
    return await wait_for_release(name)


async def process_id_after_release(name: str) -> int:
    await wait_for_release(name)
    return os.getpid()


# ---------------------------------------------------------------- handlers that work


@misbehaving.handler
async def fine(ctx: Context, name: str) -> str:
    return f"fine, {name}"


@misbehaving.handler
async def process_id(ctx: Context, name: str) -> int:
    return await ctx.run(process_id_after_release, name)


@misbehaving.handler
async def sleep_then_step(ctx: Context, name: str) -> int:
    await ctx.sleep(1.0)
    return await ctx.run(count_run, name)


async def two_steps(ctx: Context, name: str) -> list[int]:
    """Run a short step, then one that waits for its release. Return the number of the run that counted for each."""
    first = await ctx.run(count_run, f"{name}-first")
    return [first, await ctx.run(wait_for_release, name)]


misbehaving.handler(two_steps)
frozen.handler(two_steps)
frozen.handler(name="two_steps_patiently", abort_timeout=60)(two_steps)


def hold_the_gil(name: str) -> int:
    run = count_run(name)
    ctypes.PyDLL(None).sleep(6)  # Unlike CDLL, it does not release the GIL.
    return run


@frozen.handler
async def solve(ctx: Context, name: str) -> int:
    return await ctx.step(timeout="1h")(hold_the_gil, name)


# ---------------------------------------------------------------- handlers with mistakes


@misbehaving.handler
async def crash(ctx: Context, name: str) -> int:
    """End the process in the first attempt, after one step."""
    first = await ctx.run(count_run, f"{name}-step")
    if count_run(name) == 1:
        os._exit(13)
    return first


@misbehaving.handler
async def block_event_loop(ctx: Context, name: str) -> None:
    """Block without calling a helper, so that this is the innermost function of ours whenever the SDK samples it."""
    while not (shared / f"{name}.released").exists():
        time.sleep(POLL_INTERVAL_SECONDS)  # noqa: ASYNC251


@misbehaving.handler
def block_thread(ctx: Context, name: str) -> None:
    block_until_release(name)


@misbehaving.handler(retry=QUICK_RETRIES)
async def diverge_until_release(ctx: Context, name: str) -> int:
    """Record a step and fail. Later attempts don't match that journal until the release, which stands for a bug fix."""
    is_first_attempt = count_run(name) == 1
    if not is_first_attempt and not is_released(name):
        await ctx.sleep(0.01)
    result = await ctx.run(count_run, f"{name}-step")
    if is_first_attempt:
        raise ValueError("the first attempt fails")
    return result


# ---------------------------------------------------------------- large values


@misbehaving.handler
async def large(ctx: Context, mebibytes: int) -> bytes:
    return bytes(mebibytes << 20)


@misbehaving.handler
async def large_step(ctx: Context, mebibytes: int) -> int:
    return len(await ctx.run(bytes, mebibytes << 20))


@box.handler
async def large_state(ctx: ObjectContext, mebibytes: int) -> None:
    ctx.set("large", bytes(mebibytes << 20))


@box.handler
async def many_state_values(ctx: ObjectContext, mebibytes: int) -> int:
    """Set many values of 1 MiB at once, read them back, and return their total size in MiB."""
    for number in range(mebibytes):
        ctx.set(f"value-{number}", bytes(1 << 20))
    await ctx.sleep(0.01)
    return sum([len(await ctx.get(f"value-{number}", bytes, b"")) for number in range(mebibytes)]) >> 20


# ---------------------------------------------------------------- steps that outlast the handler's timeouts


@impatient.handler
async def long_step(ctx: ObjectContext) -> int:
    return await ctx.run(wait_for_release, ctx.key)


@impatient.handler
async def long_step_in_thread(ctx: ObjectContext) -> int:
    return await ctx.run(block_until_release, ctx.key)


@impatient.handler
async def long_step_after_retry(ctx: ObjectContext) -> int:
    return await ctx.run(fail_once_then_wait, ctx.key)


@impatient.handler
async def short_step(ctx: ObjectContext) -> int:
    return await ctx.run(count_run, ctx.key)


@impatient.handler
def hang_once_outside_of_steps(ctx: ObjectContext) -> int:
    number = count_run(ctx.key)
    if number == 1:
        block_until_release(f"{ctx.key}-never")
    return number


if __name__ == "__main__":
    serve([misbehaving, box, frozen, impatient])
