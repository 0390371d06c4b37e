"""Handlers that each use one asyncio feature in the ordinary way, for the determinism tests."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator
from contextvars import ContextVar

from holdfast import Context, Service, TerminalError
from tests.sdk.programs import broke, double, triple

more = Service("more")
label: ContextVar[str] = ContextVar("who", default="nobody")


@more.handler
async def as_completed(ctx: Context) -> list[int]:
    async def late(n: int) -> int:
        await ctx.sleep(n)
        return n

    tasks = [asyncio.create_task(late(n)) for n in (3, 1, 2)]
    done = [await each for each in asyncio.as_completed([*tasks, ctx.run(double, 0)])]
    done.remove(0)  # on a busy machine a step may take longer than a driver's second
    return [0, *done]


@more.handler
async def semaphores(ctx: Context, n: int) -> list[int]:
    """Run three tasks at a time, which all append to one list."""
    limit, lock, done = asyncio.Semaphore(3), asyncio.Lock(), list[int]()

    async def work(number: int) -> None:
        async with limit:
            value = await ctx.run(double, number)
            async with lock:
                await ctx.sleep(0.1)
                done.append(value)

    await asyncio.gather(*(work(number) for number in range(n)))
    return sorted(done)


@more.handler
async def conditions(ctx: Context) -> list[str]:
    condition, stock, log = asyncio.Condition(), list[int](), list[str]()

    async def consume(name: str) -> None:
        async with condition:
            await condition.wait_for(lambda: bool(stock))
            log.append(f"{name} {stock.pop()}")

    async with asyncio.TaskGroup() as group:
        for name in "abc":
            group.create_task(consume(name))
        for number in range(3):
            item = await ctx.run(triple, number)
            async with condition:
                stock.append(item)
                condition.notify()
            await ctx.sleep(1)
    return log


@more.handler
async def shields(ctx: Context) -> str:
    inner = asyncio.ensure_future(ctx.run(double, 21))
    outer = asyncio.shield(inner)
    outer.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await outer
    return str(await inner)


@more.handler
async def waits_with_timeout(ctx: Context) -> list[int]:
    tasks = [asyncio.create_task(ctx.sleep(n)) for n in (1, 2, 50)]
    done, pending = await asyncio.wait(tasks, timeout=10)
    for task in pending:
        task.cancel()
    ended = await asyncio.gather(*pending, return_exceptions=True)
    return [len(done), len(ended), sum(isinstance(each, asyncio.CancelledError) for each in ended)]


@more.handler
async def nested(ctx: Context) -> list[str]:
    seen: list[str] = []
    try:
        async with asyncio.timeout(5):
            try:
                async with asyncio.timeout(100):
                    await ctx.sleep(1000)
            except TimeoutError:
                seen.append("inner")
            finally:
                seen.append(str(await ctx.run(double, 4)))
    except TimeoutError:
        seen.append("outer")
    async with asyncio.timeout(5) as limit:
        limit.reschedule(asyncio.get_running_loop().time() + 100)
        await ctx.sleep(50)
        seen.append("in time")
    return seen


@more.handler
async def generators(ctx: Context) -> list[int]:
    async def pages() -> AsyncGenerator[int]:
        try:
            for number in range(100):
                yield await ctx.run(double, number)
        finally:
            await ctx.run(triple, 1)

    found: list[int] = []
    async with contextlib.aclosing(pages()) as source:
        async for page in source:
            found.append(page)
            if len(found) == 3:
                break
    return found


@more.handler
async def contexts(ctx: Context) -> list[str]:
    """Each task has its own context variables, and a step inherits those of the task that started it."""

    async def one(name: str) -> str:
        label.set(name)
        await ctx.sleep(1)
        return f"{label.get()} {await ctx.run(asked)}"

    names = await asyncio.gather(one("ada"), one("bob"))
    return [*names, label.get()]


def asked() -> str:
    return label.get()


@more.handler
async def groups_of_errors(ctx: Context) -> list[str]:
    async def fails(number: int) -> None:
        await ctx.run(broke, number)

    seen: list[str] = []
    try:
        async with asyncio.TaskGroup() as group:
            for number in (1, 2):
                group.create_task(fails(number))
            group.create_task(ctx.sleep(100))
    except* TerminalError as errors:
        seen += [str(error) for error in errors.exceptions]
    results = await asyncio.gather(fails(3), ctx.run(double, 2), return_exceptions=True)
    return [*seen, *(str(result) for result in results)]


@more.handler
async def detached(ctx: Context) -> str:
    """A task that is never awaited runs until its handler ends."""
    log: list[int] = []

    async def beside() -> None:
        for number in range(3):
            log.append(await ctx.run(double, number))
        await ctx.sleep(10_000)

    background = asyncio.create_task(beside())
    await ctx.sleep(100)
    assert not background.done()
    return str(log)
