"""The examples and rules of docs/handlers/sagas.md hold on the test engine."""

import pytest

from holdfast import Context, ObjectContext, Service, TerminalError, VirtualObject, saga
from holdfast.testing import SyncEngine
from tests.repository.documents import load

PAGE = "handlers/sagas.md"


def test_a_failed_order_is_refunded() -> None:
    page = load(PAGE)
    with SyncEngine([page.orders]) as engine:
        engine.call(page.place, "DE")
        assert page.history == ["charged", "shipped"]

        page.history.clear()
        with pytest.raises(TerminalError, match="Antarctica"):
            engine.call(page.place, "AQ")
        assert page.history == ["charged", "refunded"]


def test_a_failed_undo_does_not_stop_the_others() -> None:
    page = load(PAGE)

    def cancel_hotel() -> None:
        raise TerminalError("the room is not refundable")

    @page.orders.handler
    async def book_trip(ctx: Context) -> None:
        async with saga(ctx) as steps:
            steps.undo(page.refund, ctx.id)
            steps.undo(cancel_hotel)
            raise TerminalError("no flight")

    with SyncEngine([page.orders]) as engine, pytest.raises(TerminalError, match="cancel_hotel"):
        engine.call(book_trip)

    assert page.history == ["refunded"]


def test_an_undo_rolls_back_state() -> None:
    page = load(PAGE)
    stock = VirtualObject("stock")

    @stock.handler
    async def sell(ctx: ObjectContext, country: str) -> int:
        async with saga(ctx) as steps:
            before = await ctx.get("sold", int, 0)
            steps.undo(ctx.set, "sold", before)
            ctx.set("sold", before + 1)
            await steps.commit(page.ship, country)
        return before + 1

    with SyncEngine([stock]) as engine:
        with pytest.raises(TerminalError):
            engine.call(sell["tea"], "AQ")
        assert engine.call(sell["tea"], "DE") == 1


def test_an_unknown_outcome_is_not_refunded() -> None:
    page = load(PAGE)
    with SyncEngine([page.orders]) as engine:
        assert engine.call(page.place_express, "post") == "shipped"
        assert page.history == ["charged", "shipped"]

        page.history.clear()
        assert engine.call(page.place_express, "pigeon") == "ask the carrier"
        assert page.history == ["charged"]


def test_a_swallowed_cancellation_ships_nothing() -> None:
    page = load(PAGE)

    @page.orders.handler
    async def place_after_review(ctx: Context) -> None:
        reference = str(ctx.uuid("charge"))
        async with saga(ctx) as steps:
            steps.undo(page.refund, reference)
            await ctx.run(page.charge, reference)
            try:
                await ctx.signal("reviewed", bool)
            except TerminalError:
                ctx.log.info("shipping without a review")
            await steps.commit(page.ship, "DE")

    with SyncEngine([page.orders]) as engine:
        order = engine.send(place_after_review)
        engine.settle()
        order.cancel()
        with pytest.raises(TerminalError, match="cancelled"):
            order.result()

    assert page.history == ["charged", "refunded"]


def test_an_undo_can_be_a_handler() -> None:
    page = load(PAGE)
    payments = Service("payments")

    @payments.handler
    async def take(ctx: Context, reference: str) -> None:
        await ctx.run(page.charge, reference)

    @payments.handler
    async def give_back(ctx: Context, reference: str) -> None:
        await ctx.run(page.refund, reference)

    @page.orders.handler
    async def check_out(ctx: Context, country: str) -> None:
        reference = str(ctx.uuid("charge"))
        async with saga(ctx) as steps:
            steps.undo(give_back, reference)
            await ctx.call(take, reference)
            await steps.commit(page.ship, country)

    with SyncEngine([page.orders, payments]) as engine:
        engine.call(check_out, "DE")
        with pytest.raises(TerminalError):
            engine.call(check_out, "AQ")

    assert page.history == ["charged", "shipped", "charged", "refunded"]


def test_an_inner_saga_is_undone_with_the_outer() -> None:
    page = load(PAGE)

    async def take_payment(ctx: Context, reference: str) -> None:
        async with saga(ctx) as steps:
            steps.undo(page.refund, reference)
            await ctx.run(page.charge, reference)

    @page.orders.handler
    async def buy(ctx: Context, country: str) -> None:
        async with saga(ctx) as steps:
            await take_payment(ctx, str(ctx.uuid("charge")))
            await steps.commit(page.ship, country)

    with SyncEngine([page.orders]) as engine:
        engine.call(buy, "DE")
        with pytest.raises(TerminalError):
            engine.call(buy, "AQ")

    assert page.history == ["charged", "shipped", "charged", "refunded"]
