"""Programs whose steps fail and are retried. Each writes a ledger, which must not depend on what runs it."""

import asyncio
import io
import queue
from collections import Counter, defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

from holdfast import Context, Limit, RetryPolicy, Service, TerminalError, last_progress, record_progress, saga, serve

programs = Service("programs")
SOON = RetryPolicy(initial_interval=0.01, max_interval=0.01)
TWICE = RetryPolicy(initial_interval=0.01, max_attempts=2)
EXPECTED: dict[str, list[Any]] = {}
LEDGER: list[Any] = []
EXECUTIONS = Counter[str]()
EVENTS = defaultdict[str, asyncio.Event](asyncio.Event)


def program(*expected: Any, **options: Any) -> Callable[[Any], Any]:
    def register(function: Any) -> Any:
        EXPECTED[function.__name__] = list(expected)
        return programs.handler(retry=SOON, **options)(function)

    return register


@programs.handler
async def take_ledger(ctx: Context) -> list[Any]:
    ledger = LEDGER.copy()
    for each in (LEDGER, EXECUTIONS, EVENTS):
        each.clear()
    return ledger


def book(entry: Any, failures: int = 1, step: str = "book") -> None:
    """Write what an execution has got, and fail the first ones."""
    LEDGER.append(entry)
    EXECUTIONS[step] += 1
    if EXECUTIONS[step] <= failures:
        raise ConnectionError("the warehouse is restarting")


def convert(sale: dict[str, int], failures: int = 1, step: str = "book") -> None:
    sale["amount"] //= 100
    book(sale["amount"], failures, step)


def new_sale() -> dict[str, int]:
    return {"amount": 2500}


@dataclass
class Invoice:
    amount: int = 2500

    def convert(self) -> None:
        self.amount //= 100
        book(self.amount)


async def wait_for(event: str) -> None:
    await EVENTS[event].wait()
    LEDGER.append(event)


@program(25, 25, 25, 25, 25)
async def recorded_argument(ctx: Context) -> None:
    await ctx.run(convert, await ctx.run(new_sale), failures=4)


@program(25, 25)
def plain_handler(ctx: Context) -> None:
    ctx.run(convert, sale=new_sale()).result()


@program(25, 25, limit=Limit(1, "handlers"))
async def limited_handler(ctx: Context) -> None:
    await ctx.run(convert, new_sale())


@program(25, 25)
async def limited_step(ctx: Context) -> None:
    await ctx.step(limit=Limit(1, "steps"), timeout="1h")(partial(convert, new_sale()))


@program(25, 25)
async def method(ctx: Context) -> None:
    await ctx.run(Invoice().convert)


@program(25, 25)
async def closure(ctx: Context) -> None:
    sale = new_sale()
    await ctx.run(lambda: convert(sale))


@program(25, 25)
async def assigned_variable(ctx: Context) -> None:
    amount = 2500

    def divide() -> None:
        nonlocal amount
        amount //= 100
        book(amount)

    await ctx.run(divide)


@program("report", "report", 6, 6)
async def file_and_iterator(ctx: Context) -> None:
    await ctx.run(lambda file: book(file.read()), io.StringIO("report"))
    await ctx.run(lambda rows: book(sum(rows), step="sum"), (row for row in (1, 2, 3)))


@program(25, 25, "refunded")
async def attempts_are_used_up(ctx: Context) -> None:
    try:
        async with saga(ctx) as steps:
            steps.undo(book, "refunded", 0)
            await ctx.step(retry=TWICE)(convert, new_sale(), 9)
    except TerminalError:
        return


@program(25, 25)
async def undo(ctx: Context) -> None:
    try:
        async with saga(ctx) as steps:
            steps.undo(convert, new_sale())
            raise TerminalError("sold out")
    except TerminalError:
        return


@program(25, 25)
async def commit(ctx: Context) -> None:
    async with saga(ctx) as steps:
        steps.undo(book, "refunded", 0)
        await steps.commit(convert, new_sale())


@program("a", "b", "b", "c")
async def recorded_progress(ctx: Context) -> None:
    def send(names: list[str]) -> None:
        for index in range(last_progress(int, 0), len(names)):
            book(names[index], failures=names[index] == "b", step=names[index])
            record_progress(index + 1)

    await ctx.run(send, ["a", "b", "c"])


@program(*[25] * 10)
async def parallel_failures(ctx: Context) -> None:
    await asyncio.gather(*(ctx.run(convert, new_sale(), number, str(number)) for number in range(4)))


@program(25, "the neighbour ends", 25)
async def running_neighbour(ctx: Context) -> None:
    async def load(sale: dict[str, int]) -> None:
        asyncio.get_running_loop().call_later(0.2, EVENTS["the neighbour ends"].set)
        convert(sale)

    await asyncio.gather(ctx.run(wait_for, "the neighbour ends"), ctx.run(load, new_sale()))


@program(1, 2)
async def unprotected_queue(ctx: Context) -> None:
    """A queue is no data, so the retry gets the same one. A test must show that."""
    jobs = queue.Queue[int]()
    jobs.put(1)
    jobs.put(2)
    await ctx.run(lambda: book(jobs.get_nowait()))


if __name__ == "__main__":
    serve([programs])
