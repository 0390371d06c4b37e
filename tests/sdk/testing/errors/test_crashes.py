"""Who uses up attempts when an app crashes, and how its suspects are kept apart."""

from __future__ import annotations

import asyncio
from collections import Counter
from functools import partial

import pytest

from holdfast import Context, RetryPolicy, Service, TerminalError
from holdfast.testing import Engine
from holdfast_partition_processor.model.invocation import Status
from tests.cluster.explaining import explain_in
from tests.sdk.testing.step_tools import pass_time, row_of
from tests.waiting import until

TICKS = 30
"""The loop iterations after which a poison input crashes the app. A healthy job takes twice as many."""


class Jobs:
    """A service whose step crashes the app if its input starts with "poison"."""

    def __init__(self, step: RetryPolicy | None = None, **options) -> None:
        self.begun = Counter[str]()
        self.service = Service("jobs")

        async def outcome_of(ctx: Context, name: str) -> str:
            try:
                return await ctx.step(retry=step, name="convert")(self.convert, name)
            except TerminalError as error:
                return str(error)

        @self.service.handler(**options)
        async def run(ctx: Context, name: str) -> str:
            return await outcome_of(ctx, name)

        @self.service.handler(**options)
        async def fan_out(ctx: Context, names: list[str]) -> list[str]:
            return await asyncio.gather(*(outcome_of(ctx, name) for name in names))

        @self.service.handler
        async def batch(ctx: Context, names: list[str]) -> list[str]:
            async def outcome(name: str) -> str:
                try:
                    return await ctx.call(run, name)
                except TerminalError:
                    return "killed"

            return await asyncio.gather(*map(outcome, names))

        self.run, self.fan_out, self.batch = run, fan_out, batch

    async def convert(self, name: str) -> str:
        self.begun[name] += 1
        for tick in range(2 * TICKS):
            if tick == TICKS and name.startswith("poison"):
                self.engine._driver.app.crash()
            await asyncio.sleep(0)
        return "done"

    async def __aenter__(self) -> Engine:
        self.engine = await Engine([self.service], replay="never").__aenter__()
        self.engine._driver.app.steps.isolation.keeps_apart = True
        return self.engine

    async def __aexit__(self, *error) -> None:
        await self.engine.__aexit__(*error)


def why(engine: Engine, invocation_id: str) -> str:
    return "\n".join(cause.text for cause in explain_in(engine, invocation_id).invocations[0].causes)


@pytest.mark.parametrize("max_attempts", [1, 2, 3, 6])
async def test_a_step_that_crashes_its_app_gives_up_after_its_own_attempts(max_attempts) -> None:
    jobs = Jobs(RetryPolicy(max_attempts=max_attempts), retry=RetryPolicy(max_attempts=2))
    async with jobs as engine:
        assert "crashed" in await engine.call(jobs.run, "poison")
    assert jobs.begun == {"poison": max_attempts}


async def test_crashes_end_with_the_duration_of_a_steps_policy() -> None:
    jobs = Jobs(RetryPolicy(max_duration=30))
    async with jobs as engine:
        assert "crashed" in await engine.call(jobs.run, "poison")
    assert 2 < jobs.begun["poison"] < 10


@pytest.mark.parametrize("max_attempts", [1, 2, 4])
@pytest.mark.parametrize("step", [None, RetryPolicy(max_attempts=float("inf"))])
async def test_without_limits_of_the_step_the_handlers_policy_ends_the_crashes(max_attempts, step) -> None:
    jobs = Jobs(step, retry=RetryPolicy(max_attempts=max_attempts))
    async with jobs as engine:
        handle = await engine.send(jobs.run, "poison")
        await engine.advance(3_600)
        assert (row_of(engine, handle.id).status, jobs.begun["poison"]) == (Status.PAUSED, max_attempts)
        assert "its step 'convert' is the likely cause" in why(engine, handle.id)


@pytest.mark.parametrize("max_attempts", [1, 2, 4])
@pytest.mark.parametrize("names", [["poison", "a", "b", "c"], ["a", "poison", "b", "poison2", "c"]])
async def test_poison_inputs_get_no_healthy_job_killed(max_attempts, names) -> None:
    jobs = Jobs(retry=RetryPolicy(max_attempts=max_attempts), on_max_attempts="kill")
    async with jobs as engine:
        results = await engine.call(jobs.batch, names)
    assert results == ["killed" if name.startswith("poison") else "done" for name in names]
    assert jobs.begun["poison"] == max(2, max_attempts)


@pytest.mark.parametrize("handler", ["batch", "fan_out"])
@pytest.mark.parametrize("max_attempts", [1, 2, 3])
async def test_only_the_step_that_crashes_gives_up(handler, max_attempts) -> None:
    jobs = Jobs(RetryPolicy(max_attempts=max_attempts))
    async with jobs as engine:
        results = await engine.call(getattr(jobs, handler), ["a", "poison", "b"])
    assert [result == "done" for result in results] == [True, False, True]
    assert jobs.begun["poison"] == max(2, max_attempts)


async def test_the_count_of_crashes_outlives_the_leader() -> None:
    jobs = Jobs(RetryPolicy(max_attempts=3))
    async with jobs as engine:
        handle = await engine.send(jobs.run, "poison")
        while jobs.begun["poison"] < 3:
            await until(lambda: row_of(engine, handle.id).status is Status.BACKING_OFF)
            assert "suspect" in why(engine, handle.id)
            await engine.crash("node")
            before = jobs.begun["poison"]
            while jobs.begun["poison"] == before:
                await pass_time(engine, 0.5)
        assert "failed 3 times" in await handle.result()
    assert jobs.begun == {"poison": 3}


async def test_a_handler_whose_own_code_crashes_is_blamed_and_its_neighbours_are_not() -> None:
    jobs, replays = Jobs(retry=RetryPolicy(max_attempts=1), on_max_attempts="kill"), []

    @jobs.service.handler(retry=RetryPolicy(max_attempts=3))
    async def parse(ctx: Context) -> None:
        replays.append(1)
        served = engine._driver.app._served.values()
        for each in served:
            if (flush := each.session.take()) is not None:  # A real process has flushed before this handler began.
                loop.call_soon(engine._driver.app._process.run, partial(each.node.receive, flush))
            each.session.take = lambda: None  # Nothing leaves the process any more.
        loop.call_soon(engine._driver.app.crash)

    async def convert(name: str) -> str:
        jobs.begun[name] += 1
        if not replays:
            await asyncio.Event().wait()
        return "done"

    loop, jobs.convert = asyncio.get_running_loop(), convert
    async with jobs as engine:
        healthy = await engine.send(jobs.run, "a")
        await until(lambda: jobs.begun["a"])
        handle = await engine.send(parse)
        for _ in range(60):  # In small steps, because the crash follows the handler by one iteration of the loop.
            await pass_time(engine, 0.5)
        assert (row_of(engine, handle.id).status, len(replays)) == (Status.PAUSED, 3)
        assert "its handler is the likely cause of 3 crashes" in why(engine, handle.id)
        assert await healthy.result() == "done"


async def test_after_the_loss_of_a_machine_long_steps_do_not_wait_for_each_other_for_long() -> None:
    jobs, go = Jobs(RetryPolicy(max_attempts=1)), asyncio.Event()

    async def convert(name: str) -> str:
        jobs.begun[name] += 1
        await go.wait()
        return "done"

    jobs.convert = convert
    async with jobs as engine:
        handles = [await engine.send(jobs.run, str(number)) for number in range(30)]
        await until(lambda: jobs.begun.total() == 30)
        for crashes, apart_seconds, all_seconds in ((1, 3, 7), (2, 15, 35)):
            await engine.crash()
            await pass_time(engine, apart_seconds)
            assert jobs.begun.total() == 30 * crashes + 1
            await pass_time(engine, all_seconds)
            assert jobs.begun.total() == 30 * (crashes + 1)
        go.set()
        assert [await handle.result() for handle in handles] == ["done"] * 30
        assert not any(row_of(engine, handle.id).suspicion for handle in handles)


async def test_a_known_culprit_runs_beside_no_step_that_runs_at_most_once() -> None:
    jobs, paying, cut_off = Jobs(RetryPolicy(max_attempts=4)), set(), []
    convert = jobs.convert

    async def pay(number: int) -> None:
        paying.add(number)
        try:
            for _ in range(8 * TICKS):
                await asyncio.sleep(0)
        finally:
            paying.discard(number)

    @jobs.service.handler
    async def pay_out(ctx: Context, number: int) -> None:
        await ctx.step(at_most_once=True)(pay, number)

    async def convert_amid_payouts(name: str) -> str:
        if jobs.begun[name] >= 2:  # The second crash has shown the culprit.
            payouts.append(await jobs.engine.send(pay_out, len(payouts)))
            for _ in range(4 * TICKS):
                await asyncio.sleep(0)
            cut_off.extend(paying)
        return await convert(name)

    jobs.convert, payouts = convert_amid_payouts, []
    async with jobs as engine:
        assert "crashed" in await engine.call(jobs.run, "poison")
        for payout in payouts:
            await payout.result()
    assert (len(payouts), cut_off) == (2, [])
