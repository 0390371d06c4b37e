"""A failed step is retried within its attempt, and its failures are recorded."""

from __future__ import annotations

import asyncio
from collections import Counter
from contextvars import ContextVar

import pytest

from holdfast import Context, Limit, RetryableError, RetryPolicy, Service, TerminalError
from holdfast.testing import Engine
from holdfast_partition_processor.machine.invocation.queries import events_of
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model.invocation import Status
from holdfast_partition_processor.model.limits import flow
from tests.sdk.testing.limit_tools import set_rule
from tests.sdk.testing.step_tools import pass_time, row_of, submit
from tests.waiting import until

SOON = {"initial_interval": 0.1, "factor": 1.0}


class Program:
    """A handler that runs steps concurrently. ``failures`` has the number of times that each one fails."""

    def __init__(self, failures: dict[str, int], step: dict | None = None, **options) -> None:
        self.service, self.replays, self.executions = Service("worker"), 0, Counter()
        self.slow = asyncio.Event()

        async def work(name: str) -> str:
            self.executions[name] += 1
            if name == "slow":
                await self.slow.wait()
            if self.executions[name] <= failures[name]:
                raise ConnectionError(f"{name} is down")
            return name

        @self.service.handler(**{"retry": RetryPolicy(**SOON), "journal_retention": "1d", **options})
        async def do(ctx: Context) -> list[str]:
            self.replays += 1
            return await asyncio.gather(*[ctx.step(name=name, **(step or {}))(work, name) for name in failures])

        self.do = do

    def engine(self) -> Engine:
        return Engine([self.service], replay="never")


async def test_a_failure_is_recorded_and_replays_nothing() -> None:
    program = Program({"a": 3})
    async with program.engine() as engine:
        handle = await engine.send(program.do)
        await engine.advance(0.15)
        row = row_of(engine, handle.id)
        assert (row.status, row.retry_count, row.last_failure.related_name) == (Status.INVOKED, 2, "a")
        assert await handle.result() == ["a"]
        row = row_of(engine, handle.id)
        assert (program.replays, row.attempt, row.retry_count) == (1, 1, 0)
        events = events_of(engine._driver.node.storage, row.id)
        assert [event.failure.message for event in events] == ["ConnectionError: a is down"] * 3


async def test_a_long_back_off_ends_the_attempt() -> None:
    program = Program({"a": 4}, retry=RetryPolicy())
    async with program.engine() as engine:
        handle = await engine.send(program.do)
        await engine.advance(2.1)
        row = row_of(engine, handle.id)
        assert (row.status, row.retry_count, program.replays) == (Status.BACKING_OFF, 3, 1)
        assert await handle.result() == ["a"]


@pytest.mark.parametrize("crash", [None, "node"])
@pytest.mark.parametrize("names", ["a", "abc"])
@pytest.mark.parametrize(("then", "status"), [("pause", Status.PAUSED), ("kill", Status.COMPLETED)])
async def test_the_handlers_policy_ends_the_retries(crash, names, then, status) -> None:
    program = Program(dict.fromkeys(names, 99), retry=RetryPolicy(**SOON, max_attempts=5), on_max_attempts=then)
    async with program.engine() as engine:
        handle = await engine.send(program.do)
        await engine.advance(0.15)
        if crash:
            await engine.crash(crash)
        await engine.advance(10)
        row = row_of(engine, handle.id)
        assert (row.status, row.retry_count + (then == "kill")) == (status, 5)
        assert max(program.executions.values()) == 5


async def test_each_steps_own_attempts_survive_a_crash() -> None:
    program = Program({"a": 99, "b": 2, "c": 1}, {"retry": RetryPolicy(**SOON, max_attempts=6)})
    async with program.engine() as engine:
        handle = await engine.send(program.do)
        await engine.advance(0.35)
        await engine.crash("node")
        with pytest.raises(TerminalError, match="failed 6 times"):
            await handle.result()
        assert program.executions == {"a": 6, "b": 3, "c": 2}


@pytest.mark.parametrize("crashes", [1, 2])
@pytest.mark.parametrize("names", ["a", "ab"])
async def test_a_crash_between_retries_is_not_an_execution(names, crashes) -> None:
    program = Program(dict.fromkeys(names, 99), {"retry": RetryPolicy(initial_interval=0.7, factor=1, max_attempts=7)})
    async with program.engine() as engine:
        handle = await engine.send(program.do)
        for _ in range(crashes):
            await engine.advance(0.3)
            await engine.crash("app")
        with pytest.raises(TerminalError, match="failed 7 times"):
            await handle.result()
        assert program.executions["a"] == 7


async def test_a_crash_counts_only_for_the_steps_that_were_running() -> None:
    service, executions, hanging = Service("worker"), Counter(), set()

    async def fails(name: str, hangs_at: int) -> None:
        executions[name] += 1
        if executions[name] == hangs_at:
            hanging.add(name)
            await asyncio.Event().wait()
        raise ConnectionError(name)

    @service.handler
    async def do(ctx: Context) -> None:
        soon = ctx.step(retry=RetryPolicy(**SOON, max_attempts=4))
        late = ctx.step(retry=RetryPolicy(initial_interval=30, max_attempts=4))
        steps = soon(fails, "first", 1), soon(fails, "retried", 2), late(fails, "waiting", 0)
        await asyncio.gather(*steps, return_exceptions=True)

    async with Engine([service], replay="never") as engine:
        handle = await engine.send(do)
        await pass_time(engine, 1)
        assert hanging == {"first", "retried"}
        await engine.crash("app")
        await handle.result()
        assert executions == {"first": 4, "retried": 4, "waiting": 4}


async def test_a_steps_elapsed_time_survives_a_crash() -> None:
    program = Program({"a": 99}, {"retry": RetryPolicy(**SOON, max_duration=1)})
    async with program.engine() as engine:
        began, handle = engine.now, await engine.send(program.do)
        await engine.advance(0.75)
        await engine.crash("app")
        with pytest.raises(TerminalError):
            await handle.result()
        assert 1 <= (engine.now - began).total_seconds() < 1.2


@pytest.mark.parametrize(("interval", "limit", "executions"), [(15, 2, 2), (10, 35, 5), (0.4, 1, 4)])
async def test_the_last_back_off_ends_with_max_duration(interval, limit, executions) -> None:
    program = Program({"a": 99}, {"retry": RetryPolicy(initial_interval=interval, factor=1, max_duration=limit)})
    async with program.engine() as engine:
        began = engine.now
        with pytest.raises(TerminalError, match=f"failed {executions} times"):
            await engine.call(program.do)
        assert (engine.now - began).total_seconds() == pytest.approx(limit, abs=0.05)


@pytest.mark.parametrize(("after", "executions"), [(4, 3), (3600, 1)])
async def test_a_step_gives_up_if_the_delay_that_it_asks_for_exceeds_max_duration(after, executions) -> None:
    service = Service("worker")

    async def busy() -> None:
        raise RetryableError("busy", after=after)

    @service.handler
    async def do(ctx: Context) -> None:
        await ctx.step(retry=RetryPolicy(max_duration=10))(busy)

    async with Engine([service]) as engine:
        began = engine.now
        with pytest.raises(TerminalError, match=f"failed {executions} times"):
            await engine.call(do)
        assert (engine.now - began).total_seconds() < 10


async def test_many_steps_that_fail_once_do_not_use_up_the_attempts() -> None:
    program = Program(dict.fromkeys(map(str, range(50)), 1), retry=RetryPolicy(**SOON, max_attempts=3))
    async with program.engine() as engine:
        handle = await engine.send(program.do)
        await engine.settle()
        await engine.crash("app")
        assert len(await handle.result()) == 50


async def test_an_exhausted_step_waits_for_its_running_sibling() -> None:
    program = Program({"a": 99, "slow": 0}, retry=RetryPolicy(**SOON, max_attempts=3))
    async with program.engine() as engine:
        handle = await engine.send(program.do)
        await pass_time(engine, 5)
        assert row_of(engine, handle.id).status is Status.INVOKED
        program.slow.set()
        await until(lambda: row_of(engine, handle.id).status is Status.PAUSED)
        submit(engine, c.ResumeInvocation, handle.id)
        await engine.advance(5)
        assert program.executions == {"a": 6, "slow": 1}


@pytest.mark.parametrize("failures", [{"a": 3}, {"a": 3, "b": 3}, {"a": 3, "slow": 0}])
async def test_pause_stops_the_retries(failures) -> None:
    program = Program(failures)
    async with program.engine() as engine:
        handle = await engine.send(program.do)
        await pass_time(engine, 0.05)
        submit(engine, c.PauseInvocation, handle.id)
        await pass_time(engine, 2)
        program.slow.set()
        await until(lambda: row_of(engine, handle.id).status is Status.PAUSED)
        assert program.executions["a"] == 1
        submit(engine, c.ResumeInvocation, handle.id)
        assert await handle.result() == list(failures)
        assert program.executions == {name: count + 1 for name, count in failures.items()}


async def test_cancel_stops_the_retries() -> None:
    program = Program({"a": 99})
    async with program.engine() as engine:
        handle = await engine.send(program.do)
        await engine.settle()
        await engine.cancel(handle.id)
        with pytest.raises(TerminalError, match="cancelled"):
            await handle.result()
        await engine.advance(5)
        assert program.executions == {"a": 1}


@pytest.mark.parametrize("names", ["a", "ab"])
@pytest.mark.parametrize(
    ("step", "handler", "rule"),
    [({"limit": Limit(5, "bank")}, {}, "bank"), ({}, {"limit": Limit(5, "bank")}, "bank"), ({}, {}, "worker/do")],
)
async def test_a_limit_of_zero_stops_the_retries(names, step, handler, rule) -> None:
    program = Program(dict.fromkeys(names, 3), step, **handler)
    async with program.engine() as engine:
        handle = await engine.send(program.do)
        await engine.settle()
        set_rule(engine, rule, flow.Limit(at_once=0))
        await engine.advance(30)
        assert program.executions == dict.fromkeys(names, 1)
        set_rule(engine, rule, None)
        assert await handle.result() == list(names)


@pytest.mark.parametrize("sibling_ends", [False, True])
@pytest.mark.parametrize(("handler", "rule"), [({"limit": Limit(5, "bank")}, "bank"), ({}, "worker/do")])
async def test_a_limit_of_zero_stops_the_retries_beside_a_running_step(handler, rule, sibling_ends) -> None:
    program = Program({"a": 3, "slow": 0}, **handler)
    async with program.engine() as engine:
        handle = await engine.send(program.do)
        await pass_time(engine, 0.05)
        set_rule(engine, rule, flow.Limit(at_once=0))
        await pass_time(engine, 10)
        if sibling_ends:
            program.slow.set()
            await pass_time(engine, 5)
            assert row_of(engine, handle.id).status is Status.LIMITED
        assert program.executions == {"a": 1, "slow": 1}
        set_rule(engine, rule, None)
        await pass_time(engine, 5)
        assert program.executions == {"a": 4, "slow": 1}
        program.slow.set()
        assert await handle.result() == ["a", "slow"]


@pytest.mark.parametrize("on", ["step", "handler"])
async def test_each_retry_counts_for_a_rate(on) -> None:
    limit = {"limit": Limit(rate="2/min", name="bank")}
    program = Program({"a": 99}, limit) if on == "step" else Program({"a": 99}, **limit)
    async with program.engine() as engine:
        await engine.send(program.do)
        await engine.advance(55)
        assert program.executions == {"a": 2}


async def test_an_abandoned_step_is_not_retried() -> None:
    service, executions = Service("worker"), []

    async def fails() -> None:
        executions.append(None)
        raise RetryableError("later", after=2)

    @service.handler
    async def do(ctx: Context) -> str:
        try:
            async with asyncio.timeout(1):
                await ctx.run(fails)
        except TimeoutError:
            await ctx.sleep(10)
        return "gave up"

    async with Engine([service], replay="never") as engine:
        assert await engine.call(do) == "gave up"
        assert len(executions) == 1


@pytest.mark.parametrize("options", [{}, {"timeout": 60}])
@pytest.mark.parametrize("in_thread", [False, True])
async def test_a_retry_starts_with_the_handlers_context_variables(in_thread, options) -> None:
    service, variable, seen = Service("worker"), ContextVar("variable"), []

    def fails() -> None:
        seen.append(variable.get())
        variable.set("step")
        if len(seen) < 3:
            raise ConnectionError

    async def fails_async() -> None:
        fails()

    @service.handler
    async def do(ctx: Context) -> None:
        variable.set("handler")
        await ctx.step(**options)(fails if in_thread else fails_async)

    async with Engine([service], replay="never") as engine:
        await engine.call(do)
    assert seen == ["handler"] * 3
