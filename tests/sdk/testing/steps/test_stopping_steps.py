"""A cancellation, a deadline and the end of a failed run wait for the running steps, whose successes count."""

import asyncio
import threading
import time
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager

import pytest

from holdfast import (
    Cancelled,
    Context,
    Interceptor,
    ObjectContext,
    RetryPolicy,
    Service,
    TerminalError,
    VirtualObject,
    saga,
    step_cancelled,
)
from holdfast._handler.steps.attempt.stop_requests import StopRequests
from holdfast._handler.steps.process import retry_rules
from holdfast.testing import Engine, _driver
from holdfast_partition_processor.model import tables as t
from holdfast_proto.names.identifiers import decode_invocation_id
from tests.sdk.testing.step_tools import pass_time
from tests.waiting import until

REPLAYS = pytest.mark.parametrize("replay", ["never", "always"])
SECONDS_MAX = 20


class Bank:
    def __init__(self):
        self.ledger, self.is_asked, self.answers = [], threading.Event(), threading.Event()
        self.is_stopping = False


bank = Bank()


@pytest.fixture(autouse=True)
def _new_bank(monkeypatch):
    bank.__init__()
    monkeypatch.setattr(_driver, "CLEANUP_SECONDS_MAX", SECONDS_MAX)
    for name in ("limit_wait", "ask_all"):

        def noting(*args, method=getattr(StopRequests, name), **kwargs):  # noqa: B008
            bank.is_stopping = True
            method(*args, **kwargs)

        monkeypatch.setattr(StopRequests, name, noting)
    yield
    bank.answers.set()


def charge() -> str:
    bank.is_asked.set()
    bank.answers.wait(SECONDS_MAX)
    bank.ledger.append("charge")
    return "p-1"


def export() -> str:
    charge()
    return "half" if step_cancelled() else "all"


async def in_thread() -> str:
    payment = await asyncio.to_thread(charge)
    await asyncio.sleep(0)
    return payment


async def swallows_cancellation() -> str:
    bank.is_asked.set()
    try:
        await asyncio.Event().wait()
    except asyncio.CancelledError:
        await until(bank.answers.is_set)
        bank.ledger.append("charge")
    return "half"


def note(what: str) -> None:
    bank.ledger.append(what)


carrier = Service("carrier")


@carrier.handler
async def dispatch(ctx: Context, what: str) -> None:
    await ctx.run(note, what)


@carrier.handler
async def hold_van(ctx: Context) -> None:
    try:
        await ctx.run(note, "van held")
        await ctx.signal("never", bool)
    finally:
        await ctx.run(note, "van released")


def served(code, **options):
    service = Service("shop")
    return [service, carrier], service.handler(name="code", **options)(code)


def journal_of(engine, run):
    storage = engine._driver.node.storage
    return b"".join(row.raw for _, row in storage.scan(t.JOURNAL, t.sortable_id(decode_invocation_id(run.id))))


async def outcome_of(run):
    try:
        return await run.result()
    except TerminalError as error:
        return error.code


async def stop(engine, handler):
    run = await engine.send(handler)
    await until(bank.is_asked.is_set)
    await run.cancel()
    await until(lambda: bank.is_stopping)
    return run


async def cancelled(code, replay="never"):
    """Cancel the handler while the bank is answering, and return its result or its error's code."""
    services, handler = served(code)
    async with Engine(services, replay=replay) as engine:
        run = await stop(engine, handler)
        await asyncio.sleep(0.01)  # Cleanup that did not wait would begin now.
        bank.answers.set()
        return await outcome_of(run)


# ---------------------------------------------------------------- a success counts


NEXT_WAITS = {
    "step": lambda ctx: ctx.run(note, "ship"),
    "call": lambda ctx: ctx.call(dispatch, "ship"),
    "signal": lambda ctx: ctx.signal("packed", bool),
    "sleep": lambda ctx: ctx.sleep(0),
}


@REPLAYS
@pytest.mark.parametrize("is_async", [True, False])
@pytest.mark.parametrize("wait", NEXT_WAITS.values(), ids=NEXT_WAITS)
async def test_the_handler_gets_the_result_and_the_cancellation_at_its_next_wait(wait, is_async, replay):
    async def code(ctx: Context) -> None:
        payment = await ctx.run(charge)
        try:
            await wait(ctx)
        except Cancelled:
            await ctx.run(note, f"refund {payment}")
            raise

    def blocking(ctx: Context) -> None:
        payment = ctx.run(charge).result()
        try:
            wait(ctx).result()
        except Cancelled:
            ctx.run(note, f"refund {payment}").result()
            raise

    assert await cancelled(code if is_async else blocking, replay) == 409
    assert bank.ledger == ["charge", "refund p-1"]


@REPLAYS
async def test_a_send_and_a_return_before_the_next_wait_count(replay):
    async def code(ctx: Context) -> str:
        payment = await ctx.run(charge)
        ctx.send(dispatch, "receipt")
        return payment

    services, handler = served(code)
    async with Engine(services, replay=replay) as engine:
        run = await stop(engine, handler)
        bank.answers.set()
        assert await run.result() == "p-1"
        await engine.settle()
    assert bank.ledger == ["charge", "receipt"]


@REPLAYS
async def test_a_saga_gets_the_result_that_its_undo_needs(replay, caplog):
    async def code(ctx: Context) -> None:
        async with saga(ctx) as steps:
            steps.undo(note, f"refund {await ctx.run(charge)}")

    assert await cancelled(code, replay) == 409
    assert (bank.ledger, caplog.text) == (["charge", "refund p-1"], "")


@REPLAYS
async def test_a_saga_that_will_be_undone_sends_nothing_more(replay):
    async def code(ctx: Context) -> None:
        async with saga(ctx) as steps:
            steps.undo(note, "refund")
            await ctx.run(charge)
            ctx.send(dispatch, "ship")

    services, handler = served(code)
    async with Engine(services, replay=replay) as engine:
        run = await stop(engine, handler)
        bank.answers.set()
        assert await outcome_of(run) == 409
        await engine.call(dispatch, "later")
    assert bank.ledger == ["charge", "refund", "later"]


async def test_the_success_survives_a_restart_of_the_node_during_the_wait():
    async def code(ctx: Context) -> str:
        return await ctx.run(charge)

    services, handler = served(code)
    async with Engine(services, replay="never") as engine:
        run = await stop(engine, handler)
        bank.is_stopping = False
        await engine.crash("node")
        bank.answers.set()
        assert await run.result() == "p-1"
    assert bank.ledger == ["charge"]


@REPLAYS
@pytest.mark.parametrize("step", [export, in_thread, swallows_cancellation])
@pytest.mark.parametrize("wait", ["await", "wait", "background"])
async def test_a_step_that_was_told_to_stop_has_no_result_and_cleanup_follows_its_threads(step, wait, replay):
    async def code(ctx: Context) -> str:
        future = ctx.run(step)
        try:
            if wait == "background":
                await ctx.signal("never", bool)
            await (future if wait == "await" else asyncio.wait([future]))
        except Cancelled:
            await ctx.run(note, "cleanup")
        return await future

    assert await cancelled(code, replay) == 409
    assert bank.ledger == ["charge", "cleanup"]


async def test_cleanup_follows_a_stopped_step_also_after_a_restart_of_the_node():
    async def code(ctx: Context) -> None:
        try:
            await ctx.run(swallows_cancellation)
        finally:
            await ctx.run(note, "cleanup")

    services, handler = served(code)
    async with Engine(services, replay="never") as engine:
        run = await stop(engine, handler)
        await engine.crash("node")
        await asyncio.sleep(0.05)  # Cleanup that did not wait would begin now.
        bank.answers.set()
        assert await outcome_of(run) == 409
    assert bank.ledger == ["charge", "cleanup"]


async def test_the_interceptors_of_a_step_that_has_succeeded_are_not_interrupted():
    class Transaction(Interceptor):
        async def step(self, step, proceed):
            result = await proceed()
            bank.is_asked.set()
            await until(bank.answers.is_set)
            return result

    async def code(ctx: Context) -> int:
        return await ctx.run(len, "paid")

    services, handler = served(code)
    async with Engine(services, replay="never", interceptors=[Transaction()]) as engine:
        run = await stop(engine, handler)
        bank.answers.set()
        assert await run.result() == 4


@pytest.mark.parametrize("timeout", [None, 60])
async def test_a_coroutine_that_a_stopped_thread_returns_does_not_begin(timeout):
    async def ship() -> None:
        note("ship")

    async def code(ctx: Context) -> None:
        await ctx.step(timeout=timeout)(lambda: charge() and ship())

    assert await cancelled(code) == 409
    assert bank.ledger == ["charge"]


async def test_a_callee_is_cancelled_while_the_step_still_runs():
    async def code(ctx: Context) -> None:
        await asyncio.gather(ctx.call(hold_van), ctx.run(charge))

    services, handler = served(code)
    async with Engine(services, replay="never") as engine:
        run = await engine.send(handler)
        await until(lambda: bank.ledger and bank.is_asked.is_set())
        await run.cancel()
        await until(lambda: "van released" in bank.ledger)
        bank.answers.set()
        assert await outcome_of(run) == 409
    assert bank.ledger == ["van held", "van released", "charge"]


async def test_a_shielded_step_is_not_asked_to_stop():
    async def code(ctx: Context) -> str:
        future = ctx.run(export)
        try:
            return await asyncio.shield(future)
        except Cancelled:
            await ctx.run(bank.answers.set)
            return await future

    services, handler = served(code)
    async with Engine(services, replay="never") as engine:
        run = await engine.send(handler)
        await until(bank.is_asked.is_set)
        await run.cancel()
        assert await run.result() == "all"


async def test_shielded_work_goes_on_during_the_wait():
    async def renew(ctx):
        await ctx.run(until, lambda: bank.is_stopping)
        await ctx.run(note, "renewed")

    async def code(ctx: Context) -> str:
        renewal = asyncio.shield(renew(ctx))
        try:
            return await ctx.run(charge)
        finally:
            await renewal

    services, handler = served(code)
    async with Engine(services, replay="never") as engine:
        run = await stop(engine, handler)
        await until(lambda: bank.ledger)
        bank.answers.set()
        assert await run.result() == "p-1"
    assert bank.ledger == ["renewed", "charge"]


# ---------------------------------------------------------------- cleanup is never refused


async def release(ctx):
    await ctx.run(note, "unplug")
    await ctx.call(dispatch, "return")


@asynccontextmanager
async def rented(ctx):
    yield
    await release(ctx)


class Rented:
    def __init__(self, ctx):
        self.ctx = ctx

    async def __aenter__(self):
        pass

    async def __aexit__(self, *_):
        await release(self.ctx)


async def in_finally(ctx):
    try:
        await ctx.run(charge)
    finally:
        await release(ctx)


async def in_tasks_of_finally(ctx):
    try:
        await ctx.run(charge)
    finally:
        await asyncio.sleep(60)
        async with asyncio.TaskGroup() as group:
            group.create_task(release(ctx))


async def in_a_saga_of_finally(ctx):
    try:
        await ctx.run(charge)
    finally:
        async with saga(ctx) as steps:
            steps.undo(note, "plug in")
            await ctx.run(note, "unplug")
            await steps.commit(dispatch, "return")


async def in_a_generator(ctx):
    async with rented(ctx):
        await ctx.run(charge)


async def in_a_class(ctx):
    async with Rented(ctx):
        await ctx.run(charge)


async def in_a_stack(ctx):
    async with AsyncExitStack() as stack:
        stack.push_async_callback(release, ctx)
        await ctx.run(charge)


async def in_a_stack_of_futures(ctx):
    async with AsyncExitStack() as stack:
        stack.push_async_callback(ctx.call, dispatch, "return")
        stack.push_async_callback(ctx.run, note, "unplug")
        await ctx.run(charge)


class Plugged(Rented):
    def __aexit__(self, *_):
        return self.ctx.run(note, "unplug")


async def in_an_exit_that_returns_a_future(ctx):
    async with Plugged(ctx):
        await ctx.run(charge)
    ctx.send(dispatch, "return")


async def in_a_later_except_clause(ctx):
    try:
        await ctx.run(charge)
        raise TerminalError("the amount is wrong")
    except TerminalError:
        await release(ctx)


async def after_joining_a_timer(ctx):
    timer = asyncio.ensure_future(asyncio.sleep(3_600))
    try:
        await ctx.run(charge)
    finally:
        await asyncio.wait([timer])
        await release(ctx)


async def after_joining_a_stopped_step(ctx):
    poller = ctx.run(asyncio.Event().wait)
    try:
        await ctx.run(charge)
    finally:
        await asyncio.gather(poller, return_exceptions=True)
        await release(ctx)


async def after_joining_shielded_work(ctx):
    async def audit():
        await charged.wait()
        await ctx.run(note, "unplug")

    charged = asyncio.Event()
    shielded = asyncio.shield(audit())
    try:
        await ctx.run(charge)
    finally:
        charged.set()
        await shielded
        await ctx.call(dispatch, "return")


async def beside_a_stopped_step(ctx):
    await asyncio.gather(in_finally(ctx), ctx.run(asyncio.Event().wait), return_exceptions=True)


async def in_a_group(ctx):
    async with asyncio.TaskGroup() as group:
        group.create_task(in_finally(ctx))


@REPLAYS
@pytest.mark.parametrize(
    "work",
    [
        *(in_finally, in_tasks_of_finally, in_a_saga_of_finally, in_a_generator, in_a_class, in_a_stack),
        *(in_a_stack_of_futures, in_a_later_except_clause, beside_a_stopped_step, in_a_group),
        *(after_joining_a_timer, after_joining_a_stopped_step, after_joining_shielded_work),
    ],
)
async def test_cleanup_after_a_success_runs_and_the_work_after_it_is_refused(work, replay):
    async def code(ctx: Context) -> None:
        await work(ctx)
        await ctx.run(note, "ship")

    assert await cancelled(code, replay) == 409
    assert bank.ledger == ["charge", "unplug", "return"]


@REPLAYS
@pytest.mark.parametrize("work", [in_finally, in_tasks_of_finally, in_an_exit_that_returns_a_future])
async def test_the_cancellation_follows_the_cleanup_at_any_wait(work, replay):
    async def code(ctx: Context) -> None:
        await work(ctx)
        try:
            await ctx.signal("never", bool)
        except Cancelled:
            await ctx.call(dispatch, "told")
            raise

    services, handler = served(code)
    async with Engine(services, replay=replay) as engine:
        run = await stop(engine, handler)
        bank.answers.set()
        assert await outcome_of(run) == 409
        await engine.settle()  # The run does not wait for what it has sent.
    assert sorted(bank.ledger) == ["charge", "return", "told", "unplug"]


@REPLAYS
async def test_a_def_handler_cleans_up_too(replay):
    @contextmanager
    def held(ctx):
        yield
        ctx.call(dispatch, "return").result()

    def code(ctx: Context) -> None:
        with held(ctx):
            try:
                ctx.run(charge).result()
            finally:
                ctx.run(note, "unplug").result()
        ctx.run(note, "ship").result()

    assert await cancelled(code, replay) == 409
    assert bank.ledger == ["charge", "unplug", "return"]


async def test_the_failure_of_a_cancelled_callee_does_not_wake_a_handler_whose_cleanup_sleeps():
    async def work(ctx):
        try:
            await ctx.run(charge)
        finally:
            await ctx.sleep("1h")
            await ctx.run(note, "unplug")

    async def code(ctx: Context) -> None:
        attempts.append(1)
        assert len(attempts) < 20
        await asyncio.gather(work(ctx), ctx.call(hold_van))

    attempts = []
    assert await cancelled(code, "always") == 409
    assert bank.ledger[-1] == "unplug"


@asynccontextmanager
async def workers():
    async with asyncio.TaskGroup() as group:
        yield group


async def charge_and_ship(ctx):
    await ctx.run(charge)
    await ctx.run(note, "ship")


async def in_an_except_clause(ctx):
    try:
        raise KeyError
    except KeyError:
        await charge_and_ship(ctx)


async def in_a_wrapped_group(ctx):
    async def ship_when_charged():
        await charged.wait()
        await ctx.run(note, "ship")

    charged = asyncio.Event()
    async with workers() as group:
        group.create_task(ship_when_charged())
        await ctx.run(charge)
        charged.set()


async def with_cleanup_that_awaits_a_stopped_step(ctx):
    poller = ctx.run(asyncio.Event().wait)
    ctx.signal("never", bool).add_done_callback(lambda _: None)
    try:
        await ctx.run(charge)
    finally:
        await poller


async def joined_by_earlier_cleanup(ctx):
    task = asyncio.ensure_future(charge_and_ship(ctx))
    try:
        await asyncio.sleep(0)
    finally:
        await task


async def with_a_call_that_is_not_awaited(ctx):
    await ctx.run(charge)
    ctx.call(dispatch, "ship")


@REPLAYS
@pytest.mark.parametrize(
    "work",
    [
        *(in_an_except_clause, in_a_wrapped_group, with_cleanup_that_awaits_a_stopped_step),
        *(joined_by_earlier_cleanup, with_a_call_that_is_not_awaited),
    ],
)
async def test_other_work_does_not_put_the_cancellation_off(work, replay):
    async def code(ctx: Context) -> None:
        await work(ctx)

    assert await cancelled(code, replay) == 409
    assert bank.ledger == ["charge"]


# ---------------------------------------------------------------- the ways out


async def cleans_up(ctx: Context) -> None:
    try:
        await ctx.run(charge)
    except Cancelled:
        await ctx.run(note, "cleanup")
        await ctx.run(note, "more cleanup")
        raise


@REPLAYS
async def test_a_second_cancellation_ends_the_wait_but_not_the_cleanup(replay):
    services, handler = served(cleans_up)
    async with Engine(services, replay=replay) as engine:
        run = await stop(engine, handler)
        await run.cancel()
        await until(lambda: len(bank.ledger) == 2)
        assert bank.ledger == ["cleanup", "more cleanup"]
        bank.answers.set()
        assert await outcome_of(run) == 409


async def test_a_second_cancellation_frees_the_key_too():
    account = VirtualObject("account")

    @account.handler
    async def pay(ctx: ObjectContext) -> None:
        await ctx.run(charge)

    async with Engine([account], replay="never") as engine:
        run = await stop(engine, pay["ada"])
        await run.cancel()
        assert await outcome_of(run) == 409
        assert not list(engine._driver.node.storage.scan(t.THREAD_WAITS, b""))


async def test_a_second_cancellation_limits_the_wait_of_a_saga_to_five_more_minutes():
    async def code(ctx: Context) -> None:
        async with saga(ctx) as steps:
            steps.undo(note, "refund")
            await ctx.run(charge)

    services, handler = served(code)
    async with Engine(services, replay="never") as engine:
        run = await stop(engine, handler)
        await run.cancel()
        await until(lambda: journal_of(engine, run).count(b"(wait for") == 3)
        assert bank.ledger == []
        await pass_time(engine, 301)
        await until(lambda: bank.ledger)
        assert bank.ledger == ["refund"]


async def test_cleanup_goes_on_without_a_step_that_hangs(monkeypatch, caplog):
    monkeypatch.setattr(_driver, "CLEANUP_SECONDS_MAX", 0.01)
    services, handler = served(cleans_up)
    async with Engine(services, replay="never") as engine:
        assert await outcome_of(await stop(engine, handler)) == 409
    assert bank.ledger == ["cleanup", "more cleanup"]
    assert "step charge of shop/code" in caplog.text


# ---------------------------------------------------------------- a run that fails


async def decline() -> None:
    await until(bank.is_asked.is_set)
    raise TerminalError("declined", code=402)


async def pays_in_a_gather(ctx: Context) -> None:
    await asyncio.gather(ctx.run(charge), ctx.run(decline), ctx.run(asyncio.Event().wait))


async def pays_in_a_group(ctx: Context) -> None:
    async with asyncio.TaskGroup() as group:
        for step in (charge, decline):
            group.create_task(ctx.run(step))


@pytest.mark.parametrize("loses_node", [False, True])
@pytest.mark.parametrize("code", [pays_in_a_gather, pays_in_a_group])
async def test_a_failed_run_ends_after_its_steps_and_records_their_successes(code, loses_node):
    services, handler = served(code)
    async with Engine(services, replay="never") as engine:
        run = await engine.send(handler)
        await until(lambda: bank.is_stopping)
        if loses_node:
            await engine.crash("node")
        ended = asyncio.create_task(outcome_of(run))
        await asyncio.sleep(0.02)
        assert not ended.done()
        bank.answers.set()
        assert await ended == 402
        assert b"p-1" in journal_of(engine, run)
    assert bank.ledger == ["charge"]


async def test_a_failed_run_goes_on_without_a_step_that_hangs(monkeypatch):
    monkeypatch.setattr(_driver, "CLEANUP_SECONDS_MAX", 0.01)
    services, handler = served(pays_in_a_gather)
    async with Engine(services, replay="never") as engine:
        assert await outcome_of(await engine.send(handler)) == 402
        assert bank.ledger == []


async def test_a_cancellation_keeps_the_success_of_a_step_beside_an_error_that_is_retried():
    async def code(ctx: Context) -> None:
        payment = ctx.run(charge)
        await ctx.run(until, bank.is_asked.is_set)
        bank.ledger.append("error")
        raise ConnectionError(payment)

    services, handler = served(code)
    async with Engine(services, replay="never") as engine:
        run = await engine.send(handler)
        await until(lambda: bank.ledger)
        await run.cancel()
        await until(lambda: bank.is_stopping)
        bank.answers.set()
        assert await outcome_of(run) == 409
        assert b"p-1" in journal_of(engine, run)


# ---------------------------------------------------------------- timeouts


async def answer_when_awaited(caplog):
    await until(lambda: "for its thread to end" in caplog.text)
    bank.answers.set()


async def test_a_late_success_passes_through_the_interceptors(caplog):
    class Transaction(Interceptor):
        async def step(self, step, proceed):
            result = await proceed()
            await asyncio.sleep(0)
            bank.ledger.append("commit")
            return result

    async def code(ctx: Context) -> str:
        return await ctx.step(timeout=0.05)(charge)

    services, handler = served(code)
    async with Engine(services, interceptors=[Transaction()]) as engine:
        assert (await asyncio.gather(engine.call(handler), answer_when_awaited(caplog)))[0] == "p-1"
    assert bank.ledger == ["charge", "commit"]


@pytest.mark.parametrize(("step", "result"), [(export, "all"), (in_thread, "p-1")])
async def test_a_step_that_was_cut_short_by_its_timeout_is_retried_after_its_thread(step, result, caplog):
    async def code(ctx: Context) -> str:
        return await ctx.step(timeout=0.2)(step)

    services, handler = served(code)
    async with Engine(services) as engine:
        assert (await asyncio.gather(engine.call(handler), answer_when_awaited(caplog)))[0] == result
    assert bank.ledger == ["charge", "charge"]


async def test_a_restart_of_the_node_adds_no_try_to_a_step_that_has_noticed_its_timeout():
    executions = []

    def poll() -> None:
        executions.append(None)
        is_first = len(executions) == 1
        while not step_cancelled():
            time.sleep(0.01)
        if is_first:  # Nothing waits for the last one.
            charge()

    async def code(ctx: Context) -> None:
        await ctx.step(timeout=0.2, retry=RetryPolicy(max_attempts=2))(poll)

    services, handler = served(code)
    async with Engine(services, replay="never") as engine:
        run = await engine.send(handler)
        await until(bank.is_asked.is_set)
        await engine.crash("node")
        await asyncio.sleep(0.05)  # The next attempt finds the thread.
        bank.answers.set()
        with pytest.raises(TerminalError):
            await run.result()
    assert len(executions) == 2


async def test_a_thread_that_outlasts_the_wait_still_ends_its_step_if_it_is_first(monkeypatch):
    monkeypatch.setattr(retry_rules, "full_thread_wait_seconds", lambda _, failures, __: 0.01 + failures * SECONDS_MAX)
    never = threading.Event()

    def slow() -> str:
        if not bank.is_asked.is_set():
            return charge()
        bank.answers.set()
        never.wait(SECONDS_MAX)
        return "p-2"

    async def code(ctx: Context) -> str:
        return await ctx.step(timeout=0.2, retry=RetryPolicy(initial_interval=0.001))(slow)

    services, handler = served(code)
    try:
        async with Engine(services, replay="never") as engine:
            assert await engine.call(handler) == "p-1"
    finally:
        never.set()
