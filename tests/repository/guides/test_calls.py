"""The examples and rules of docs/handlers/calls.md hold on the test engine."""

import asyncio

from holdfast import Context, Service
from holdfast.testing import SyncEngine
from tests.repository.documents import load

PAGE = "handlers/calls.md"


def test_a_parent_gets_its_childs_result() -> None:
    page = load(PAGE)
    with SyncEngine([page.orders, page.shipping]) as client:
        assert client.call(page.fulfil, "o-17") == "o-17-parcel has arrived"


def test_a_fan_out_survives_a_failed_call() -> None:
    page = load(PAGE)
    with SyncEngine([page.orders]) as client:
        assert client.call(page.cheapest, ["post", "pigeon", "courier"]) == 490


def test_a_delayed_call_can_be_cancelled() -> None:
    page = load(PAGE)

    @page.orders.handler
    async def plan_reminder(ctx: Context) -> str:
        sent = ctx.options(delay="1d").send(page.notify, "your cart is waiting")
        return await sent.invocation_id

    with SyncEngine([page.orders]) as client:
        reminder = client.call(plan_reminder)
        client.settle()
        assert client.status(reminder).status == "scheduled"
        client.cancel(reminder)  # in a handler: ctx.cancel(reminder)
        assert client.status(reminder).completed


def test_a_timeout_cancels_the_call() -> None:
    page = load(PAGE)

    @page.orders.handler
    async def wait_an_hour(ctx: Context) -> str:
        try:
            async with asyncio.timeout(3600):
                await ctx.call(page.remind, "Ada")
        except TimeoutError:
            return "timed out"
        return "done"

    with SyncEngine([page.orders]) as client:
        assert client.call(wait_an_hour) == "timed out"
        client.advance("3d")
        assert len(list(client.invocations(handler=page.remind, status="cancelled"))) == 1


def test_a_handler_is_called_by_name() -> None:
    page = load(PAGE)
    tax = Service("tax")

    @tax.handler
    async def add(ctx: Context, cents: int, percent: int) -> int:
        return cents * (100 + percent) // 100

    @page.orders.handler
    async def total(ctx: Context) -> int:
        return await ctx.call_by_name("tax", "add", {"cents": 500, "percent": 20}, type=int)

    with SyncEngine([page.orders, tax]) as client:
        assert client.call(total) == 600


def test_a_passed_header_reaches_the_called_handler() -> None:
    page = load(PAGE)
    reports = Service("reports", pass_headers=["x-tenant"])

    @page.orders.handler
    async def export(ctx: Context) -> str:
        return f"orders of {ctx.headers['x-tenant']}"

    @reports.handler
    async def monthly(ctx: Context) -> str:
        return await ctx.call(export)

    with SyncEngine([page.orders, reports]) as client:
        assert client.call(monthly, headers={"x-tenant": "acme"}) == "orders of acme"
