"""An attempt that fails lets its running steps end first."""

from __future__ import annotations

import asyncio
import threading

import pytest

from holdfast import Context, Limit, RetryableError, Service, TerminalError, emit, step_cancelled
from holdfast.testing import Engine
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model.invocation import Status
from tests.sdk.testing.gated_steps import Gate, interrupt, lose_frames, start
from tests.sdk.testing.limit_tools import usage
from tests.sdk.testing.step_tools import pass_time, row_of, submit
from tests.waiting import until


class Flaky:
    """Raises ``error`` once."""

    def __init__(self, error: Exception | None = None) -> None:
        self.error = error or ConnectionError("the provider is down")
        self.has_failed = False

    def __call__(self) -> None:
        if not self.has_failed:
            self.has_failed = True
            raise self.error

    async def step(self) -> None:
        self()

    async def after_sleep(self, ctx: Context) -> None:
        await ctx.sleep(1)
        self()


def failing_beside(function, flaky: Flaky, form: str = "future", **options):
    service = Service("worker")

    @service.handler
    async def do(ctx: Context) -> str:
        async def work() -> str:
            return await ctx.step(**options)(function)

        if form == "gather":
            return (await asyncio.gather(work(), flaky.after_sleep(ctx)))[0]
        if form == "group":
            async with asyncio.TaskGroup() as group:
                task = group.create_task(work())
                group.create_task(flaky.after_sleep(ctx))
            return task.result()
        future = ctx.step(**options)(function)
        if form == "step":
            await ctx.sleep(1)
            await ctx.run(flaky.step)
        else:
            await flaky.after_sleep(ctx)
        return await future

    return service, do


async def fail(engine: Engine, handler, gate: Gate, flaky: Flaky):
    handle = await start(engine, handler, gate)
    await pass_time(engine, 2)
    await until(lambda: flaky.has_failed)
    await pass_time(engine, 5)
    return handle


@pytest.mark.parametrize("at_most_once", [False, True])
@pytest.mark.parametrize(
    ("kind", "form"), [("waits", "future"), ("blocks", "future"), ("blocks", "gather"), ("waits", "group")]
)
async def test_a_step_outlives_an_exception_in_its_handler(kind, form, at_most_once) -> None:
    gate, flaky = Gate(), Flaky()
    service, do = failing_beside(getattr(gate, kind), flaky, form, at_most_once=at_most_once, limit=Limit(1, "bank"))
    async with Engine([service], replay="never") as engine:
        handle = await fail(engine, do, gate, flaky)
        assert usage(engine, "bank") == (1, 0)
        gate.open.set()
        assert (await handle.result(), gate.started, gate.stopped) == ("done", 1, 0)


async def test_a_result_outlives_a_node_that_is_lost_while_the_attempt_fails() -> None:
    gate, flaky = Gate(), Flaky()
    service, do = failing_beside(gate.waits, flaky, at_most_once=True)
    async with Engine([service], replay="never") as engine:
        handle = await fail(engine, do, gate, flaky)
        lose_frames(engine)
        gate.open.set()
        await until(lambda: gate.ended)
        await pass_time(engine, 0)
        await interrupt(engine, "node")
        assert (await handle.result(), gate.started) == ("done", 1)


async def test_a_step_outlives_the_exception_of_a_plain_handler() -> None:
    service, gate, flaky = Service("worker"), Gate(), Flaky()

    @service.handler
    def do(ctx: Context) -> str:
        future = ctx.run(gate.blocks)
        ctx.sleep(1).result()
        flaky()
        return future.result()

    async with Engine([service], replay="never") as engine:
        handle = await engine.send(do)
        await until(lambda: gate.started)
        while not flaky.has_failed:
            await pass_time(engine, 1)
        await until(lambda: all(each.session.is_blocked for each in engine._driver.app._served.values()))
        gate.open.set()
        assert (await handle.result(), gate.started, gate.stopped) == ("done", 1, 0)


async def test_a_pause_waits_for_the_other_steps_and_their_items() -> None:
    gate, flaky = Gate(), Flaky(RetryableError("call the bank", pause=True))

    async def tell() -> str:
        await gate.waits()
        await emit("late")
        return "done"

    service, do = failing_beside(tell, flaky, "step", at_most_once=True)
    async with Engine([service], replay="never") as engine:
        handle = await fail(engine, do, gate, flaky)
        assert row_of(engine, handle.id).status is Status.INVOKED
        gate.open.set()
        await until(lambda: row_of(engine, handle.id).status is Status.PAUSED)
        submit(engine, c.ResumeInvocation, handle.id)
        assert (await handle.result(), gate.started) == ("done", 1)
        assert [item async for item in handle.stream(str)] == ["late"]


@pytest.mark.parametrize("pause", [False, True])
@pytest.mark.parametrize("command", [c.Cancel, c.Kill])
async def test_cancel_and_kill_do_not_wait_for_the_step(command, pause) -> None:
    gate, flaky = Gate(), Flaky(RetryableError("later", pause=pause))
    service, do = failing_beside(gate.waits, flaky)
    async with Engine([service], replay="never") as engine:
        handle = await fail(engine, do, gate, flaky)
        assert gate.stopped == 0
        submit(engine, command, handle.id)
        await until(lambda: gate.stopped == 1)
        gate.open.set()
        with pytest.raises(TerminalError, match=r"cancelled|killed"):
            await handle.result()


async def test_a_step_that_has_not_begun_is_left_to_the_next_attempt() -> None:
    service, gate, flaky, limit, begun = Service("worker"), Gate(), Flaky(), Limit(1), []

    async def second() -> None:
        begun.append(len(runs))

    runs: list[None] = []

    @service.handler
    async def do(ctx: Context) -> None:
        runs.append(None)
        futures = [ctx.step(limit=limit, at_most_once=True)(function) for function in (gate.waits, second)]
        await flaky.after_sleep(ctx)
        await asyncio.gather(*futures)

    async with Engine([service], replay="never") as engine:
        handle = await fail(engine, do, gate, flaky)
        gate.open.set()
        await handle.result()
        assert (gate.started, begun) == (1, [2])


async def test_a_step_that_the_handler_gave_up_does_not_delay_the_retry() -> None:
    service, gate, flaky = Service("worker"), Gate(), Flaky()

    @service.handler
    async def do(ctx: Context) -> str:
        try:
            return await asyncio.wait_for(ctx.run(gate.waits), 1)
        except TimeoutError:
            flaky()
            return "too slow"

    async with Engine([service], replay="never") as engine:
        handle = await fail(engine, do, gate, flaky)
        assert (gate.stopped, await handle.result()) == (1, "too slow")


async def test_the_result_of_a_step_that_was_told_to_stop_is_not_recorded() -> None:
    service, gate, flaky, is_told = Service("worker"), Gate(), Flaky(), threading.Event()

    def export() -> str:
        gate.started += 1
        while gate.started == 1 and not step_cancelled():
            is_told.wait(0.001)
        is_told.set()
        gate.open.wait()
        return "partial" if gate.started == 1 else "whole"

    @service.handler
    async def do(ctx: Context) -> str:
        async def work() -> str:
            return await ctx.run(export)

        try:
            async with asyncio.TaskGroup() as group:
                task = group.create_task(work())
                group.create_task(flaky.after_sleep(ctx))
        finally:
            is_told.wait(10)
        return task.result()

    async with Engine([service], replay="never") as engine:
        handle = await fail(engine, do, gate, flaky)
        gate.open.set()
        assert await handle.result() == "whole"


@pytest.mark.parametrize("fails", ["before the step", "after the step"])
async def test_a_detached_step_outlives_a_failure_of_the_attempt_that_came_for_it(fails) -> None:
    service, gate, flaky = Service("worker"), Gate(), Flaky()

    @service.handler
    async def do(ctx: Context) -> str:
        if gate.started and fails == "before the step":
            flaky()
        future = ctx.run(gate.waits)
        if gate.started:
            flaky()
        return await future

    async with Engine([service], replay="never") as engine:
        handle = await start(engine, do, gate)
        await interrupt(engine, "node")
        while not flaky.has_failed:
            await pass_time(engine, 0.01)
        if fails == "before the step":  # The next attempt must be sent to this process.
            assert row_of(engine, handle.id).may_have_detached_steps
        await pass_time(engine, 5)
        gate.open.set()
        assert (await handle.result(), gate.started, gate.stopped) == ("done", 1, 0)
