"""The cleanup after a failed ``gather`` or task group comes after the other steps, whatever form either has."""

import asyncio
import threading
import warnings
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partialmethod

import pytest

from holdfast import Context, Limit, RetryPolicy, Service, TerminalError, step_cancelled
from holdfast._handler.journal import journal
from holdfast._handler.journal.rules import GIVING_UP_RULES, rules_field
from holdfast._handler.steps.attempt.left_steps import LeftSteps
from holdfast.testing import Engine, _driver
from tests.sdk.testing.step_tools import pass_time
from tests.waiting import until

SECONDS_MAX = 20


class Bank:
    def __init__(self):
        self.ledger, self.is_asked, self.answers = [], threading.Event(), threading.Event()
        self.is_cleaning_up = False


bank = Bank()
banks = Service("banks")


@pytest.fixture(autouse=True)
def _new_bank(monkeypatch):
    bank.__init__()
    monkeypatch.setattr(_driver, "CLEANUP_SECONDS_MAX", 600)  # The engine's short limit would end each wait.
    yield
    bank.answers.set()


async def note(what: str) -> None:
    bank.ledger.append(what)


def charge() -> None:
    bank.is_asked.set()
    bank.answers.wait(SECONDS_MAX)
    bank.ledger.append("charged")


async def decline() -> None:
    await until(bank.is_asked.is_set)
    raise TerminalError("declined")


@banks.handler
async def refunds(ctx: Context) -> None:
    await ctx.run(note, "refunded")


async def pay(ctx):
    await ctx.run(charge)
    await ctx.run(note, "charged again")


async def pay_in_a_task(ctx):
    await ctx.run(charge)
    await asyncio.create_task(asyncio.wait_for(pay_by_call(ctx), 100))


async def pay_by_call(ctx):
    await asyncio.sleep(0)
    await ctx.call(refunds)


async def reserve(ctx):
    await ctx.run(decline)


async def gather_steps(ctx):
    await asyncio.gather(ctx.run(charge), ctx.run(decline))


async def gather_coroutines(ctx):
    await asyncio.gather(pay(ctx), reserve(ctx))


async def gather_nested(ctx):
    async def inner():
        await asyncio.gather(pay_in_a_task(ctx), reserve(ctx))

    await asyncio.gather(inner(), asyncio.sleep(1_000))


async def gather_failing_at_once(ctx):
    async def check():
        raise TerminalError("declined")

    await asyncio.gather(ctx.run(charge), check())


async def group(ctx):
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(pay(ctx))
        tasks.create_task(reserve(ctx))


async def by_step(ctx):
    await ctx.run(note, "refunded")


async def by_task(ctx):
    await asyncio.shield(by_step(ctx))


async def by_call(ctx):
    await ctx.call(refunds)


async def by_send(ctx):
    ctx.send(refunds)


async def by_send_and_step(ctx):
    ctx.send(refunds)
    await ctx.run(asyncio.sleep, 0)


async def in_finally(ctx, work, refund):
    try:
        await work(ctx)
    finally:
        bank.is_cleaning_up = True
        await refund(ctx)


async def in_clause(ctx, work, refund):
    try:
        await work(ctx)
    except TerminalError as error:
        bank.is_cleaning_up = True
        await refund(ctx)
        raise TerminalError("declined, and refunded") from error


async def in_exit(ctx, work, refund):
    @asynccontextmanager
    async def refunding():
        try:
            yield
        finally:
            bank.is_cleaning_up = True
            await refund(ctx)

    async with refunding():
        await work(ctx)


def served(code):
    service = Service("orders")
    return [service, banks], service.handler(name="code")(code)


async def answer_after_cleanup_could_have_run(engine):
    await until(lambda: bank.is_cleaning_up and bank.is_asked.is_set())
    await pass_time(engine, 2)
    bank.answers.set()


async def ledger_of(code, **options):
    services, handler = served(code)
    async with Engine(services, **options) as engine:
        run = await engine.send(handler)
        await answer_after_cleanup_could_have_run(engine)
        with pytest.raises(TerminalError, match="declined"):
            await run.result()
        await engine.advance(1)
    return bank.ledger


@pytest.mark.parametrize(
    ("work", "refund"),
    [
        (work, refund)
        for work in (gather_steps, gather_coroutines, gather_nested, gather_failing_at_once, group)
        for refund in (by_step, by_task, by_call, by_send, by_send_and_step)
        if (work, refund) != (gather_failing_at_once, by_send)  # That handler never waits, so no step begins.
    ],
)
async def test_the_refund_follows_the_charge_and_nothing_else_begins(work, refund):
    async def code(ctx: Context) -> None:
        await in_finally(ctx, work, refund)

    assert await ledger_of(code) == ["charged", "refunded"]


@pytest.mark.parametrize("cleanup", [in_clause, in_exit])
async def test_each_kind_of_cleanup_stops_the_coroutines(cleanup):
    async def code(ctx: Context) -> None:
        await cleanup(ctx, gather_coroutines, by_step)

    assert await ledger_of(code, replay="never") == ["charged", "refunded"]


class Logged:
    async def __aenter__(self):
        pass

    async def __aexit__(self, kind, *_):
        if kind is None:
            return None
        return False


class Swallowing(Logged):
    async def __aexit__(self, kind, *_):
        return kind is not None or None


@asynccontextmanager
async def locked():
    try:
        yield
    finally:
        await asyncio.sleep(0)


@asynccontextmanager
async def swallowing():
    try:
        yield
    except TerminalError:
        await asyncio.sleep(0)


@pytest.mark.parametrize(
    "manager",
    [
        lambda ctx: asyncio.timeout(120),
        lambda ctx: asyncio.Lock(),
        lambda ctx: ctx.hold(Limit(1, name="bank")),
        lambda ctx: Logged(),
        lambda ctx: locked(),
    ],
    ids=["timeout", "lock", "hold", "class", "generator"],
)
async def test_a_block_that_catches_nothing_does_not_let_the_refund_overtake_the_charge(manager):
    async def code(ctx: Context) -> None:
        async with manager(ctx), asyncio.Semaphore():
            try:
                await asyncio.gather(pay(ctx), reserve(ctx))
            finally:
                bank.is_cleaning_up = True
                await by_step(ctx)

    assert await ledger_of(code) == ["charged", "refunded"]


@pytest.mark.parametrize("is_around", [True, False])
async def test_only_a_timeout_of_its_own_ends_cleanup_that_has_waited(is_around):
    is_refunding, is_refunded = threading.Event(), threading.Event()

    async def refund() -> None:
        is_refunding.set()
        await until(is_refunded.is_set)
        await note("refunded")

    async def code(ctx: Context) -> None:
        async with asyncio.timeout(100 if is_around else None):
            try:
                await gather_coroutines(ctx)
            finally:
                bank.is_cleaning_up = True
                with suppress(TimeoutError):
                    async with asyncio.timeout(None if is_around else 100):
                        await ctx.run(refund)

    services, handler = served(code)
    async with Engine(services, replay="never") as engine:
        run = await engine.send(handler)
        await answer_after_cleanup_could_have_run(engine)
        await until(is_refunding.is_set)
        await pass_time(engine, 101)
        is_refunded.set()
        with pytest.raises(TerminalError, match="declined"):
            await run.result()
    assert bank.ledger == ["charged", "refunded"][: 1 + is_around]


async def test_a_stopped_coroutine_cleans_up_but_takes_no_fallback():
    async def refuse() -> None:
        await asyncio.to_thread(charge)
        raise ConnectionError

    async def careful(ctx):
        try:
            await ctx.run(refuse)
        except TerminalError:
            await ctx.run(note, "fell back")
        finally:
            await ctx.run(note, "hung up")

    async def refund(ctx):
        await by_step(ctx)
        await ctx.sleep(1)

    async def code(ctx: Context) -> None:
        await in_finally(ctx, lambda ctx: asyncio.gather(careful(ctx), reserve(ctx)), refund)

    assert sorted(await ledger_of(code)) == ["charged", "hung up", "refunded"]


async def test_neither_a_retry_nor_a_queued_step_begins_during_the_cleanup():
    one = Limit(1)

    async def flaky() -> None:
        await note("tried")
        raise ConnectionError

    async def decline_later() -> None:
        await until(lambda: bank.ledger)
        await decline()

    def work(ctx):
        return asyncio.gather(
            ctx.step(retry=RetryPolicy(initial_interval=1))(flaky),
            ctx.step(limit=one)(charge),
            ctx.step(limit=one)(note, "queued"),
            ctx.run(decline_later),
        )

    async def code(ctx: Context) -> None:
        await in_finally(ctx, work, by_step)

    assert await ledger_of(code, replay="never") == ["tried", "charged", "refunded"]


async def test_the_cleanup_can_use_the_result_of_a_step_that_polls():
    def book() -> str:
        bank.is_asked.set()
        while not (bank.answers.wait(0.01) or step_cancelled()):
            pass
        return "room 7"

    async def code(ctx: Context) -> None:
        booked = ctx.run(book)

        async def unbook(ctx):
            await by_step(ctx)
            await ctx.run(note, f"unbooked {await booked}")

        await in_finally(ctx, lambda ctx: asyncio.gather(booked, ctx.run(decline)), unbook)

    assert await ledger_of(code) == ["refunded", "unbooked room 7"]


async def caught_later(ctx, work):
    try:
        await in_finally(ctx, work, by_step)
    except TerminalError:
        await ctx.signal("done", bool)


async def suppressed_later(ctx, work):
    with suppress(TerminalError):
        await in_finally(ctx, work, by_step)
    await ctx.signal("done", bool)


async def suppressed_by_a_stack(ctx, work):
    @asynccontextmanager
    async def refunding():
        try:
            yield
        finally:
            await by_step(ctx)

    async with AsyncExitStack() as stack:
        stack.enter_context(suppress(TerminalError))
        await stack.enter_async_context(refunding())
        await work(ctx)
    await ctx.signal("done", bool)


async def swallowed_by_a_class(ctx, work):
    async with asyncio.Lock(), Swallowing():
        await in_finally(ctx, work, by_step)
    await ctx.signal("done", bool)


async def swallowed_by_a_generator(ctx, work):
    async with swallowing():
        await in_finally(ctx, work, by_step)
    await ctx.signal("done", bool)


async def swallowed_by_an_exit_that_is_no_function(ctx, work):
    class Hidden(Logged):
        __aexit__ = partialmethod(Swallowing.__aexit__)

    async with Hidden():
        await in_finally(ctx, work, by_step)
    await ctx.signal("done", bool)


async def left_by_finally(ctx, work):
    code = "async def leave():\n try: await work(ctx)\n finally: await by_step(ctx); return"
    with warnings.catch_warnings(action="ignore"):  # Python warns of this form.
        exec(code, names := {"ctx": ctx, "work": work, "by_step": by_step})  # noqa: S102
    await names["leave"]()
    await ctx.signal("done", bool)


async def awaited_later(ctx, _):
    payment = asyncio.create_task(pay(ctx))
    try:
        await in_finally(ctx, lambda ctx: asyncio.gather(payment, reserve(ctx)), by_step)
    finally:
        await payment


@pytest.mark.parametrize(
    "form",
    [
        *(caught_later, suppressed_later, suppressed_by_a_stack, left_by_finally, awaited_later),
        *(swallowed_by_a_class, swallowed_by_a_generator, swallowed_by_an_exit_that_is_no_function),
    ],
)
async def test_coroutines_go_on_if_the_handler_may_still_want_them(form):
    async def code(ctx: Context) -> None:
        await form(ctx, gather_coroutines)

    services, handler = served(code)
    async with Engine(services, replay="never") as engine:
        await engine.send(handler)
        await until(lambda: bank.ledger)
        bank.answers.set()
        await until(lambda: len(bank.ledger) == 3)
    assert bank.ledger == ["refunded", "charged", "charged again"]


async def test_a_journal_of_earlier_rules_keeps_its_order(monkeypatch):
    monkeypatch.setattr(journal, "CURRENT_RULES", GIVING_UP_RULES - 1)
    monkeypatch.setattr(journal, "RULES_FIELD", rules_field(GIVING_UP_RULES - 1))

    async def refund(ctx):
        await by_call(ctx)
        await ctx.signal("done", bool)

    async def code(ctx: Context) -> None:
        await in_finally(ctx, gather_coroutines, refund)

    services, handler = served(code)
    async with Engine(services, replay="never") as engine:
        await engine.send(handler)
        await until(lambda: bank.ledger)
        bank.answers.set()
        await until(lambda: len(bank.ledger) == 3)
    assert bank.ledger == ["refunded", "charged", "charged again"]


@pytest.mark.parametrize("way_out", ["limit", "cancellation"])
async def test_a_hung_step_does_not_keep_the_call_back_for_good(way_out, monkeypatch):
    if way_out == "limit":
        monkeypatch.setattr(LeftSteps, "_wait_seconds", lambda *_: 0.01)

    async def code(ctx: Context) -> None:
        await in_finally(ctx, gather_coroutines, by_call)

    services, handler = served(code)
    async with Engine(services, replay="never") as engine:
        run = await engine.send(handler)
        await until(lambda: bank.is_cleaning_up)
        if way_out == "cancellation":
            await run.cancel()
        await until(lambda: bank.ledger)
        assert bank.ledger == ["refunded"]
        bank.answers.set()


async def test_a_second_cancellation_ends_the_wait_of_a_step_in_the_cleanup():
    async def code(ctx: Context) -> None:
        await in_finally(ctx, gather_coroutines, by_step)

    services, handler = served(code)
    async with Engine(services, replay="never") as engine:
        run = await engine.send(handler)
        await until(lambda: bank.is_cleaning_up)
        for _ in range(2):
            await run.cancel()
            await pass_time(engine, 1)
        await until(lambda: bank.ledger)
        assert bank.ledger == ["refunded"]
        bank.answers.set()


@pytest.mark.parametrize("is_nested", [False, True])
async def test_a_task_that_a_failed_group_cancels_refunds_after_its_own_charge(is_nested):
    async def careful(ctx):
        await in_finally(ctx, pay, by_step)

    async def nested(ctx):
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(careful(ctx))

    async def code(ctx: Context) -> None:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task((nested if is_nested else careful)(ctx))
            tasks.create_task(reserve(ctx))

    assert await ledger_of(code) == ["charged", "refunded"]


async def test_the_end_of_a_failed_run_does_not_interrupt_the_cleanup_of_a_coroutine():
    async def refund_slowly() -> None:
        bank.is_asked.set()
        await until(bank.answers.is_set)
        await note("refunded")

    async def code(ctx: Context) -> None:
        await asyncio.gather(
            in_finally(ctx, lambda ctx: ctx.run(str), lambda ctx: ctx.run(refund_slowly)), reserve(ctx)
        )

    assert await ledger_of(code, replay="never") == ["refunded"]


@pytest.mark.parametrize("cleanup", [in_finally, in_clause, in_exit])
async def test_a_cancellation_during_the_cleanup_lets_the_rest_begin_nothing(cleanup):
    async def refund(ctx):
        await by_step(ctx)
        await ctx.run(asyncio.sleep, 0.01)

    async def code(ctx: Context) -> None:
        await cleanup(ctx, gather_coroutines, refund)

    services, handler = served(code)
    async with Engine(services) as engine:
        run = await engine.send(handler)
        await until(lambda: bank.is_cleaning_up)
        await pass_time(engine, 2)
        await engine.cancel(run.id)
        await pass_time(engine, 2)
        bank.answers.set()
        with pytest.raises(TerminalError, match="declined"):
            await run.result()
    assert bank.ledger == ["charged", "refunded"]
