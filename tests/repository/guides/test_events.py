"""What the page on events says without a complete example."""

from datetime import timedelta

import pytest

from holdfast import Context, EventTimeout, ObjectContext, TerminalError, VirtualObject
from holdfast.testing import SyncEngine
from tests.repository.documents import load


def test_the_key_of_an_event_selects_the_object() -> None:
    page = load("handlers/events.md")
    ledger = VirtualObject("ledger")

    @ledger.handler(on=page.paid)
    async def book(ctx: ObjectContext, payment: page.Payment) -> int:
        total = await ctx.get("total", int, 0) + payment.cents
        ctx.set("total", total)
        return total

    with SyncEngine([ledger]) as client:
        client.publish(page.paid["o-17"], page.Payment(300))
        second = client.publish(page.paid["o-17"], page.Payment(900))
        assert client.attach(second.handlers["ledger/book"], int) == 1200


def test_a_wait_gets_an_earlier_event_or_times_out() -> None:
    page = load("handlers/events.md")

    @page.emails.handler
    async def chase(ctx: Context, order: str) -> str:
        try:
            await ctx.wait_for(page.paid[order], since=ctx.now() - timedelta(days=1), timeout="3d")
        except EventTimeout:
            return "overdue"
        return "paid"

    with SyncEngine([page.emails]) as client:
        client.publish(page.paid["o-17"], page.Payment(1200))
        client.advance("1h")
        assert client.call(chase, "o-17") == "paid"
        assert client.call(chase, "o-18") == "overdue"


def test_an_event_cancels_the_order() -> None:
    page = load("handlers/events.md")
    with SyncEngine([page.orders]) as client:
        order = client.send(page.fulfil["o-17"])
        client.settle()
        client.publish(page.withdrawn["o-17"])
        with pytest.raises(TerminalError, match="cancelled"):
            order.result()  # The saga has released the goods.


def test_the_first_of_two_events_ends_the_wait() -> None:
    page = load("handlers/events.md")
    with SyncEngine([page.emails]) as client:
        waiting = client.send(page.outcome, "o-17")
        client.publish(page.withdrawn["o-17"])
        assert waiting.result() == "withdrawn"
        assert client.call(page.outcome, "o-18") is None
