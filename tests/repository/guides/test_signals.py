"""What the page on signals says without a complete example."""

import asyncio

from holdfast import Context
from holdfast.testing import SyncEngine
from tests.repository.documents import load


def test_a_loop_waits_for_a_condition() -> None:
    page = load("handlers/signals.md")

    @page.orders.handler
    async def countersign(ctx: Context) -> list[str]:
        approvers: set[str] = set()
        while len(approvers) < 2:
            approvers.add(await ctx.signal("approved", str))
        return sorted(approvers)

    with SyncEngine([page.orders]) as client:
        order = client.send(countersign)
        for name in ("ada", "ada", "bob"):
            client.signal(order.id, "approved", name)
        assert order.result() == ["ada", "bob"]


def test_a_signal_resets_a_timer() -> None:
    page = load("handlers/signals.md")

    @page.orders.handler
    async def session(ctx: Context) -> str:
        while True:
            try:
                await asyncio.wait_for(ctx.signal("activity", str), timeout=30 * 60)
            except TimeoutError:
                return "expired"

    with SyncEngine([page.orders]) as client:
        visit = client.send(session)
        client.advance("20m")
        client.signal(visit.id, "activity", "click")
        client.advance("20m")
        assert not visit.status().completed
        client.advance("20m")
        assert visit.output() == "expired"


def test_reminders_repeat_until_the_signal() -> None:
    page = load("handlers/signals.md")
    with SyncEngine([page.orders]) as client:
        contract = client.send(page.get_signature)
        client.advance("36h")
        client.signal(contract.id, "signed", "Ada")
        assert contract.result() == "Ada"

    assert len(page.mails) == 2
