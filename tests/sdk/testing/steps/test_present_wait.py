"""An ``async def`` step that is to stop while its threads run finishes its present wait, so that its success counts."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager

import anyio
import anyio.to_thread
import pytest
from asgiref.sync import sync_to_async

from holdfast import Cancelled, Context, Interceptor, Service, step_attempt, step_cancelled
from holdfast._handler.steps.process import present_wait, retry_rules
from holdfast._handler.steps.process.awaited_threads import AwaitedCalls
from holdfast._handler.steps.process.execution import Execution
from holdfast._handler.steps.process.guarded_execution import GuardedExecution
from holdfast.adapters import StepThreads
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
    monkeypatch.setattr(present_wait, "CLEANUP_DELAY_SECONDS", SECONDS_MAX)
    for owner, name in ((Execution, "interrupt"), (AwaitedCalls, "stop")):

        def noting(*args, method=getattr(owner, name)):  # noqa: B008
            method(*args)
            bank.is_stopping = True

        monkeypatch.setattr(owner, name, noting)
    yield
    bank.answers.set()
    bank.pool.shutdown()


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


async def submitted() -> str:
    return await asyncio.wrap_future(bank.pool.submit(charge))


async def submitted_to_step_threads() -> str:
    return await asyncio.wrap_future(StepThreads("bank").submit(charge))


async def with_time_limit() -> str:
    return await asyncio.wait_for(asyncio.to_thread(charge), SECONDS_MAX)


async def gathered() -> str:
    return (await asyncio.gather(asyncio.gather(asyncio.shield(in_thread()))))[0][0]


async def in_task_group() -> str:
    async with asyncio.timeout(SECONDS_MAX), asyncio.TaskGroup() as group:
        payment = group.create_task(in_thread())
    return payment.result()


async def in_anyio() -> str:
    return await anyio.to_thread.run_sync(charge)


async def in_asgiref() -> str:
    return await sync_to_async(charge)()


async def calls_back() -> str:
    def pay() -> str:
        payment = charge()
        return asyncio.run_coroutine_threadsafe(asyncio.to_thread(str, payment), loop).result()

    loop = asyncio.get_running_loop()
    return await asyncio.to_thread(pay)


async def tidies_up() -> str:
    try:
        return await in_thread()
    finally:
        bank.pool.shutdown()


@asynccontextmanager
async def client():
    yield
    await outlast_passes()
    await asyncio.to_thread(int)


async def closes_client() -> str:
    async with client(), client():
        return await in_thread()


async def closes_client_in_task() -> str:
    return (await asyncio.gather(asyncio.gather(closes_client())))[0][0]


async def awaits_in_finally() -> str:
    try:
        return await in_thread()
    finally:
        await outlast_passes()


async def goes_on_after_cleanup() -> str:
    await closes_client()
    await asyncio.sleep(0)
    bank.ledger.append("mail")
    return "p-1"


async def goes_on_after_cleanup_in_task() -> str:
    return (await asyncio.gather(goes_on_after_cleanup()))[0]


async def waits_beside_cleanup() -> str:
    await asyncio.gather(closes_client(), asyncio.Event().wait())
    return "p-1"


async def polls_in_cleanup() -> str:
    try:
        return "p-1"
    finally:
        await polls()


async def polls() -> str:
    return await asyncio.to_thread(lambda: (charge(), step_cancelled())[0])


async def goes_on() -> str:
    await in_thread()
    await asyncio.to_thread(bank.ledger.append, "mail")
    return "p-1"


async def goes_on_in_task() -> str:
    return (await asyncio.gather(goes_on()))[0]


async def goes_on_in_anyio() -> str:
    async def work() -> None:
        await in_anyio()
        await anyio.to_thread.run_sync(bank.ledger.append, "mail")

    await asyncio.gather(work())
    return "p-1"


async def sends_request() -> str:
    await in_thread()
    await asyncio.sleep(0)  # as when a client takes its connection
    bank.ledger.append("mail")
    return "p-1"


async def waits_beside_thread() -> str:
    await asyncio.gather(in_thread(), asyncio.Event().wait())
    return "p-1"


async def beats_until_cleanup() -> str:
    heartbeat = asyncio.ensure_future(in_thread())
    try:
        await asyncio.Event().wait()
    finally:
        bank.answers.set()
        await heartbeat
    return "p-1"


async def stops_its_thread_in_task() -> str:
    return (await asyncio.gather(stops_its_thread()))[0]


async def stops_its_thread() -> str:
    try:
        return await asyncio.to_thread(charge)
    finally:
        bank.answers.set()


async def waits_for_limiter() -> str:
    limiter = anyio.CapacityLimiter(1)
    await limiter.acquire()
    bank.pool.submit(charge)
    return await anyio.to_thread.run_sync(bank.ledger.append, "mail", limiter=limiter)


async def waits_in_queue() -> str:
    bank.pool.submit(charge)
    return await asyncio.get_running_loop().run_in_executor(bank.pool, bank.ledger.append, "mail")


class Transaction(Interceptor):
    async def step(self, step, proceed):
        try:
            return await proceed()
        finally:
            await asyncio.to_thread(int)


SUCCEEDING = [
    in_thread,
    in_helper,
    in_own_executor,
    submitted,
    submitted_to_step_threads,
    lambda: in_thread(),
    with_time_limit,
    gathered,
    in_task_group,
    in_anyio,
    in_asgiref,
    calls_back,
    tidies_up,
    closes_client,
    closes_client_in_task,
    awaits_in_finally,
]


async def outlast_passes():
    """An interruption that did not wait for the thread would come meanwhile."""
    await present_wait.let_passes_go_by(5 * present_wait.RESULT_PASSES)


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
            await outlast_passes()
            bank.answers.set()
        await run.result()
        await until(lambda: "charge" in bank.ledger)
    return bank.ledger


@pytest.mark.parametrize("interceptors", [[], [Transaction()]])
@pytest.mark.parametrize("step", SUCCEEDING)
async def test_a_cancelled_handler_gets_the_result(step, interceptors):
    assert await ledger_of_cancelled(step, interceptors=interceptors) == ["charge", "refund p-1"]


@pytest.mark.parametrize(
    "step",
    [
        polls,
        goes_on,
        goes_on_in_task,
        goes_on_in_anyio,
        sends_request,
        waits_beside_thread,
        goes_on_after_cleanup,
        goes_on_after_cleanup_in_task,
        waits_beside_cleanup,
        polls_in_cleanup,
    ],
)
async def test_a_step_that_has_not_finished_has_no_result_and_begins_nothing(step, caplog):
    assert await ledger_of_cancelled(step) == ["charge", "refund None"]
    assert "the work of its threads has no result" in caplog.text


@pytest.mark.parametrize("step", [stops_its_thread, stops_its_thread_in_task, beats_until_cleanup])
async def test_cleanup_that_could_stop_the_thread_is_put_off_only_briefly(step, monkeypatch):
    monkeypatch.setattr(present_wait, "CLEANUP_DELAY_SECONDS", 0)
    assert await ledger_of_cancelled(step, answers=False) == ["charge", "refund None"]


@pytest.mark.parametrize("step", [in_task_group, in_anyio, in_asgiref])
async def test_the_cleanup_of_the_libraries_does_not_shorten_the_wait(step, monkeypatch):
    monkeypatch.setattr(present_wait, "CLEANUP_DELAY_SECONDS", 0)
    assert await ledger_of_cancelled(step) == ["charge", "refund p-1"]


@pytest.mark.parametrize("step", [waits_in_queue, waits_for_limiter])
async def test_a_call_that_has_not_begun_is_withdrawn(step):
    assert sorted(await ledger_of_cancelled(step)) == ["charge", "refund None"]


async def test_the_retry_of_a_step_that_was_interrupted_early_still_waits_for_its_thread(monkeypatch, caplog):
    monkeypatch.setattr(present_wait, "CLEANUP_DELAY_SECONDS", 0)
    monkeypatch.setattr(retry_rules, "THREAD_WAIT_SECONDS_MIN", SECONDS_MAX)
    service, is_interrupted = Service("shop"), asyncio.Event()

    async def step() -> None:
        if bank.is_asked.is_set():
            return bank.ledger.append("retry")
        try:
            await in_thread()
        finally:
            if bank.is_asked.is_set():
                is_interrupted.set()

    @service.handler
    async def pay(ctx: Context) -> None:
        await ctx.step(timeout=0.2)(step)

    async with Engine([service], replay="never") as engine:
        run = await engine.send(pay)
        await until(is_interrupted.is_set)
        await outlast_passes()
        bank.answers.set()
        await run.result()
    assert bank.ledger == ["charge", "retry"]
    assert "is retried although" not in caplog.text  # The back-off alone would keep the order.


class HungClient:
    async def __aenter__(self) -> None: ...

    async def __aexit__(self, *_) -> None:
        await asyncio.Event().wait()


async def hangs_in_cleanup(call) -> None:
    async with HungClient():
        await call


async def hangs_afterwards(call) -> None:
    await call
    await asyncio.Event().wait()


@pytest.mark.parametrize(("work", "wait_seconds"), [(hangs_afterwards, SECONDS_MAX), (hangs_in_cleanup, 0.1)])
async def test_a_timeout_that_discards_the_work_of_a_thread_warns(work, wait_seconds, monkeypatch, caplog):
    monkeypatch.setattr(GuardedExecution, "_thread_wait_seconds", lambda *_: wait_seconds)
    service = Service("shop")

    async def step() -> None:
        if step_attempt() == 1:
            call = asyncio.get_running_loop().run_in_executor(None, charge)
            bank.is_asked.wait(SECONDS_MAX)  # This blocks the loop, so the timeout can't precede the thread's start.
            await work(call)

    @service.handler
    async def pay(ctx: Context) -> None:
        await ctx.step(timeout=0.2)(step)

    async with Engine([service], replay="never") as engine:
        run = await engine.send(pay)
        await until(lambda: bank.is_stopping)
        bank.answers.set()
        await run.result()
    assert caplog.text.count("the work of its threads has no result") == 1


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
async def test_a_success_after_the_timeout_is_not_repeated(step, monkeypatch):
    monkeypatch.setattr(retry_rules, "THREAD_WAIT_SECONDS_MIN", SECONDS_MAX)
    service = Service("shop")

    @service.handler
    async def pay(ctx: Context) -> str:
        return await ctx.step(timeout=0.2)(step)

    async with Engine([service]) as engine:
        run = await engine.send(pay)
        await until(lambda: bank.is_stopping)
        await outlast_passes()
        bank.answers.set()
        assert await run.result() == "p-1"
    assert bank.ledger == ["charge"]
