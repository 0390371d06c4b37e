"""A call in a thread that is unfinished when its step's execution ends is a leftover, although nothing cancels it."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from holdfast import Context, Limit, ObjectContext, RetryPolicy, Service, TerminalError, VirtualObject
from holdfast._handler.attempt.invocation import CURRENT
from holdfast._handler.steps.process.present_wait import RESULT_PASSES, let_passes_go_by
from holdfast.adapters import StepThreads
from holdfast.testing import Engine, _app, _driver
from tests.waiting import SECONDS_MAX, until

ONCE = RetryPolicy(max_attempts=1)


class Bank:
    def __init__(self):
        self.ledger, self.answers, self.pool = [], threading.Event(), ThreadPoolExecutor(1)

    def charge(self) -> None:
        self.answers.wait(SECONDS_MAX)
        self.ledger.append("charge")

    async def note_next(self) -> None:
        self.ledger.append("next")

    async def times_out(self) -> None:
        await asyncio.shield(asyncio.get_running_loop().run_in_executor(None, self.charge))

    async def fails(self) -> None:
        await self.returns()
        raise TerminalError("declined")

    async def returns(self) -> None:
        asyncio.get_running_loop().run_in_executor(None, self.charge)

    async def leaves_queued_call(self) -> None:
        self.pool.submit(self.answers.wait, SECONDS_MAX)
        asyncio.get_running_loop().run_in_executor(self.pool, self.charge)


@pytest.fixture
def bank(monkeypatch):
    monkeypatch.setattr(_driver, "CLEANUP_SECONDS_MAX", SECONDS_MAX)
    yield (bank := Bank())
    bank.answers.set()
    bank.pool.shutdown()


@pytest.mark.parametrize("exclusion", ["key", "hold", "unnamed limit", "named limit"])
@pytest.mark.parametrize("ending", ["times_out", "fails", "returns", "leaves_queued_call"])
async def test_the_next_run_waits_for_the_thread(bank, ending, exclusion, caplog):
    account, service = VirtualObject("account"), Service("shop")
    limit = Limit(1, "gateway") if exclusion == "named limit" else Limit(1)

    async def pay(ctx: Context, name: str, **options) -> None:
        with suppress(TerminalError):
            await ctx.step(timeout=0.01 if name == "times_out" else None, retry=ONCE, **options)(getattr(bank, name))

    @account.handler
    async def on_key(ctx: ObjectContext, name: str) -> None:
        await pay(ctx, name)

    @service.handler
    async def holding(ctx: Context, name: str) -> None:
        async with ctx.hold(Limit(1, "bank")):
            await pay(ctx, name)

    @service.handler
    async def limited(ctx: Context, name: str) -> None:
        await pay(ctx, name, limit=limit)

    handler = {"key": on_key["a"], "hold": holding}.get(exclusion, limited)
    async with Engine([account, service], replay="never") as engine:
        await engine.call(handler, ending)
        following = await engine.send(handler, "note_next")
        await let_passes_go_by(25 * RESULT_PASSES)  # It uses no thread, so it would have run by now.
        bank.answers.set()
        await following.result()
    assert bank.ledger == ["charge", "next"]
    assert ("has timed out for good" in caplog.text) == (ending == "times_out")


async def test_a_task_that_leaves_a_thread_offers_no_output(bank):
    service, invocations = Service("shop"), []

    async def step() -> None:
        invocations.append(invocation := CURRENT.get()[0])
        invocation.may_offer = True
        await bank.returns()

    @service.handler
    async def pay(ctx: Context) -> None:
        await ctx.run(step)

    async with Engine([service], replay="never") as engine:
        await engine.call(pay)
        bank.answers.set()
    assert not invocations[0].may_offer


async def test_a_left_call_that_is_withdrawn_from_the_queue_counts_no_longer(bank, monkeypatch):
    monkeypatch.setattr(_app, "THREADS_MAX", 1)
    service, single, calls = Service("shop"), StepThreads("single", 1), []

    async def step() -> None:
        calls.extend(asyncio.get_running_loop().run_in_executor(single, bank.charge) for _ in range(2))

    @service.handler
    async def pay(ctx: Context) -> None:
        await ctx.run(step)

    async with Engine([service], replay="never") as engine:
        await engine.call(pay)
        abandoned = engine._driver.app.steps.abandoned
        assert len(abandoned.threads) == 2
        calls[1].cancel()
        await until(lambda: len(abandoned.threads) == 1)
        bank.answers.set()
        await until(lambda: not abandoned.invocations)
