"""Plain steps of many calls share a task, and no step can tell."""

from __future__ import annotations

import asyncio
import sys
import traceback
import weakref
from contextvars import ContextVar
from dataclasses import dataclass

import pytest

from holdfast import Context, Service
from holdfast_proto import blocks
from holdfast_proto.framing import MessageType as M
from tests.sdk.bench import Bench
from tests.sdk.handler.test_lane import Node

shared = Service("lane")
SEEN: ContextVar[str] = ContextVar("seen", default="nothing")
KEPT: list[object] = []
WEAK: weakref.WeakKeyDictionary[object, str] = weakref.WeakKeyDictionary()
RUNS: list[str] = []
CALLS = 5


class Recording(Node):
    """Finds each step recorded at once."""

    def received(self, code: int, body: bytes) -> None:
        super().received(code, body)
        stepped = self.results[-1].stepped
        if stepped:
            self.session.put(0, blocks.encode(M.BLOCK_GO_ON, blocks.Places(self.results[-1].first, stepped)))

    @property
    def left(self) -> list[int]:
        return [place for results in self.results for place in results.left]


async def run(what: str, number: int) -> object:
    """A step that does something with what asyncio has around it."""
    RUNS.append(what)
    task = asyncio.current_task()
    assert task is not None
    match what:
        case "keeps its task":
            is_new = all(each is not task for each in KEPT)
            KEPT.append(task)
            return is_new
        case "knows its task":  # as scoped sessions of databases do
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
        case "hears of an error":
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
async def node():
    bench = Bench((shared,))
    RUNS.clear()
    KEPT.clear()
    yield Recording(bench)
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
        ("hears of an error", b'[["run"],["run"]]'),
        ("asks in a part", b"[[true],[true]]"),
    ],
)
async def test_each_step_has_asyncio_for_itself(node, what, result):
    node.start("runs", *[runs.encode_input(what, number) for number in range(CALLS)])
    await node.until(lambda: node.left or len(node.ended) == CALLS)
    assert list(node.ended.values()) == [result] * CALLS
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
async def test_a_step_that_fails_concerns_its_own_call_only(node, how):
    node.start("may_fail", *[may_fail.encode_input(each) for each in ("works", how, "works", "works")])
    await node.until(lambda: node.left and len(node.ended) == 3)
    assert node.ended == {1: b'"well"', 3: b'"well"', 4: b'"well"'}
    assert node.left == [1]
    assert RUNS.count("works") == 3
    assert RUNS.count(how) == 1


@dataclass
class Found:
    """A result that can be watched."""

    others: bool


LAST: list[weakref.ref[Found]] = []


async def finds(wait: bool) -> Found:
    if wait:
        await asyncio.sleep(0.05)
        return Found(others=LAST[0]() is not None)
    found = Found(others=False)
    LAST[:] = [weakref.ref(found)]
    return found


@shared.handler
async def look(ctx: Context, wait: bool) -> Found:
    return await ctx.run(finds, wait)


async def test_a_step_that_waits_holds_nothing_of_those_before_it(node):
    node.start("look", look.encode_input(False), look.encode_input(True))
    await node.until(lambda: len(node.ended) == 2)
    assert node.ended[2] == b'{"others":false}'
