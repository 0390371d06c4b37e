"""Errors for exceeded limits and programming mistakes name the cause and the user's line."""

from __future__ import annotations

import asyncio
import queue
import sys
import threading
import time
from collections.abc import AsyncIterator, Callable
from contextlib import closing
from datetime import timedelta
from typing import Any

import anyio
import pytest

from holdfast import (
    Context,
    Future,
    ObjectContext,
    SharedContext,
    TerminalError,
    VirtualObject,
    Workflow,
    WorkflowContext,
)
from holdfast._calls import wire
from holdfast._handler.checks import blocked_loop
from holdfast_partition_processor.catalog import catalog
from holdfast_partition_processor.model import frame_body
from tests.sdk import programs as p
from tests.sdk.driver import MakeDriver
from tests.sdk.inline_handlers import failure, service

# -------------------------------------------------------------------- limits

LONG = "é" * 600


@pytest.mark.parametrize(
    ("act", "text"),
    [
        (lambda ctx: ctx.call(p.add[LONG], 1), "the key of counter/add has 1200 bytes, the limit is 1024: 'éé"),
        (lambda ctx: ctx.send(p.add[LONG], 1), "the key of counter/add has 1200 bytes, the limit is 1024: 'éé"),
        (lambda ctx: ctx.call(p.add[""], 1), "the key of counter/add must not be empty"),
        (lambda ctx: ctx.get(LONG, int), "the name of a state entry has 1200 bytes, the limit is 1024"),
        (lambda ctx: ctx.set(LONG, 1), "the name of a state entry has 1200 bytes, the limit is 1024"),
        (lambda ctx: ctx.options(idempotency_key=LONG), "the idempotency key has 1200 bytes, the limit is 1024"),
        (lambda ctx: ctx.options(idempotency_key=""), "an idempotency key must not be empty"),
        (lambda ctx: ctx.options(idempotency_key="k").call(p.run["k"], "x"), "publish/run runs once per workflow key"),
        (lambda ctx: ctx.attach(p.greet, idempotency_key=LONG), "the idempotency key has 1200 bytes"),
        (lambda ctx: ctx.attach("inv_nonsense", int), "inv_nonsense"),
        (lambda ctx: ctx.output("inv_nonsense", int), "inv_nonsense"),
        (lambda ctx: ctx.cancel("inv_nonsense"), "inv_nonsense"),
        (lambda ctx: ctx.resolve_awakeable("sign_nonsense", 1), "sign_nonsense"),
        (lambda ctx: ctx.reject_awakeable("sign_nonsense", "no"), "sign_nonsense"),
    ],
)
async def test_invalid_names_and_ids_are_terminal_errors(
    make_driver: MakeDriver, act: Callable[[Any], Any], text: str
) -> None:
    """Otherwise the node would reject the frame, and the attempt would be retried until it is paused."""
    box = VirtualObject("box")

    @box.handler
    async def handler(ctx: ObjectContext) -> None:
        act(ctx)

    with pytest.raises(TerminalError) as failed:
        await make_driver(box, p.things, p.counter).call(handler["k"])
    assert failed.value.code == 400
    assert text in failed.value.message


def test_sdk_limits_equal_the_node_limits() -> None:
    assert wire.OBJECT_KEY_BYTES_MAX == catalog.KEY_BYTES_MAX
    assert wire.IDEMPOTENCY_KEY_BYTES_MAX == catalog.IDEMPOTENCY_KEY_BYTES_MAX
    assert wire.STATE_NAME_BYTES_MAX == frame_body.STATE_KEY_BYTES_MAX
    assert wire.PROMISE_NAME_BYTES_MAX == frame_body.PROMISE_NAME_BYTES_MAX


async def test_exclusive_call_to_the_own_key_fails_instead_of_deadlocking(make_driver: MakeDriver) -> None:
    box, flow = VirtualObject("box"), Workflow("flow")

    @box.handler
    async def inner(ctx: ObjectContext) -> str:
        return ctx.key

    @box.shared
    async def look(ctx: SharedContext) -> str:
        return ctx.key

    @box.handler
    async def outer(ctx: ObjectContext, key: str) -> list[str]:
        return [await ctx.call(look[key]), await ctx.call(inner[key])]

    @flow.main
    async def run(ctx: WorkflowContext) -> None:
        await ctx.call(run[ctx.key])

    driver = make_driver(box, flow)
    assert await driver.call(outer["a"], "b") == ["b", "b"]
    calls: list[Callable[[], Any]] = [lambda: driver.call(outer["a"], "a"), lambda: driver.call(run["a"])]
    for call in calls:
        with pytest.raises(TerminalError, match="of its own key 'a' and would wait for itself") as failed:
            await call()
        assert failed.value.code == 508


async def test_negative_sleep_returns_immediately(make_driver: MakeDriver) -> None:
    async def handler(ctx: Context) -> bool:
        before = ctx.now()
        await ctx.sleep(-5)
        await ctx.sleep(timedelta(seconds=-5))
        await asyncio.sleep(-5)
        return (ctx.now() - before).total_seconds() < 1

    made, target = service(handler)
    assert await make_driver(made).call(target)


# -------------------------------------------------------------------- advice


@pytest.mark.parametrize(
    ("function", "text"),
    [
        (lambda: asyncio.to_thread(time.sleep, 0), "asyncio.to_thread"),
        (lambda: asyncio.open_connection("localhost", 1), "a network connection"),
        (lambda: asyncio.create_subprocess_exec("true"), "a subprocess"),
        (lambda: asyncio.get_running_loop().getaddrinfo("localhost", 1), "a network connection"),
    ],
)
async def test_io_in_a_handler_is_refused_with_advice_and_location(
    make_driver: MakeDriver, function: Callable[[], Any], text: str
) -> None:
    async def handler(ctx: Context) -> None:
        await function()

    made, target = service(handler)
    error = await failure(make_driver(made), target)
    assert text in error.message
    assert "wrap this in ctx.run" in error.message
    assert "test_advice.py:" in error.message


async def test_as_completed_with_bare_coroutines_is_refused(make_driver: MakeDriver) -> None:
    async def handler(ctx: Context) -> None:
        async def late(n: int) -> None:
            await ctx.sleep(n)

        coroutines = [late(1), late(2)]
        try:
            for each in asyncio.as_completed(coroutines):
                await each
        finally:
            for coroutine in coroutines:
                coroutine.close()

    made, target = service(handler)
    error = await failure(make_driver(made), target)
    assert "asyncio.as_completed takes coroutines in any order" in error.message
    assert "test_advice.py:" in error.message


async def test_awaiting_a_future_that_cannot_complete_is_reported(make_driver: MakeDriver) -> None:
    async def handler(ctx: Context) -> None:
        await asyncio.get_running_loop().create_future()

    made, target = service(handler)
    error = await failure(make_driver(made), target)
    assert "the handler waits for something that will never come" in error.message
    assert "test_advice.py:" in error.message
    assert "in handler" in error.message


async def test_awaiting_a_future_of_another_loop_is_reported(make_driver: MakeDriver) -> None:
    foreign: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    async def handler(ctx: Context) -> None:
        await foreign

    made, target = service(handler)
    error = await failure(make_driver(made), target)
    assert "wrap this in ctx.run" in error.message
    assert "test_advice.py" in error.stacktrace


async def test_await_in_a_plain_handler_is_explained(make_driver: MakeDriver) -> None:
    async def sleeps(ctx: Context) -> None:
        await ctx.sleep(1)

    def handler(ctx: Context) -> None:
        asyncio.run(sleeps(ctx))

    made, target = service(handler)
    assert "waits with .result()" in (await failure(make_driver(made), target)).message


async def test_error_location_is_in_user_code_not_in_the_library(make_driver: MakeDriver) -> None:
    async def handler(ctx: Context) -> None:
        await anyio.getaddrinfo("localhost", 1)

    made, target = service(handler)
    error = await failure(make_driver(made), target)
    assert "test_advice.py:" in error.message


async def test_busy_polling_handler_fails_with_advice(make_driver: MakeDriver, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise it would block the whole process forever."""
    monkeypatch.setattr("holdfast._handler.runners.loop.BUSY_LOOP_SECONDS_MAX", 0.2)

    async def handler(ctx: Context) -> None:
        future: Future[None] = ctx.sleep(1)
        while not future.done():  # noqa: ASYNC110 - the mistake that is to be found
            await asyncio.sleep(0)

    made, target = service(handler)
    error = await failure(make_driver(made), target)
    assert "without awaiting a durable operation" in error.message
    assert "test_advice.py:" in error.message


async def test_self_cancellation_is_reported_with_a_likely_cause(make_driver: MakeDriver) -> None:
    async def handler(ctx: Context) -> None:
        task = asyncio.current_task()
        assert task is not None
        task.cancel()
        await ctx.sleep(1)

    made, target = service(handler)
    error = await failure(make_driver(made), target)
    assert "the handler was cancelled by its own code" in error.message
    assert ("before Python 3.13 asyncio.timeout raises that" in error.message) == (sys.version_info < (3, 13))


class SteppedWatch:
    """Replaces a watchdog's clock and its event, so that the test decides when it polls."""

    def __init__(self) -> None:
        self._now = 1.0
        self._waits, self._wakes = threading.Semaphore(0), queue.SimpleQueue[bool]()

    def monotonic(self) -> float:
        return self._now

    def wait(self, seconds: float) -> bool:
        self._waits.release()
        return self._wakes.get()

    def set(self) -> None:
        self._wakes.put(True)

    def poll_after(self, *intervals: float) -> None:
        """Block the loop while the watchdog polls once after each interval."""
        self._waits.acquire()
        for seconds in intervals:
            self._now += seconds
            self._wakes.put(False)
            self._waits.acquire()
        self._waits.release()


@pytest.fixture
async def watch(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[SteppedWatch]:
    stepped = SteppedWatch()
    monkeypatch.setattr(blocked_loop, "time", stepped)
    monkeypatch.setattr(blocked_loop, "Event", lambda: stepped)
    monkeypatch.setattr(blocked_loop, "POLL_INTERVAL_SECONDS", 0)  # The loop ticks whenever it runs.
    with closing(blocked_loop.BlockedLoopWatch(asyncio.get_running_loop())):
        yield stepped


async def test_code_that_blocks_the_event_loop_is_named_in_the_log(
    watch: SteppedWatch, caplog: pytest.LogCaptureFixture
) -> None:
    for _ in range(10):
        watch.poll_after(0.5)
        await asyncio.sleep(0.001)
    assert not caplog.records, "waiting is not blocking"
    watch.poll_after(0, *[0.5] * 10)
    (record,) = caplog.records
    assert "the event loop is blocked for 2.0 s" in record.getMessage()
    assert "test_advice.py:" in record.getMessage()
    assert "in poll_after" in record.getMessage()


@pytest.mark.parametrize("intervals", [(0.4, 1.9), (1.5, 1.5), (60, 0.5)])
async def test_a_pause_of_the_whole_process_is_not_blamed_on_the_event_loop(
    watch: SteppedWatch, caplog: pytest.LogCaptureFixture, intervals: tuple[float, ...]
) -> None:
    watch.poll_after(*intervals)
    assert not caplog.records
