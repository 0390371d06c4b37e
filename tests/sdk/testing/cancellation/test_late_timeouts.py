"""A timeout that passes while Holdfast holds the handler back does not withdraw the cleanup within it."""

import asyncio
import threading
from contextlib import suppress

import pytest

from holdfast import Cancelled, Context, RetryPolicy, Service, TerminalError
from holdfast._handler.journal import journal
from holdfast._handler.journal.rules import STOP_RULES, rules_field
from holdfast.testing import Engine, _driver
from tests.sdk.testing.step_tools import pass_time
from tests.waiting import until

SECONDS_MAX = 20


class Bank:
    def __init__(self):
        self.ledger, self.is_asked, self.answers = [], threading.Event(), threading.Event()


bank = Bank()
banks = Service("banks")


@pytest.fixture(autouse=True)
def _new_bank(monkeypatch):
    bank.__init__()
    monkeypatch.setattr(_driver, "CLEANUP_SECONDS_MAX", 600)  # The engine's short limit would end each wait.
    yield
    bank.answers.set()


async def note(what: str) -> None:
    await asyncio.sleep(0)
    bank.ledger.append(what)


def pay() -> None:
    bank.is_asked.set()
    bank.answers.wait(SECONDS_MAX)
    bank.ledger.append("paid")


@banks.handler
async def release(ctx: Context) -> None:
    await ctx.run(note, "released")


async def by_step(ctx):
    try:
        await ctx.run(pay)
        await ctx.run(note, "shipped")
    finally:
        await ctx.run(note, "released")


async def by_two_steps(ctx):
    try:
        await ctx.run(pay)
    finally:
        await ctx.run(asyncio.sleep, 0)
        await ctx.run(note, "released")


async def by_call(ctx):
    try:
        await ctx.run(pay)
    finally:
        await ctx.call(release)


async def by_shield(ctx):
    try:
        await ctx.run(pay)
        await ctx.run(note, "shipped")
    finally:
        await asyncio.shield(ctx.run(asyncio.sleep, 0))
        await asyncio.shield(ctx.run(note, "released"))


async def by_clause(ctx):
    await ctx.run(pay)
    try:
        await ctx.run(note, "shipped")
    except Cancelled:
        await ctx.run(note, "released")


async def under_timeout(ctx, body):
    async with asyncio.timeout(3):
        await body(ctx)


async def under_wait_for(ctx, body):
    await asyncio.wait_for(asyncio.create_task(body(ctx)), 3)


async def under_group(ctx, body):
    async with asyncio.timeout(3), asyncio.TaskGroup() as group:
        group.create_task(body(ctx))


def served(limit, body):
    async def code(ctx: Context) -> None:
        await limit(ctx, body)

    service = Service("orders")
    return [service, banks], service.handler(name="code")(code)


async def cancel_and_outlast_the_timeout(engine, handler):
    run = await engine.send(handler)
    await until(bank.is_asked.is_set)
    await engine.cancel(run.id)
    await pass_time(engine, 5)
    bank.answers.set()
    return run


@pytest.mark.parametrize("replay", ["always", "never"])
@pytest.mark.parametrize(
    ("limit", "body"),
    [
        *((under_timeout, body) for body in (by_step, by_two_steps, by_call, by_shield, by_clause)),
        (under_wait_for, by_step),
        (under_group, by_step),
    ],
)
async def test_cleanup_runs_although_the_timeout_has_passed_in_a_cancellations_wait(limit, body, replay):
    services, handler = served(limit, body)
    async with Engine(services, replay=replay) as engine:
        run = await cancel_and_outlast_the_timeout(engine, handler)
        await asyncio.gather(run.result(), return_exceptions=True)
    assert bank.ledger == ["paid", "released"]


async def test_a_timeout_that_a_cancellations_wait_has_nearly_used_up_spares_the_cleanup():
    is_releasing, is_released = threading.Event(), threading.Event()

    async def release_slowly() -> None:
        is_releasing.set()
        await until(is_released.is_set)
        await note("released")

    async def body(ctx):
        try:
            await ctx.run(pay)
        finally:
            await ctx.run(release_slowly)

    services, handler = served(under_timeout, body)
    async with Engine(services, replay="never") as engine:
        run = await engine.send(handler)
        await until(bank.is_asked.is_set)
        await engine.cancel(run.id)
        await pass_time(engine, 2)
        bank.answers.set()
        await until(is_releasing.is_set)
        await pass_time(engine, 2)
        is_released.set()
        await asyncio.gather(run.result(), return_exceptions=True)
    assert bank.ledger == ["paid", "released"]


async def test_two_timeouts_that_have_passed_do_not_hide_the_cancellation():
    async def limit(ctx, body):
        try:
            async with asyncio.timeout(4):
                try:
                    await under_timeout(ctx, body)
                finally:
                    await ctx.run(note, "logged")
        except TimeoutError:
            await ctx.run(note, "fell back")

    services, handler = served(limit, by_step)
    async with Engine(services) as engine:
        run = await cancel_and_outlast_the_timeout(engine, handler)
        with pytest.raises(TerminalError, match="cancelled"):
            await run.result()
    assert bank.ledger == ["paid", "released", "logged"]


@pytest.mark.parametrize("limit", [under_timeout, under_wait_for])
async def test_the_cancellation_goes_before_a_timeout_that_has_waited_for_cleanup(limit):
    async def body(ctx):
        await by_two_steps(ctx)
        await ctx.run(note, "shipped")

    async def refunding(ctx, body):
        try:
            await limit(ctx, body)
        except TimeoutError:
            return
        except Cancelled:
            await ctx.run(note, "refunded")
            raise

    services, handler = served(refunding, body)
    async with Engine(services) as engine:
        run = await cancel_and_outlast_the_timeout(engine, handler)
        with pytest.raises(TerminalError, match="cancelled"):
            await run.result()
    assert bank.ledger == ["paid", "released", "refunded"]


async def test_a_journal_of_earlier_rules_keeps_its_timeout(monkeypatch):
    monkeypatch.setattr(journal, "CURRENT_RULES", STOP_RULES - 1)
    monkeypatch.setattr(journal, "RULES_FIELD", rules_field(STOP_RULES - 1))
    assert await ledger_after_a_pause(sleeps_first) == ["timed out"]


async def sleeps_first(ctx):
    try:
        await ctx.sleep(1)
    finally:
        await ctx.run(note, "released")
    await ctx.run(note, "shipped")


async def hangs_in_cleanup(ctx):
    try:
        await ctx.sleep(1)
    finally:
        await ctx.call(waits)


@banks.handler
async def waits(ctx: Context) -> None:
    await ctx.run(note, "waiting")
    await ctx.sleep("30d")


async def only_works(ctx):
    await ctx.sleep(1)
    await ctx.run(note, "shipped")


async def in_gather(ctx):
    await asyncio.gather(only_works(ctx), sleeps_first(ctx))


async def sleeps_between_steps(ctx):
    try:
        await ctx.sleep(1)
    finally:
        await ctx.run(asyncio.sleep, 0)
        await ctx.sleep(1)
        await ctx.run(note, "released")
    await ctx.run(note, "shipped")


async def in_task(ctx):
    async def body():
        try:
            await ctx.sleep(1)
        finally:
            await ctx.run(note, "released")

    await asyncio.create_task(body())
    await ctx.run(note, "shipped")


async def under_a_second_timeout(ctx):
    async with asyncio.timeout(2):
        try:
            await ctx.sleep(1)
        finally:
            await ctx.run(note, "released")
    await ctx.sleep(100)
    await ctx.run(note, "shipped")


async def in_group(ctx):
    async with asyncio.TaskGroup() as group:
        group.create_task(only_works(ctx))
        group.create_task(sleeps_first(ctx))


async def ledger_after_a_pause(body, beside=None, **options):
    async def limit(ctx, body):
        other = None if beside is None else asyncio.create_task(beside(ctx))
        try:
            await under_timeout(ctx, body)
        except TimeoutError:
            await ctx.run(note, "timed out")
        if other is not None:
            await other

    services, handler = served(limit, body)
    async with Engine(services, **options) as engine:
        run = await engine.send(handler)
        await engine.settle()
        await engine.pause(run.id)
        await engine.advance(10)
        await engine.resume(run.id)
        began = engine.now
        await run.result()
        assert (engine.now - began).total_seconds() <= 301
    return bank.ledger


@pytest.mark.parametrize("replay", ["always", "never"])
@pytest.mark.parametrize(
    ("body", "ledger"),
    [
        (sleeps_first, ["released", "timed out"]),
        (hangs_in_cleanup, ["waiting", "timed out"]),
        (only_works, ["timed out"]),
        (sleeps_between_steps, ["released", "timed out"]),
        (in_task, ["released", "timed out"]),
        (under_a_second_timeout, ["released", "timed out"]),
        (in_group, ["released", "timed out"]),
    ],
)
async def test_after_an_outage_only_the_cleanup_gets_more_time(body, ledger, replay):
    assert await ledger_after_a_pause(body, replay=replay) == ledger


async def test_a_refund_runs_if_the_timeout_passes_in_an_outage_after_the_cancellation():
    async def body(ctx):
        try:
            await ctx.sleep(100)
        except Cancelled:
            await ctx.sleep(1)
            await ctx.run(note, "refunded")

    services, handler = served(under_timeout, body)
    async with Engine(services) as engine:
        run = await engine.send(handler)
        await engine.settle()
        await engine.cancel(run.id)
        await engine.settle()
        await engine.pause(run.id)
        await engine.advance(10)
        await engine.resume(run.id)
        await run.result()
    assert bank.ledger == ["refunded"]


async def test_the_other_parts_of_a_gather_time_out_at_once():
    assert sorted(await ledger_after_a_pause(in_gather)) == ["released", "timed out"]


async def test_cleanup_that_is_being_retried_has_begun():
    def fail() -> None:
        raise ConnectionError

    async def body(ctx):
        try:
            await ctx.sleep(1)
        finally:
            await ctx.step(retry=RetryPolicy(initial_interval="1h", max_interval="1h"))(fail)

    async def limit(ctx, body):
        with suppress(TimeoutError):
            await asyncio.wait_for(body(ctx), 100)

    services, handler = served(limit, body)
    async with Engine(services) as engine:
        began = engine.now
        await engine.call(handler)
        assert (engine.now - began).total_seconds() < 101


async def test_the_cleanup_of_another_task_delays_no_timeout():
    assert "shipped" not in await ledger_after_a_pause(only_works, beside=sleeps_beside)


async def sleeps_beside(ctx):
    try:
        await ctx.sleep(1)
    finally:
        await ctx.run(asyncio.sleep, 0.05)


async def test_a_timeout_interrupts_cleanup_that_has_begun():
    async def hang() -> None:
        bank.is_asked.set()
        await asyncio.Event().wait()

    async def body(ctx):
        try:
            await ctx.run(note, "paid")
        finally:
            await ctx.run(hang)

    async def limit(ctx, body):
        try:
            await under_timeout(ctx, body)
        except TimeoutError:
            await ctx.run(note, "timed out")
            await ctx.sleep(1)
            raise TerminalError("too slow") from None

    services, handler = served(limit, body)
    async with Engine(services) as engine:
        run = await engine.send(handler)
        await until(bank.is_asked.is_set)
        await pass_time(engine, 4)
        await until(lambda: "timed out" in bank.ledger)
        with pytest.raises(TerminalError, match="too slow"):
            await run.result()
