"""What a handler, the log and operators see when retries are used up, and when a heartbeat timeout fires."""

from __future__ import annotations

import asyncio
import logging
import time

import pytest

from holdfast import (
    Context,
    OutcomeUnknown,
    RetryPolicy,
    Service,
    TerminalError,
    emit,
    heartbeat,
    record_progress,
    saga,
    step_cancelled,
)
from holdfast.interceptor import Interceptor
from holdfast.testing import Engine
from tests.sdk.testing.step_tools import detail_of

done: list[str] = []
THREE = RetryPolicy(max_attempts=3)


@pytest.fixture(autouse=True)
def _clean() -> None:
    done.clear()


def do(what: str) -> None:
    done.append(what)


def read_the_card() -> None:
    raise KeyError("card")


def ship() -> None:
    done.append("ship")
    read_the_card()


class Watch(Interceptor):
    async def handler(self, ctx, call, proceed):
        try:
            return await proceed()
        except TerminalError:
            await ctx.run(do, "intercepted")
            raise


def shop(on_max_attempts, fault: str = "step", **options):
    service = Service("shop", retry=THREE, on_max_attempts=on_max_attempts, **options)

    @service.handler
    async def order(ctx: Context) -> None:
        async with saga(ctx) as steps:
            steps.undo(*((ship,) if fault == "undo" else (do, "refund")))
            await ctx.run(do, "charge")
            match fault:
                case "step" | "undo":
                    await ctx.run(ship)
                case "own policy":
                    await ctx.step(retry=RetryPolicy(max_attempts=5))(ship)
                case "handler":
                    read_the_card()
                case "misuse":
                    await ctx.run(do)
                case "crash":
                    await ctx.run(asyncio.Event().wait)

    return service, order


@pytest.mark.parametrize("replay", ["always", "never"])
@pytest.mark.parametrize(
    ("fault", "executions", "text"),
    [("step", 3, "KeyError"), ("own policy", 5, "KeyError"), ("handler", 0, "KeyError"), ("misuse", 0, "arguments")],
)
async def test_fail_undoes_a_saga_and_reaches_interceptors(fault: str, executions: int, text: str, replay) -> None:
    service, order = shop("fail", fault, interceptors=[Watch()])
    async with Engine([service], replay=replay) as engine:
        with pytest.raises(TerminalError, match=text) as caught:
            await engine.call(order)
        assert done == ["charge", *["ship"] * executions, "refund", "intercepted"]
        assert (caught.value.code, caught.value.metadata) == (500, {})


async def test_fail_undoes_a_saga_whose_step_keeps_crashing_the_app() -> None:
    service, order = shop("fail", "crash")
    async with Engine([service]) as engine:
        handle = await engine.send(order)
        result = asyncio.ensure_future(handle.result())
        async with asyncio.timeout(60):
            while not result.done():
                await asyncio.sleep(0.01)
                if any(step.name == "wait" for step in engine._driver.app.steps.running):
                    await engine.crash()
        assert isinstance(result.exception(), TerminalError)
        assert done == ["charge", "refund"]


async def test_fail_reports_an_undo_that_also_uses_up_its_attempts() -> None:
    service, order = shop("fail", "undo")
    async with Engine([service]) as engine:
        with pytest.raises(TerminalError, match="could not be undone"):
            await engine.call(order)
        assert done == ["charge", *["ship"] * 6]


async def test_a_saga_under_kill_is_warned_of_once(caplog) -> None:
    service, order = shop("kill", "none")
    async with Engine([service]) as engine:
        await engine.call(order)
        await engine.call(order)
    assert sum('on_max_attempts="fail"' in record.getMessage() for record in caplog.records) == 1


@pytest.mark.parametrize(("policy", "fault"), [("pause", "own policy"), ("fail", "step"), ("kill", "step")])
async def test_a_step_that_gives_up_leaves_its_traceback(policy: str, fault: str, caplog) -> None:
    service, order = shop(policy, fault)
    async with Engine([service]) as engine:
        for _ in range(2):  # Repeated failures are otherwise logged in one line.
            caplog.clear()
            handle = await engine.send(order)
            await engine.advance("1m")
            [record] = [record for record in caplog.records if record.levelno == logging.ERROR]
            assert handle.id in record.getMessage()
            assert "in read_the_card" in logging.Formatter().format(record)
            detail = detail_of(engine, handle.id)
            assert "in read_the_card" in detail.stacktrace
            assert not detail.invocation.failure.metadata


async def test_the_traceback_is_kept_if_the_handler_goes_on_but_not_for_expected_errors(caplog) -> None:
    service = Service("s")

    def refuse() -> None:
        raise TerminalError("no")

    def verbose() -> None:
        raise ValueError("x" * 50_000)

    @service.handler
    async def work(ctx: Context) -> None:
        once = ctx.step(retry=RetryPolicy(max_attempts=1))
        steps = [ctx.run(refuse), ctx.step(raises=KeyError)(ship), once(verbose), ctx.step(at_most_once=True)(ship)]
        await asyncio.gather(*steps, return_exceptions=True)

    async with Engine([service]) as engine:
        handle = await engine.send(work)
        await handle.result()
        traces = "".join(entry.stacktrace for entry in detail_of(engine, handle.id).journal)
    assert (traces.count("Traceback"), "in verbose" in traces, "in read_the_card" in traces) == (2, True, True)
    assert sum(record.levelno == logging.ERROR for record in caplog.records) == 2


# ---------------------------------------------------------------- heartbeats, which count real time


async def run_step(function, **options):
    service = Service("s")

    @service.handler
    async def work(ctx: Context) -> int:
        return await ctx.step(**options)(function)

    async with Engine([service]) as engine:
        return await engine.call(work)


async def test_a_silent_execution_fails_and_is_retried() -> None:
    def transcode() -> int:
        done.append("began")
        heartbeat()
        while len(done) == 1 and not step_cancelled():
            time.sleep(0.01)
        return len(done)

    assert await run_step(transcode, heartbeat_timeout=0.2) >= 2


@pytest.mark.parametrize("report", [heartbeat, lambda: record_progress(1), lambda: emit(1)])
async def test_each_report_starts_the_time_again(report, monkeypatch) -> None:
    loop = asyncio.get_running_loop()
    real_time, skipped = loop.time, [0.0]
    monkeypatch.setattr(type(loop), "time", lambda _: real_time() + skipped[0])

    async def transcode() -> int:
        for _ in range(4):
            report()
            skipped[0] += 20
            await asyncio.sleep(0.001)
        done.append("survived")
        skipped[0] += 20
        await asyncio.Event().wait()
        return 1

    with pytest.raises(TerminalError, match="reported no progress for 30 s"):
        await run_step(transcode, heartbeat_timeout=30, retry=RetryPolicy(max_attempts=1))
    assert done == ["survived"]


async def test_heartbeats_do_not_extend_the_timeout_and_silence_makes_an_outcome_unknown() -> None:
    async def busy() -> int:
        while True:
            heartbeat()
            await asyncio.sleep(0.01)

    with pytest.raises(TerminalError, match=r"took longer than 0\.1 s"):
        await run_step(busy, heartbeat_timeout=30, timeout=0.1, retry=RetryPolicy(max_attempts=1))
    with pytest.raises(TerminalError, match="reported no progress") as caught:
        await run_step(asyncio.Event().wait, heartbeat_timeout=0.05, at_most_once=True)
    assert caught.value.metadata == OutcomeUnknown().metadata
