"""An ``async def`` step whose last await is a thread stops like a ``def`` step, so that its success counts."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from holdfast import Cancelled, Context, Interceptor, Service, step_cancelled
from holdfast._handler.steps.process import awaited_threads
from holdfast._handler.steps.process.execution import Execution
from holdfast._handler.steps.process.function_calls import FunctionCalls
from holdfast.testing import Engine, _driver
from tests.waiting import SECONDS_MAX, until


class Bank:
    def __init__(self):
        self.ledger, self.is_asked, self.answers = [], threading.Event(), threading.Event()
        self.is_stopping, self.pool = False, ThreadPoolExecutor(1)


bank = Bank()


@pytest.fixture(autouse=True)
def _new_bank(monkeypatch):
    bank.__init__()
    monkeypatch.setattr(_driver, "CLEANUP_SECONDS_MAX", SECONDS_MAX)
    for owner, name in ((Execution, "interrupt"), (FunctionCalls, "stop")):

        def noting(*args, method=getattr(owner, name)):  # noqa: B008
            method(*args)
            bank.is_stopping = True

        monkeypatch.setattr(owner, name, noting)
    yield
    bank.answers.set()
    bank.pool.shutdown()
    assert not awaited_threads._AWAITED


def charge() -> str:
    bank.is_asked.set()
    bank.answers.wait(SECONDS_MAX)
    bank.ledger.append("charge")
    return "p-1"


async def in_thread() -> str:
    try:
        payment = await asyncio.to_thread(charge)
    except ConnectionError as error:
        raise OSError("the bank is away") from error
    return payment


async def in_helper() -> str:
    return await in_thread()


async def in_own_executor() -> str:
    return await asyncio.get_running_loop().run_in_executor(bank.pool, charge)


async def polls() -> str:
    return await asyncio.to_thread(lambda: (charge(), step_cancelled())[0])


async def goes_on() -> str:
    await in_thread()
    await asyncio.to_thread(bank.ledger.append, "mail")
    return "p-1"


async def stops_its_thread() -> str:
    try:
        return await asyncio.to_thread(charge)
    finally:
        bank.answers.set()


async def waits_in_queue() -> str:
    bank.pool.submit(charge)
    return await asyncio.get_running_loop().run_in_executor(bank.pool, bank.ledger.append, "mail")


class Transaction(Interceptor):
    async def step(self, step, proceed):
        try:
            return await proceed()
        finally:
            await asyncio.sleep(0)


SUCCEEDING = [in_thread, in_helper, in_own_executor, lambda: in_thread()]


async def ledger_of_cancelled(step, *, answers=True, **options):
    service = Service("shop")

    @service.handler
    async def sell(ctx: Context) -> None:
        payment = None
        try:
            payment = await ctx.run(step)
            await ctx.signal("shipped", bool)
        except Cancelled:
            await ctx.run(bank.ledger.append, f"refund {payment}")

    async with asyncio.timeout(SECONDS_MAX / 2), Engine([service], **options) as engine:
        run = await engine.send(sell)
        await until(bank.is_asked.is_set)
        await run.cancel()
        await until(lambda: bank.is_stopping)
        if answers:
            await asyncio.sleep(0.01)
            bank.answers.set()
        await run.result()
        await until(lambda: "charge" in bank.ledger)
    return bank.ledger


@pytest.mark.parametrize("interceptors", [[], [Transaction()]])
@pytest.mark.parametrize("step", SUCCEEDING)
async def test_a_cancelled_handler_gets_the_result(step, interceptors):
    assert await ledger_of_cancelled(step, interceptors=interceptors) == ["charge", "refund p-1"]


@pytest.mark.parametrize("step", [in_thread, in_own_executor])
async def test_the_time_to_return_begins_when_the_thread_has_ended(step, monkeypatch):
    awaited, stop = [], FunctionCalls.stop
    monkeypatch.setattr(FunctionCalls, "stop", lambda calls, then: (awaited.extend(calls.running), stop(calls, then)))
    await ledger_of_cancelled(step)
    assert [job.has_ended for job in awaited] == [True]


@pytest.mark.parametrize("step", [polls, goes_on])
async def test_a_step_that_has_not_finished_has_no_result_and_begins_nothing(step):
    assert await ledger_of_cancelled(step) == ["charge", "refund None"]


async def test_cleanup_that_could_stop_the_thread_runs_at_once():
    assert await ledger_of_cancelled(stops_its_thread, answers=False) == ["charge", "refund None"]


async def test_a_call_that_has_not_begun_is_withdrawn():
    assert sorted(await ledger_of_cancelled(waits_in_queue)) == ["charge", "refund None"]


async def test_that_holds_for_steps_that_collect_into_one_list():
    service = Service("shop")

    @service.handler
    async def pay(ctx: Context) -> list[str]:
        payments = []

        async def collect() -> None:
            payments.append(await asyncio.to_thread(charge))

        await asyncio.gather(*(ctx.step(timeout=0.2)(collect) for _ in range(2)))
        return payments

    async with Engine([service], replay="never") as engine:
        run = await engine.send(pay)
        await until(lambda: bank.is_stopping)
        bank.answers.set()
        assert await run.result() == ["p-1", "p-1"]
    assert bank.ledger == ["charge", "charge"]


@pytest.mark.parametrize("step", SUCCEEDING)
async def test_a_success_after_the_timeout_is_not_repeated(step):
    service = Service("shop")

    @service.handler
    async def pay(ctx: Context) -> str:
        return await ctx.step(timeout=0.2)(step)

    async with Engine([service]) as engine:
        run = await engine.send(pay)
        await until(lambda: bank.is_stopping)
        bank.answers.set()
        assert await run.result() == "p-1"
    assert bank.ledger == ["charge"]
