"""A cancellation and a deadline wait for the calls that they cancel, whose successes count."""

import asyncio
import threading
from collections import Counter
from contextlib import suppress

import pytest

from holdfast import (
    Cancelled,
    Context,
    ObjectContext,
    Service,
    TerminalError,
    VirtualObject,
    Workflow,
    WorkflowContext,
    saga,
)
from holdfast._handler.runners.open_calls import OpenCalls
from holdfast._handler.steps.attempt.stop_requests import StopRequests
from holdfast.testing import Engine, _driver
from holdfast_proto.admin_pb2 import Cause
from holdfast_proto.journal.framing import MessageType
from holdfast_proto.journal.journal_commands import CANCELLED_CALLS_WAIT
from tests.cluster.explaining import explain_in
from tests.sdk.testing.step_tools import detail_of, pass_time
from tests.waiting import until

REPLAYS = pytest.mark.parametrize("replay", ["never", "always"])
KINDS = pytest.mark.parametrize("is_async", [True, False], ids=["async", "def"])
SECONDS_MAX = 20
WIDE = 2_000


class Bank:
    def __init__(self):
        self.ledger, self.is_asked, self.answers = [], threading.Event(), threading.Event()
        self.is_stopping = False


bank = Bank()


@pytest.fixture(autouse=True)
def _new_bank(monkeypatch):
    def noting(*args, method=StopRequests.limit_wait):
        bank.is_stopping = True
        method(*args)

    bank.__init__()
    monkeypatch.setattr(_driver, "CLEANUP_SECONDS_MAX", SECONDS_MAX)
    monkeypatch.setattr(StopRequests, "limit_wait", noting)
    yield
    bank.answers.set()


def ask_bank() -> str:
    bank.is_asked.set()
    bank.answers.wait(SECONDS_MAX)
    bank.ledger.append("charge")
    return "p-1"


def note(what: str) -> None:
    bank.ledger.append(what)


payments, desk = Service("payments"), VirtualObject("desk")


@payments.handler
async def charge(ctx: Context) -> str:
    return await ctx.run(ask_bank)


@payments.task
def charge_card() -> str:
    return ask_bank()


@payments.handler
async def charge_in_an_hour(ctx: Context) -> str:
    await ctx.sleep("1h")
    return await ctx.run(ask_bank)


@payments.handler
async def relay(ctx: Context) -> str:
    return await ctx.call(charge)


@payments.handler
async def record(ctx: Context, what: str) -> None:
    await ctx.run(note, what)


@payments.handler
async def confirm_late(ctx: Context) -> str:
    try:
        await ctx.signal("never", bool)
    except Cancelled:
        await ctx.sleep(60)
        await ctx.run(note, "charge")
    return "p-1"


@payments.handler
async def release_late(ctx: Context) -> None:
    try:
        await ctx.signal("never", bool)
    finally:
        await ctx.sleep(120)
        await ctx.run(note, "released")


@payments.handler
async def decline_late(ctx: Context) -> None:
    try:
        await ctx.signal("never", bool)
    except Cancelled:
        await ctx.sleep(120)
        await ctx.run(note, "released")
    raise TerminalError("declined", code=402)


async def clean_up_for_ever(ctx):
    try:
        await ctx.signal("never", bool)
    except Cancelled:
        ctx.send(record, "cancelled")
        await clean_up_for_ever(ctx)


@payments.handler
async def hang(ctx: Context) -> None:
    await clean_up_for_ever(ctx)


@payments.handler(debounce="1h", per="all")
async def debounced(ctx: Context) -> None:
    pass


@desk.handler
async def occupy(ctx: ObjectContext) -> None:
    await ctx.signal("never", bool)


def served(code, **options):
    service = Service("shop")
    return [service, payments, desk], service.handler(name="code", **options)(code)


async def outcome_of(run):
    try:
        return await run.result()
    except TerminalError as error:
        return error.code


async def cancel_at_the_bank(engine, handler):
    run = await engine.send(handler)
    await until(bank.is_asked.is_set)
    await run.cancel()
    await until(lambda: bank.is_stopping)
    return run


async def cancel_when_idle(engine, handler):
    run = await engine.send(handler)
    await engine.advance(1)
    await run.cancel()
    await engine.settle()
    return run


async def seconds_to_end(engine, handler):
    run, began = await cancel_when_idle(engine, handler), engine.now
    assert await outcome_of(run) == 409
    return (engine.now - began).total_seconds()


def refunding(callee, is_async=True):
    async def code(ctx: Context) -> None:
        payment = await ctx.call(callee)
        try:
            await ctx.run(note, "ship")
        except Cancelled:
            await ctx.run(note, f"refund {payment}")
            raise

    def blocking(ctx: Context) -> None:
        payment = ctx.call(callee).result()
        try:
            ctx.run(note, "ship").result()
        except Cancelled:
            ctx.run(note, f"refund {payment}").result()
            raise

    return code if is_async else blocking


# ---------------------------------------------------------------- a success counts


@REPLAYS
@KINDS
async def test_the_caller_gets_the_result_and_the_cancellation_at_its_next_wait(is_async, replay):
    services, handler = served(refunding(charge, is_async))
    async with Engine(services, replay=replay) as engine:
        run = await cancel_at_the_bank(engine, handler)
        bank.answers.set()
        assert await outcome_of(run) == 409
    assert bank.ledger == ["charge", "refund p-1"]


@REPLAYS
async def test_a_deadline_waits_for_a_task(replay):
    services, handler = served(refunding(charge_card), deadline="1m")
    async with Engine(services, replay=replay) as engine:
        run = await engine.send(handler)
        await until(bank.is_asked.is_set)
        await pass_time(engine, 61)
        await until(lambda: bank.is_stopping)
        bank.answers.set()
        assert await outcome_of(run) == 408
    assert bank.ledger == ["charge", "refund p-1"]


@REPLAYS
async def test_a_success_passes_through_a_chain_of_callers(replay):
    services, handler = served(refunding(relay))
    async with Engine(services, replay=replay) as engine:
        run = await cancel_at_the_bank(engine, handler)
        bank.answers.set()
        assert await outcome_of(run) == 409
    assert bank.ledger == ["charge", "refund p-1"]


@REPLAYS
@KINDS
@pytest.mark.parametrize("lost", ["app", "node"])
async def test_the_wait_is_durable(lost, is_async, replay):
    services, handler = served(refunding(confirm_late, is_async))
    async with Engine(services, replay=replay) as engine:
        run = await cancel_when_idle(engine, handler)
        await engine.crash(lost)
        assert await outcome_of(run) == 409
    assert bank.ledger == ["charge", "refund p-1"]


@REPLAYS
@pytest.mark.parametrize("together", ["gather", "group"])
async def test_each_task_gets_its_own_success_and_cleanup_follows_all_calls(together, replay):
    async def code(ctx: Context) -> None:
        work = [refunding(confirm_late)(ctx), refunding(release_late)(ctx)]
        try:
            if together == "gather":
                await asyncio.gather(*work, return_exceptions=True)
            else:
                async with asyncio.TaskGroup() as group:
                    for each in work:
                        group.create_task(each)
        finally:
            await ctx.run(note, "cleanup")

    services, handler = served(code)
    async with Engine(services, replay=replay) as engine:
        assert await outcome_of(await cancel_when_idle(engine, handler)) == 409
    assert bank.ledger == ["charge", "released", "refund p-1", "cleanup"]


@REPLAYS
@pytest.mark.parametrize("slower", ["step", "call"])
async def test_a_step_and_a_call_are_both_awaited(slower, replay):
    async def code(ctx: Context) -> list[str]:
        return [*await asyncio.gather(ctx.run(ask_bank), ctx.call(confirm_late))]

    services, handler = served(code)
    async with Engine(services, replay=replay) as engine:
        run = await cancel_at_the_bank(engine, handler)
        if slower == "step":
            await pass_time(engine, 90)
            await until(lambda: bank.ledger)
        bank.answers.set()
        assert await run.result() == ["p-1", "p-1"]


@REPLAYS
async def test_a_call_that_is_not_awaited_yet_has_its_result_for_the_cleanup(replay):
    async def code(ctx: Context) -> None:
        payment = ctx.call(confirm_late)
        try:
            await ctx.signal("never", bool)
        finally:
            await ctx.run(note, f"refund {payment.result()}")

    services, handler = served(code)
    async with Engine(services, replay=replay) as engine:
        assert await seconds_to_end(engine, handler) == 60
    assert bank.ledger == ["charge", "refund p-1"]


@REPLAYS
@pytest.mark.parametrize("in_task", [False, True])
async def test_a_saga_gets_the_result_that_its_undo_needs_and_sends_nothing_more(in_task, replay):
    async def pay(ctx: Context) -> None:
        async with saga(ctx) as steps:
            steps.undo(note, f"refund {await ctx.call(confirm_late)}")
            ctx.send(record, "ship")

    async def code(ctx: Context) -> None:
        await asyncio.create_task(pay(ctx))

    services, handler = served(code if in_task else pay)
    async with Engine(services, replay=replay) as engine:
        assert await outcome_of(await cancel_when_idle(engine, handler)) == 409
        await engine.settle()
    assert bank.ledger == ["charge", "refund p-1"]


@REPLAYS
async def test_a_saga_waits_for_the_calls_of_a_callee_that_returns_during_the_wait(replay):
    courier = Service("courier")

    @courier.handler
    async def book(ctx: Context) -> None:
        ctx.call(release_late)
        await asyncio.shield(ctx.sleep(10))

    async def code(ctx: Context) -> None:
        async with saga(ctx) as steps:
            steps.undo(note, "refund")
            await ctx.call(book)

    services, handler = served(code)
    async with Engine([*services, courier], replay=replay) as engine:
        assert await seconds_to_end(engine, handler) == 120
    assert bank.ledger == ["released", "refund"]


@REPLAYS
async def test_a_def_handler_that_awaits_only_the_id_of_its_callee_waits_too(replay):
    def code(ctx: Context) -> None:
        bank.is_asked.set()
        bank.answers.wait(SECONDS_MAX)
        ctx.call(record, "called").invocation_id.result()
        ctx.run(note, "ship").result()

    services, handler = served(code)
    async with Engine(services, replay=replay) as engine:
        run = await engine.send(handler)
        await until(bank.is_asked.is_set)
        await run.cancel()
        bank.answers.set()
        assert await outcome_of(run) == 409
    assert "ship" not in bank.ledger


async def test_an_update_is_not_cancelled_so_its_answer_counts():
    account = Workflow("account")

    @account.main
    async def keep(ctx: WorkflowContext) -> None:
        await ctx.sleep(60)
        await ctx.handle_updates(debits := [], until=lambda: bool(debits))

    @account.update
    def debit(ctx: WorkflowContext, debits: list[str]) -> str:
        debits.append("p-1")
        return "p-1"

    services, handler = served(refunding(debit["ada"]))
    async with Engine([*services, account]) as engine:
        await engine.send(keep["ada"])
        assert await seconds_to_end(engine, handler) == 59
    assert bank.ledger == ["refund p-1"]


async def test_a_wide_fan_out_is_not_searched_for_each_result(monkeypatch):
    async def code(ctx: Context) -> None:
        await asyncio.gather(*(ctx.call(occupy["k"]) for _ in range(WIDE)))

    def counting(calls, are_known=OpenCalls.are_ids_known.fget):
        searches.append(None)
        return are_known(calls)

    searches = []
    monkeypatch.setattr(OpenCalls, "are_ids_known", property(counting))
    services, handler = served(code)
    async with Engine(services, replay="never") as engine:
        assert await seconds_to_end(engine, handler) == 0
    assert len(searches) < 10


# ---------------------------------------------------------------- other outcomes


def cleaning_up(start, is_async=True):
    async def code(ctx: Context) -> None:
        try:
            await start(ctx)
        except Cancelled:
            await ctx.run(note, "cleanup")
            await ctx.run(note, "more cleanup")
            raise

    def blocking(ctx: Context) -> None:
        try:
            start(ctx).result()
        except Cancelled:
            ctx.run(note, "cleanup").result()
            ctx.run(note, "more cleanup").result()
            raise

    return code if is_async else blocking


CLEANUP = ["cleanup", "more cleanup"]


@REPLAYS
@KINDS
@pytest.mark.parametrize("callee", [release_late, decline_late])
async def test_a_call_that_fails_raises_the_cancellation_after_its_own_cleanup(callee, is_async, replay):
    services, handler = served(cleaning_up(lambda ctx: ctx.call(callee), is_async))
    async with Engine(services, replay=replay) as engine:
        assert await outcome_of(await cancel_when_idle(engine, handler)) == 409
    assert bank.ledger == ["released", *CLEANUP]


async def test_the_next_run_on_the_key_follows_the_callee():
    order = VirtualObject("order")

    @order.handler
    async def pay(ctx: ObjectContext) -> None:
        await ctx.call(release_late)

    @order.handler
    async def close(ctx: ObjectContext) -> None:
        await ctx.run(note, "closed")

    async with Engine([order, payments]) as engine:
        await cancel_when_idle(engine, pay["o-1"])
        await engine.call(close["o-1"])
    assert bank.ledger == ["released", "closed"]


# ---------------------------------------------------------------- calls that delay nothing


async def given_up(ctx):
    with suppress(TimeoutError):
        await asyncio.wait_for(ctx.call(release_late), 0.001)
    await ctx.signal("never", bool)


NO_WAIT = {
    "given up": given_up,
    "shielded": lambda ctx: asyncio.shield(ctx.call(hang)),
    "queued": lambda ctx: ctx.call(occupy["k"]),
    "debounced": lambda ctx: ctx.call(debounced),
    "shared": lambda ctx: ctx.options(idempotency_key="k").call(hang),
    "attached": lambda ctx: ctx.attach(hang, idempotency_key="k"),
}


@REPLAYS
@pytest.mark.parametrize("start", NO_WAIT.values(), ids=NO_WAIT)
async def test_the_cleanup_begins_at_once(start, replay):
    services, handler = served(cleaning_up(start))
    async with Engine(services, replay=replay) as engine:
        await engine.send(occupy["k"])
        await engine.options(idempotency_key="k").send(hang)
        await cancel_when_idle(engine, handler)
        assert bank.ledger == CLEANUP


async def test_a_paused_callee_is_resumed_for_its_cleanup():
    services, handler = served(cleaning_up(lambda ctx: ctx.options(idempotency_key="k").call(release_late)))
    async with Engine(services) as engine:
        run = await engine.send(handler)
        await engine.settle()
        await engine.pause(release_late, idempotency_key="k")
        await run.cancel()
        assert await outcome_of(run) == 409
    assert bank.ledger == ["released", *CLEANUP]


# ---------------------------------------------------------------- the ways out


@REPLAYS
@KINDS
async def test_the_cleanup_goes_on_after_five_minutes_however_often_the_node_restarts(is_async, replay, caplog):
    services, handler = served(cleaning_up(lambda ctx: ctx.call(hang), is_async))
    async with Engine(services, replay=replay) as engine:
        await cancel_when_idle(engine, handler)
        await engine.advance(200)
        await engine.crash("node")
        await engine.advance(99)
        assert bank.ledger == ["cancelled"]
        await engine.advance(1)
        assert bank.ledger == ["cancelled", *CLEANUP]
    assert caplog.text.count("goes on without its cancelled call of payments/hang") == 1


@REPLAYS
@KINDS
async def test_a_second_cancellation_ends_the_wait_and_reaches_the_callee_once(is_async, replay):
    services, handler = served(cleaning_up(lambda ctx: ctx.call(hang), is_async))
    async with Engine(services, replay=replay) as engine:
        run = await cancel_when_idle(engine, handler)
        await run.cancel()
        await engine.settle()
        assert Counter(bank.ledger) == Counter(["cancelled", "cancelled", *CLEANUP])
        assert await outcome_of(run) == 409


@REPLAYS
async def test_a_second_cancellation_keeps_an_earlier_success(replay):
    async def code(ctx: Context) -> None:
        ctx.call(hang)
        await refunding(confirm_late)(ctx)

    services, handler = served(code)
    async with Engine(services, replay=replay) as engine:
        run = await cancel_when_idle(engine, handler)
        await engine.advance(90)
        await run.cancel()
        await engine.settle()
        assert Counter(bank.ledger) == Counter(["cancelled", "cancelled", "charge", "refund p-1"])
        assert sum(each.type == MessageType.SEND_SIGNAL for each in detail_of(engine, run.id).journal) == 3


async def test_the_limit_ends_the_wait_of_a_cleanup_that_calls_the_key_of_its_caller():
    order, stock = VirtualObject("order"), Service("stock")

    @order.handler
    async def pay(ctx: ObjectContext) -> None:
        await ctx.call(reserve)

    @order.handler
    async def close(ctx: ObjectContext) -> None:
        await ctx.run(note, "closed")

    @stock.handler
    async def reserve(ctx: Context) -> None:
        try:
            await ctx.signal("never", bool)
        except Cancelled:
            await ctx.call(close["o-1"])

    async with Engine([order, stock]) as engine:
        assert await seconds_to_end(engine, pay["o-1"]) == 300
        await engine.settle()
    assert bank.ledger == ["closed"]


# ---------------------------------------------------------------- what operators see and do


async def test_why_names_the_wait_and_the_calls_that_are_left():
    async def code(ctx: Context) -> None:
        await asyncio.gather(ctx.call(confirm_late), ctx.call(hang))

    services, handler = served(code)
    async with Engine(services) as engine:
        run = await cancel_when_idle(engine, handler)
        await engine.advance(61)
        wait, call = explain_in(engine, run.id).invocations[0].causes
        assert (wait.kind, wait.at_ms) == (Cause.SLEEP, round(engine.now.timestamp() * 1000) + 239_000)
        assert f"`holdfast invocations cancel {run.id}`" in wait.remedy
        assert (call.kind, call.handler) == (Cause.CALL, "hang")


async def test_the_timer_of_a_wait_that_has_ended_is_not_shown_and_wakes_nothing(caplog):
    async def code(ctx: Context) -> bool:
        try:
            await ctx.call(release_late)
        except Cancelled:
            return await ctx.signal("go", bool)
        return False

    services, handler = served(code)
    async with Engine(services) as engine:
        run = await cancel_when_idle(engine, handler)
        await engine.advance(121)
        causes = explain_in(engine, run.id).invocations[0].causes
        assert [each.kind for each in causes] == [Cause.CANCELLED_AND_CONTINUED, Cause.SIGNAL]
        await engine.advance(600)
        await engine.signal(run.id, "go", True)
        assert await run.result()
    assert "goes on without" not in caplog.text


@REPLAYS
@pytest.mark.parametrize("succeeds", [False, True])
async def test_a_reset_needs_no_force_and_keeps_a_success_or_runs_the_call_again(succeeds, replay):
    async def code(ctx: Context) -> str:
        payment = await ctx.call(charge if succeeds else charge_in_an_hour)
        await ctx.run(note, "ship")
        return payment

    services, handler = served(code)
    async with Engine(services, replay=replay) as engine:
        run = await (cancel_at_the_bank if succeeds else cancel_when_idle)(engine, handler)
        bank.answers.set()
        assert await outcome_of(run) == 409
        await run.reset()
        assert await run.result() == "p-1"
        assert CANCELLED_CALLS_WAIT not in [each.name for each in detail_of(engine, run.id).journal]
    assert bank.ledger == ["charge", "ship"]
