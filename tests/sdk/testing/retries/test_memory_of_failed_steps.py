"""What a failed step held is freed without the cycle collector, once its error has been reported."""

import asyncio
import gc
import logging
import threading
import traceback
import weakref
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from holdfast import Context, RetryPolicy, Service, TerminalError
from holdfast.testing import Engine
from tests.waiting import until

ONCE, TWICE = RetryPolicy(max_attempts=1), RetryPolicy(max_attempts=2)


class Content:
    def __init__(self) -> None:
        ALIVE.add(self)


ALIVE = weakref.WeakSet[Content]()


@pytest.fixture(autouse=True)
def without_collector() -> Iterator[None]:
    ALIVE.clear()
    gc.disable()
    yield
    gc.enable()


def invalid() -> None:
    raise TerminalError("the file is invalid")


def unreachable() -> None:
    _content = Content()
    raise ConnectionError


def chained() -> None:
    try:
        unreachable()
    except ConnectionError as error:
        raise TerminalError("gave up") from error


def grouped() -> None:
    errors = []
    try:
        unreachable()
    except ConnectionError as error:
        errors.append(error)
    raise ExceptionGroup("all mirrors", errors)


async def run_failing(step: Callable[[], Any], **options: Any) -> None:
    jobs = Service("jobs")

    @jobs.handler
    async def job(ctx: Context) -> None:
        await ctx.step(**options)(step)

    async with Engine([jobs], replay="never") as engine:
        with pytest.raises(TerminalError):
            await engine.call(job)
        await until(lambda: not ALIVE)


@pytest.mark.parametrize("timeout", [None, "1h"])
@pytest.mark.parametrize("fail", [invalid, unreachable, chained, grouped])
async def test_the_variables_of_a_failed_step_are_freed(fail: Callable[[], None], timeout: str | None) -> None:
    def load() -> None:
        _content = Content()
        fail()

    async def load_async() -> None:
        _content = Content()
        fail()

    await run_failing(load, retry=TWICE, timeout=timeout)
    await run_failing(load_async, retry=TWICE, timeout=timeout)


@pytest.mark.parametrize("timeout", [None, "1h"])
async def test_the_arguments_of_a_failed_step_are_freed(timeout: str | None) -> None:
    jobs = Service("jobs")

    @jobs.handler
    async def job(ctx: Context) -> None:
        content = Content()
        await ctx.step(heartbeat_timeout=timeout)(lambda _: invalid(), content)

    async with Engine([jobs], replay="never") as engine:
        with pytest.raises(TerminalError):
            await engine.call(job)
        await until(lambda: not ALIVE)


@pytest.mark.parametrize("is_async", [False, True])
async def test_the_variables_of_a_step_that_outlives_its_attempt_are_freed(is_async: bool) -> None:
    jobs, may_fail = Service("jobs"), threading.Event()

    def load() -> None:
        _content = Content()
        may_fail.wait()
        invalid()

    async def load_async() -> None:
        _content = Content()
        await asyncio.Event().wait()

    @jobs.handler
    async def job(ctx: Context) -> None:
        await ctx.step(timeout="1h")(load_async if is_async else load)

    async with Engine([jobs], replay="never") as engine:
        await engine.send(job)
        await until(lambda: bool(ALIVE))
    may_fail.set()
    await until(lambda: not ALIVE)


async def test_an_error_tracker_sees_the_variables_first(monkeypatch: pytest.MonkeyPatch) -> None:
    names: list[str] = []

    class Tracker(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            for frame, _ in traceback.walk_tb(record.exc_info[2] if record.exc_info else None):
                names.extend(frame.f_locals)

    monkeypatch.setattr(logging.getLogger("holdfast"), "handlers", [Tracker()])
    await run_failing(unreachable, retry=ONCE)
    assert "_content" in names


async def test_a_task_that_has_passed_its_error_to_the_step_goes_on() -> None:
    reply, may_end = asyncio.Future[None](), asyncio.Event()

    async def read_replies() -> str:
        try:
            invalid()
        except TerminalError as error:
            reply.set_exception(error)
        await may_end.wait()
        return "still reading"

    async def request() -> None:
        await reply

    reader = asyncio.create_task(read_replies())
    await run_failing(request)
    may_end.set()
    assert await reader == "still reading"
