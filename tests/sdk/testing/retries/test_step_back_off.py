"""A step's back-off delays only that step, and lasts its full time whatever happens to the attempt."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from holdfast import Context, Limit, RetryPolicy, Service, TerminalError
from holdfast.testing import Engine
from holdfast_partition_processor.machine.invocation.queries import events_of
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model.invocation import Status
from tests.sdk.testing.step_tools import pass_time, row_of, submit

LIMITS = pytest.mark.parametrize("options", [{}, {"limit": Limit(5, "bank")}], ids=["unlimited", "limited"])


class Program:
    """Runs ``body`` as a handler, and records when it is replayed and when its failing steps run."""

    def __init__(self, body: Callable[[Context], Awaitable[object]], replay: str = "never", **options) -> None:
        service = Service("worker")
        self.replays = 0
        self.executions: dict[str, list[float]] = {}

        @service.handler(journal_retention="1d", **options)
        async def do(ctx: Context) -> object:
            self.replays += 1
            return await body(ctx)

        @service.handler
        async def slow(ctx: Context) -> None:
            await ctx.sleep(5)

        self.do, self.slow = do, slow
        self.engine = Engine([service], replay=replay)
        self._start = self.engine.now

    @property
    def seconds(self) -> float:
        return round((self.engine.now - self._start).total_seconds(), 1)

    def step(self, ctx: Context, interval: float, failures: int = 1, name: str = "a"):
        async def work() -> None:
            times = self.executions.setdefault(name, [])
            times.append(self.seconds)
            if len(times) <= failures:
                raise ConnectionError(f"{name} is down")

        return ctx.step(name=name, retry=RetryPolicy(initial_interval=interval, max_interval=interval, factor=1))(work)


@LIMITS
@pytest.mark.parametrize("replay", ["never", "always"])
async def test_a_timeout_around_a_step_fires_during_its_back_off(options, replay) -> None:
    async def body(ctx: Context) -> None:
        try:
            async with asyncio.timeout(2):
                await program.step(ctx, 15)
        except TimeoutError:
            fired.append(program.seconds)
            await ctx.sleep(30)

    fired = []
    program = Program(body, replay, **options)
    async with program.engine as engine:
        await engine.call(program.do)
        assert (fired[0], program.seconds, program.executions) == (2, 32, {"a": [0]})


@LIMITS
@pytest.mark.parametrize("event", ["sleep", "call", "signal"])
async def test_another_task_continues_during_the_back_off(options, event) -> None:
    async def body(ctx: Context) -> float:
        async def now() -> float:
            return program.seconds

        step = program.step(ctx, 60)  # It is retried although nothing awaits it yet.
        if event == "signal":
            await ctx.signal("go", str)
        else:
            await (ctx.sleep(5) if event == "sleep" else ctx.call(program.slow))
        seen = await ctx.run(now)
        await step
        return seen

    program = Program(body, **options)
    async with program.engine as engine:
        handle = await engine.send(program.do)
        await engine.advance(5)
        await engine.signal(handle.id, "go", "now")
        await engine.advance(10)
        row = row_of(engine, handle.id)
        assert (row.status, row.retry_count, row.permits_held) == (Status.BACKING_OFF, 1, 0)
        assert row.last_failure.related_name == "a"
        assert [event.then for event in events_of(engine._driver.node.storage, row.id)] == [Status.BACKING_OFF]
        assert await handle.result() == 5
        assert program.executions == {"a": [0, 60]}


@LIMITS
async def test_a_step_that_is_not_awaited_is_retried_on_time(options) -> None:
    async def body(ctx: Context) -> None:
        step = program.step(ctx, 60, failures=2)
        await ctx.sleep(600)
        await step

    program = Program(body, **options)
    async with program.engine as engine:
        await engine.call(program.do)
        assert program.executions == {"a": [0, 60, 120]}


@LIMITS
async def test_each_step_keeps_its_own_back_off(options) -> None:
    program = Program(lambda ctx: asyncio.gather(program.step(ctx, 20, 2), program.step(ctx, 100, name="b")), **options)
    async with program.engine as engine:
        await engine.call(program.do)
        assert program.executions == {"a": [0, 20, 40], "b": [0, 100]}


async def test_a_signal_that_is_not_awaited_replays_nothing() -> None:
    program = Program(lambda ctx: program.step(ctx, 60))
    async with program.engine as engine:
        handle = await engine.send(program.do)
        await engine.advance(1)
        await engine.signal(handle.id, "other", "ignored")
        await engine.advance(1)
        assert (row_of(engine, handle.id).status, program.replays) == (Status.BACKING_OFF, 1)


@LIMITS
async def test_a_busy_task_is_not_replayed_at_each_wait_and_uses_up_no_attempts(options) -> None:
    async def body(ctx: Context) -> None:
        step = program.step(ctx, 600)
        for seconds in [0.5] * 50 + [10] * 5:
            await ctx.sleep(seconds)
        await step

    program = Program(body, retry=RetryPolicy(max_attempts=2), **options)
    async with program.engine as engine:
        await engine.call(program.do)
        assert program.executions == {"a": [0, 600]}
        assert program.replays <= 8


async def test_steps_that_fail_together_under_a_limit_are_retried_in_one_attempt() -> None:
    def body(ctx: Context):
        return asyncio.gather(*[program.step(ctx, 10 + number / 10, name=str(number)) for number in range(20)])

    program = Program(body, limit=Limit(5, "bank"))
    async with program.engine as engine:
        await engine.call(program.do)
        assert program.replays == 2


@LIMITS
@pytest.mark.parametrize("part", ["node", "app"])
@pytest.mark.parametrize("interval", [2.5, 60])
async def test_a_crash_does_not_shorten_the_back_off(options, part, interval) -> None:
    program = Program(lambda ctx: program.step(ctx, interval), **options)
    async with program.engine as engine:
        handle = await engine.send(program.do)
        await pass_time(engine, 0.2)
        await engine.crash(part)
        await handle.result()
        assert program.executions == {"a": [0, interval]}


async def test_resuming_retries_at_once_and_pausing_holds_the_timers() -> None:
    program = Program(lambda ctx: asyncio.gather(program.step(ctx, 600), ctx.sleep(5)))
    async with program.engine as engine:
        handle = await engine.send(program.do)
        await engine.advance(1)
        submit(engine, c.PauseInvocation, handle.id)
        await engine.advance(9)
        assert (row_of(engine, handle.id).status, program.replays) == (Status.PAUSED, 1)
        submit(engine, c.ResumeInvocation, handle.id)
        await handle.result()
        assert program.executions == {"a": [0, 10]}


async def test_cancelling_ends_a_long_back_off() -> None:
    program = Program(lambda ctx: program.step(ctx, 600))
    async with program.engine as engine:
        handle = await engine.send(program.do)
        await engine.advance(1)
        await engine.cancel(handle.id)
        with pytest.raises(TerminalError, match="cancelled"):
            await handle.result()
        assert (program.seconds, program.executions) == (1, {"a": [0]})


async def test_a_plain_handler_continues_during_the_back_off() -> None:
    service, executions = Service("worker"), []

    def fails() -> None:
        executions.append(None)
        raise ConnectionError

    @service.handler
    def do(ctx: Context) -> None:
        ctx.step(retry=RetryPolicy(initial_interval=60))(fails)
        ctx.sleep(5).result()

    async with Engine([service], replay="never") as engine:
        start = engine.now
        await engine.call(do)
        assert (round((engine.now - start).total_seconds()), len(executions)) == (5, 1)
