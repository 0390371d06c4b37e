"""Concurrent calls and their steps share neither tasks, nor context variables, nor failures."""

from __future__ import annotations

import asyncio
import sys
import traceback
import weakref
from contextvars import ContextVar

import pytest

from holdfast import Context, Service
from holdfast_proto.journal.framing import MessageType as M
from tests.sdk.bench import Bench

shared = Service("shared")
SEEN: ContextVar[str] = ContextVar("seen", default="nothing")
KEPT: list[object] = []
WEAK: weakref.WeakKeyDictionary[object, str] = weakref.WeakKeyDictionary()
RUNS: list[str] = []
CALLS = 5


async def run(what: str, number: int) -> object:
    """A step that uses its task or context variables in the way that ``what`` names."""
    RUNS.append(what)
    task = asyncio.current_task()
    assert task is not None
    match what:
        case "keeps its task":
            is_new = all(each is not task for each in KEPT)
            KEPT.append(task)
            return is_new
        case "knows its task":  # like a database library's scoped sessions
            return WEAK.setdefault(task, str(number)) == str(number)
        case "has a variable":
            before = SEEN.get()
            SEEN.set(str(number))
            return before
        case "waits":
            before = SEEN.get()
            SEEN.set(str(number))
            await asyncio.sleep(0)
            await asyncio.sleep(0.001)
            return [before, SEEN.get() == str(number), asyncio.current_task() is task]
        case "has a time limit":
            try:
                async with asyncio.timeout(0.001):
                    await asyncio.sleep(60)
            except TimeoutError:
                return [task.cancelling(), "in time"]
        case "cancels a part":
            part = asyncio.create_task(asyncio.sleep(60))
            part.cancel()
            try:
                await part
            except asyncio.CancelledError as error:
                return error.__context__ is None
        case "receives an error":
            answer = asyncio.get_running_loop().create_future()
            asyncio.get_running_loop().call_soon(answer.set_exception, Failed())
            try:
                await answer
            except Failed as error:
                return [frame.name for frame in traceback.extract_tb(error.__traceback__)]
        case "asks in a part":
            return await asyncio.create_task(asks(number))
    return None


async def asks(number: int) -> list[object]:
    SEEN.set(str(number))
    await asyncio.sleep(0)
    return [SEEN.get() == str(number)]


@shared.handler
async def runs(ctx: Context, what: str, number: int) -> list[object]:
    return [await ctx.run(run, what, number), await ctx.run(run, what, number)]


@pytest.fixture
async def bench():
    bench = Bench((shared,))
    RUNS.clear()
    KEPT.clear()
    yield bench
    bench.close()


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize(
    ("what", "result"),
    [
        ("keeps its task", b"[true,true]"),
        ("knows its task", b"[true,true]"),
        ("has a variable", b'["nothing","nothing"]'),
        ("waits", b'[["nothing",true,true],["nothing",true,true]]'),
        ("has a time limit", b'[[0,"in time"],[0,"in time"]]'),
        ("cancels a part", b"[true,true]"),
        ("receives an error", b'[["run"],["run"]]'),
        ("asks in a part", b"[[true],[true]]"),
    ],
)
async def test_each_step_has_its_own_task_and_context(bench, what, result):
    calls = [bench.begin(runs, what, number) for number in range(CALLS)]
    await bench.settle(*calls)
    assert [call.output for call in calls] == [result] * CALLS
    assert len(RUNS) == 2 * CALLS, "none ran twice"


class Failed(Exception):
    pass


async def fails(how: str) -> None:
    RUNS.append(how)
    match how:
        case "cancels itself":
            task = asyncio.current_task()
            assert task is not None
            task.cancel()
        case "exits":
            sys.exit(3)
        case "exits late":
            await asyncio.sleep(0)
            sys.exit(3)
        case _:
            raise Failed(how)


async def works() -> str:
    RUNS.append("works")
    return "well"


@shared.handler
async def may_fail(ctx: Context, how: str) -> str:
    if how != "works":
        await ctx.run(fails, how)
    return await ctx.run(works)


@pytest.mark.parametrize("how", ["cancels itself", "exits", "exits late", "raises"])
async def test_failing_step_affects_only_its_own_call(bench, how):
    calls = [bench.begin(may_fail, each) for each in ("works", how, "works", "works")]
    failing = calls.pop(1)
    await bench.settle(*calls)
    assert [call.output for call in calls] == [b'"well"'] * 3
    assert failing.last is None or failing.last[0] == M.ERROR
    assert RUNS.count("works") == 3
    assert how in RUNS


@shared.handler
async def knows_its_task(ctx: Context, name: str) -> list[str]:
    task = asyncio.current_task()
    WEAK[task] = name  # like a database library's scoped sessions
    seen = [SEEN.get()]
    SEEN.set(name)
    seen.append(str(await ctx.run(run, "has a variable", 0)))
    return [*seen, SEEN.get(), WEAK[asyncio.current_task()]]


async def test_each_call_has_its_own_task_and_context_variables(bench):
    calls = [bench.begin(knows_its_task, name) for name in ("Ada", "Bob")]
    await bench.settle(*calls)
    assert [call.output for call in calls] == [b'["nothing","Ada","Ada","Ada"]', b'["nothing","Bob","Bob","Bob"]']
