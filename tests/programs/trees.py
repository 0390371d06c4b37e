"""Random trees of asyncio and context operations, and the handler that interprets them.

A tree's result is unpredictable, because errors and timers race in it. But it must terminate, and each attempt must
replay its journal without a mismatch.
"""

from __future__ import annotations

import asyncio
import os
from random import Random
from typing import Any

from holdfast import Cancelled, Context, ObjectContext, RetryPolicy, TerminalError, VirtualObject
from tests.sdk.programs import broke, double, triple

DEPTH_MAX = 4
WIDTH_MAX = 4
SECOND = float(os.environ.get("SECOND", "1"))
"""The real duration of a program's second. Tests shorten it for real nodes, whose clocks cannot be advanced."""
INACTIVITY = 0.0 if "REPLAY" in os.environ else 60.0
RETRY = RetryPolicy(initial_interval=0.02, max_interval=0.5, max_attempts=10_000)

machine = VirtualObject("machine", retry=RETRY, inactivity_timeout=INACTIVITY)
Program = list[Any]


@machine.handler
async def interpret(ctx: ObjectContext, program: Any) -> Any:
    return await run(ctx, program)


@machine.shared
async def answer(ctx: Context, id: str, value: int) -> None:
    await ctx.sleep(value % 5 * SECOND)
    if value % 3:
        ctx.resolve_awakeable(id, value)
    else:
        ctx.reject_awakeable(id, f"no {value}")


async def run(ctx: ObjectContext, program: Program) -> Any:
    kind, *rest = program
    return await OPERATIONS[kind](ctx, *rest)


# -------------------------------------------------------------------- leaves


async def step(ctx: ObjectContext, n: int) -> int:
    return await ctx.run(double if n % 2 else triple, n)


async def failing_step(ctx: ObjectContext, n: int) -> int:
    return await ctx.run(broke, n)


async def fails(ctx: ObjectContext, n: int) -> int:
    raise TerminalError(f"failed {n}", code=400 + n)


async def sleep(ctx: ObjectContext, n: int) -> str:
    await (asyncio.sleep(n * SECOND) if n % 2 else ctx.sleep(n * SECOND))
    return "slept"


async def values(ctx: ObjectContext, n: int) -> list[Any]:
    assert ctx.now() <= ctx.now()  # The time may advance across a crash.
    return [ctx.random.random(), str(ctx.uuid()), ctx.patched(f"change {n % 3}")]


async def state(ctx: ObjectContext, n: int) -> Any:
    name = f"s{n % 3}"
    before = await ctx.get(name, int, 0)
    if n % 5 == 0:
        ctx.clear(name)
    else:
        ctx.set(name, before + n)
    return [before, await ctx.get(name, int), await ctx.keys()]


async def awakeable(ctx: ObjectContext, n: int) -> int:
    waiting = ctx.awakeable(int)
    ctx.send(answer["k"], waiting.id, n)
    return await waiting


async def call(ctx: ObjectContext, n: int, program: Program) -> Any:
    called = ctx.call(interpret[f"{ctx.key}/{n}"], program)
    return [(await called.invocation_id)[:3], await called]


# -------------------------------------------------------------------- trees


async def sequence(ctx: ObjectContext, *parts: Program) -> list[Any]:
    return [await run(ctx, part) for part in parts]


async def gather(ctx: ObjectContext, *parts: Program) -> list[Any]:
    results = await asyncio.gather(*(run(ctx, part) for part in parts), return_exceptions=True)
    return [plain(result) for result in results]


async def gather_first_error(ctx: ObjectContext, *parts: Program) -> Any:
    """Gather until the first error; the other parts continue in the background."""
    try:
        return await asyncio.gather(*(run(ctx, part) for part in parts))
    except TerminalError as error:
        return plain(error)


async def group(ctx: ObjectContext, *parts: Program) -> list[Any]:
    seen: list[Any] = []
    task = asyncio.current_task()
    assert task is not None
    cancelled_before = task.cancelling()
    try:
        async with asyncio.TaskGroup() as tasks:
            made = [tasks.create_task(run(ctx, part)) for part in parts]
            seen.append(await run(ctx, parts[0]))
        seen += [task.result() for task in made]
    except* TerminalError as errors:
        seen += [plain(error) for error in leaves(errors)]
    while task.cancelling() > cancelled_before:
        # TaskGroup does this from Python 3.13 on. Otherwise an enclosing timeout raises CancelledError.
        task.uncancel()
    return seen


async def race(ctx: ObjectContext, *parts: Program) -> list[Any]:
    """Wait for the first part, then cancel and await the others."""
    tasks = [asyncio.create_task(run(ctx, part)) for part in parts]
    done, pending = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    for task in tasks:
        if task in pending:
            task.cancel()
    results = await asyncio.gather(*tasks, return_exceptions=True)
    return [len(done) > 0, *map(plain, results)]


async def as_completed(ctx: ObjectContext, *parts: Program) -> list[Any]:
    seen: list[Any] = []
    for each in asyncio.as_completed([asyncio.create_task(run(ctx, part)) for part in parts]):
        try:
            seen.append(await each)
        except TerminalError as error:
            seen.append(plain(error))
    return seen


async def timeout(ctx: ObjectContext, n: int, part: Program) -> Any:
    try:
        async with asyncio.timeout(n * SECOND):
            return await run(ctx, part)
    except TimeoutError:
        return "timeout"


async def wait_for(ctx: ObjectContext, n: int, part: Program) -> Any:
    try:
        return await asyncio.wait_for(run(ctx, part), n * SECOND)
    except TimeoutError:
        return "too late"


async def attempt(ctx: ObjectContext, part: Program) -> Any:
    try:
        return await run(ctx, part)
    except TerminalError as error:
        return plain(error)


async def survive_cancellation(ctx: ObjectContext, part: Program, afterwards: Program) -> Any:
    """Catch a cancellation and continue with another program."""
    try:
        return await run(ctx, part)
    except Cancelled:
        return await run(ctx, afterwards)


async def clean_up(ctx: ObjectContext, part: Program, afterwards: Program) -> Any:
    try:
        return await run(ctx, part)
    finally:
        await run(ctx, afterwards)


async def limited(ctx: ObjectContext, *parts: Program) -> list[Any]:
    slots = asyncio.Semaphore(2)

    async def one(part: Program) -> Any:
        async with slots:
            return await attempt(ctx, part)

    return [*await asyncio.gather(*map(one, parts))]


def plain(result: Any) -> Any:
    return f"{type(result).__name__} {result}" if isinstance(result, BaseException) else result


def leaves(errors: BaseExceptionGroup[Any]) -> list[BaseException]:
    found: list[BaseException] = []
    for error in errors.exceptions:
        found += leaves(error) if isinstance(error, BaseExceptionGroup) else [error]
    return found


LEAVES = (step, step, failing_step, fails, sleep, sleep, values, state, awakeable)
FORKS = (sequence, sequence, gather, gather_first_error, group, race, as_completed, limited)
OPERATIONS: dict[str, Any] = {
    each.__name__: each for each in (*LEAVES, *FORKS, call, timeout, wait_for, attempt, clean_up, survive_cancellation)
}


def draw(rng: Random, depth: int = 0) -> Program:
    if depth == DEPTH_MAX or rng.random() < 0.15 * depth:
        return [rng.choice(LEAVES).__name__, rng.randrange(1, 30)]
    match rng.randrange(8):
        case 0:
            return [rng.choice(("timeout", "wait_for")), rng.randrange(1, 20), draw(rng, depth + 1)]
        case 1:
            return ["attempt", draw(rng, depth + 1)]
        case 2:
            return [rng.choice(("clean_up", "survive_cancellation")), draw(rng, depth + 1), draw(rng, depth + 2)]
        case 3 if depth < 2:
            return ["call", rng.randrange(1_000_000), draw(rng, depth + 2)]
        case _:
            parts = [draw(rng, depth + 1) for _ in range(rng.randrange(1, WIDTH_MAX))]
            return [rng.choice(FORKS).__name__, *parts]
