"""The examples and rules of docs/handlers/errors.md hold on the test engine."""

import asyncio
from unittest.mock import Mock

import pytest

from holdfast import Context, RetryPolicy, Service, TerminalError
from holdfast.testing import SyncEngine
from tests.repository.documents import load

PAGE = "handlers/errors.md"


def test_only_ordinary_exceptions_are_retried() -> None:
    page = load(PAGE)
    with SyncEngine([page.orders]) as engine:
        assert engine.call(page.pay, "visa") == "paid"
        with pytest.raises(TerminalError, match="card declined"):
            engine.call(page.pay, "stolen")

    assert page.tries == ["visa", "visa", "visa", "stolen"]


def test_an_error_carries_its_code_and_metadata() -> None:
    page = load(PAGE)

    @page.orders.handler
    async def reserve(ctx: Context, sku: str) -> None:
        raise TerminalError("sold out", code=422, sku=sku)

    with SyncEngine([page.orders]) as engine, pytest.raises(TerminalError) as failure:
        engine.call(reserve, "tea")

    assert failure.value.code == 422
    assert failure.value.metadata["sku"] == "tea"


def test_the_last_attempt_pauses_the_invocation() -> None:
    page = load(PAGE)
    with SyncEngine([page.orders]) as engine:
        renewal = engine.send(page.renew, "visa")
        engine.advance("1h")
        assert renewal.status().status == "paused"
        renewal.resume()
        assert renewal.result() == "paid"


def test_retries_can_be_disabled() -> None:
    page = load(PAGE)

    @page.orders.handler(retry=RetryPolicy(max_attempts=1), on_max_attempts="fail")
    async def try_once(ctx: Context, card: str) -> str:
        return await ctx.run(page.charge, card)

    with SyncEngine([page.orders]) as engine, pytest.raises(TerminalError, match="the bank is down"):
        engine.call(try_once, "visa")

    assert page.tries == ["visa"]


def test_the_failure_handler_gets_the_error() -> None:
    page = load(PAGE)
    with SyncEngine([page.orders]) as engine:
        collection = engine.send(page.collect, "visa")
        engine.advance("1h")

    assert "the bank is down" in page.dead_letters[collection.id]


def test_a_cancelled_handler_cleans_up() -> None:
    page = load(PAGE)
    with SyncEngine([page.orders]) as engine:
        booking = engine.send(page.hold_seat, "7A")
        engine.settle()
        booking.cancel()
        with pytest.raises(TerminalError, match="cancelled"):
            booking.result()

    assert page.released == ["7A"]


def test_a_handler_cancels_one_call() -> None:
    page = load(PAGE)

    @page.orders.handler
    async def plan_trip(ctx: Context) -> str:
        seat = ctx.send(page.hold_seat, "7A")
        if await ctx.signal("travel by", str) == "train":
            ctx.cancel(await seat.invocation_id)
        return "planned"

    with SyncEngine([page.orders]) as engine:
        trip = engine.send(plan_trip)
        engine.settle()
        engine.signal(trip.id, "travel by", "train")
        assert trip.result() == "planned"
        engine.settle()

    assert page.released == ["7A"]


def test_a_deadline_fails_the_call_after_its_cleanup() -> None:
    page = load(PAGE)
    with SyncEngine([page.orders]) as engine, pytest.raises(TerminalError) as failure:
        engine.options(deadline="15m").call(page.hold_seat, "7A")

    assert failure.value.code == 408
    assert page.released == ["7A"]


def test_an_abandoned_call_is_cancelled_on_request() -> None:
    page = load(PAGE)

    @page.orders.handler(cancel_abandoned=True)
    async def book(ctx: Context, seat: str) -> str:
        try:
            async with asyncio.timeout(600):
                await ctx.call(page.hold_seat, seat)
        except TimeoutError:
            return "too late"
        return "booked"

    with SyncEngine([page.orders]) as engine:
        assert engine.call(book, "7A") == "too late"
        engine.settle()

    assert page.released == ["7A"]


@pytest.mark.parametrize(("error", "executions"), [(ValueError, 1), (ConnectionError, 5)])
def test_only_the_non_retryable_type_fails_at_once(error: type[Exception], executions: int) -> None:
    page = load(PAGE)
    page.charge = Mock(side_effect=error("refused"))
    with SyncEngine([page.orders]) as engine, pytest.raises(TerminalError, match="refused"):
        engine.call(page.pay_deposit, "visa")
    assert page.charge.call_count == executions


def test_a_declared_type_is_retried_without_retry_if() -> None:
    orders = Service("orders")
    charge = Mock(side_effect=ValueError("refused"))

    @orders.handler
    async def pay(ctx: Context) -> None:
        await ctx.step(retry=RetryPolicy(max_attempts=5), raises=ValueError)(charge)

    with SyncEngine([orders]) as engine, pytest.raises(TerminalError, match="refused"):
        engine.call(pay)
    assert charge.call_count == 5
