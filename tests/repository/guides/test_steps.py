"""The examples and rules of docs/handlers/steps.md hold on the test engine."""

import asyncio
import subprocess
import sys
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from datetime import timedelta
from functools import partial

import httpx
import pytest

from holdfast import (
    Cancelled,
    Context,
    Limit,
    OutcomeUnknown,
    RetryableError,
    RetryPolicy,
    Service,
    TerminalError,
    last_progress,
    needs,
    record_progress,
    step_attempt,
)
from holdfast.testing import SyncEngine
from tests.repository.documents import load

PAGE = "handlers/steps.md"


def test_a_step_takes_options() -> None:
    page = load(PAGE)

    @page.orders.handler
    async def pay_deposit(ctx: Context, cents: int) -> str:
        step = ctx.step(name="deposit", timeout="10s")
        return await step(page.charge, str(ctx.uuid("deposit")), cents)

    with SyncEngine([page.orders]) as engine:
        assert engine.call(pay_deposit, 100) == "paid 100 cents"


def test_named_references_in_a_loop_survive_crashes() -> None:
    page = load(PAGE)

    @page.orders.handler
    async def pay_invoices(ctx: Context, invoices: dict[str, int]) -> None:
        for number, cents in invoices.items():
            await ctx.run(page.charge, str(ctx.uuid(f"charge {number}")), cents)

    with SyncEngine([page.orders], crash_rate=1.0) as engine:
        engine.call(pay_invoices, {"i-1": 500, "i-2": 700})

    assert list(page.payments.values()) == [500, 700]


def test_references_inside_a_step_survive_crashes() -> None:
    page = load(PAGE)

    @page.orders.handler
    async def pay_in_halves(ctx: Context, cents: int) -> None:
        for _ in range(2):
            await ctx.run(lambda: page.charge(str(ctx.uuid()), cents // 2))

    with SyncEngine([page.orders], crash_rate=1.0) as engine:
        engine.call(pay_in_halves, 500)

    assert list(page.payments.values()) == [250, 250]


def test_an_at_most_once_step_is_not_repeated_after_a_crash() -> None:
    page = load(PAGE)
    transfers: list[int] = []

    def wire_money(cents: int) -> str:
        transfers.append(cents)
        return "wired"

    @page.orders.handler
    async def pay_out(ctx: Context, cents: int) -> str:
        try:
            return await ctx.step(at_most_once=True)(wire_money, cents)
        except OutcomeUnknown:
            return "check the bank statement"

    with SyncEngine([page.orders]) as engine:
        assert engine.call(pay_out, 300) == "wired"

    with SyncEngine([page.orders], crash_rate=1.0) as engine:  # The app dies right after the transfer.
        assert engine.call(pay_out, 500) == "check the bank statement"

    assert transfers == [300, 500]  # Each transfer was made once.


def test_a_person_decides_about_a_failed_transfer() -> None:
    page = load(PAGE)
    with SyncEngine([page.orders]) as engine:
        payment = engine.send(page.pay_supplier, 500)
        engine.settle()
        question = next(iter(payment.stream()))["question"]
        engine.resolve_awakeable(question["id"], True)
        assert payment.result() is None


def test_a_handler_goes_on_after_the_last_attempt() -> None:
    page = load(PAGE)

    def fetch_rate() -> float:
        raise ConnectionError("the bank is down")

    @page.orders.handler
    async def exchange_rate(ctx: Context) -> float:
        try:
            return await ctx.step(retry=RetryPolicy(max_attempts=3))(fetch_rate)
        except Cancelled:  # This is a TerminalError too.
            raise
        except TerminalError:
            return 1.0

    with SyncEngine([page.orders]) as engine:
        assert engine.call(exchange_rate) == 1.0


def test_a_retry_gets_unchanged_arguments() -> None:
    page = load(PAGE)
    outages = [ConnectionError("the warehouse is restarting")]

    def book_in_euros(sale: dict[str, int]) -> int:
        sale["amount"] //= 100
        if outages:
            raise outages.pop()
        return sale["amount"]

    @page.orders.handler
    async def book_sale(ctx: Context) -> int:
        return await ctx.run(book_in_euros, {"amount": 2500})

    with SyncEngine([page.orders]) as engine:
        assert engine.call(book_sale) == 25


def test_a_step_knows_its_attempt() -> None:
    page = load(PAGE)

    def download() -> str:
        attempt = step_attempt()
        if attempt < 3:
            raise ConnectionError("the server is down")
        return f"done at attempt {attempt}"

    @page.orders.handler
    async def fetch_catalog(ctx: Context) -> str:
        return await ctx.run(download)

    with SyncEngine([page.orders]) as engine:
        assert engine.call(fetch_catalog) == "done at attempt 3"


def test_a_step_chooses_its_delay() -> None:
    page = load(PAGE)
    statuses = [429, 200]

    def post_order() -> None:
        if statuses.pop(0) == 429:
            raise RetryableError("too many requests", after="10m")

    @page.orders.handler
    async def submit(ctx: Context) -> None:
        await ctx.run(post_order)

    with SyncEngine([page.orders]) as engine:
        started = engine.now
        engine.call(submit)
        assert engine.now - started >= timedelta(minutes=10)


def test_a_declared_exception_reaches_the_handler() -> None:
    page = load(PAGE)
    with SyncEngine([page.orders]) as engine:
        assert engine.call(page.price, "tea") == 300
        assert engine.call(page.price, "kelp") is None


def test_a_step_is_retried_after_its_timeout() -> None:
    orders = Service("orders")
    delays = [3600, 0]  # The first request hangs.

    async def track_parcel() -> str:
        await asyncio.sleep(delays.pop(0) if delays else 0)
        return "delivered"

    @orders.handler
    async def track(ctx: Context) -> str:
        return await ctx.step(timeout=0.2)(track_parcel)

    with SyncEngine([orders]) as engine:
        assert engine.call(track) == "delivered"


def test_a_timeout_leaves_parallel_steps_running() -> None:
    page = load(PAGE)

    @page.orders.handler
    async def ask_carriers(ctx: Context) -> list[str]:
        step = ctx.step(timeout=0.2, retry=RetryPolicy(max_attempts=1))
        outcomes = await asyncio.gather(step(asyncio.sleep, 3600), ctx.run(asyncio.sleep, 0.3), return_exceptions=True)
        return ["failed" if isinstance(each, TerminalError) else "done" for each in outcomes]

    with SyncEngine([page.orders]) as engine:
        assert engine.call(ask_carriers) == ["failed", "done"]


def test_a_step_continues_from_its_progress() -> None:
    orders = Service("orders")
    uploaded: list[int] = []
    outages = {2}

    async def upload(pages: int) -> None:
        for page in range(last_progress(int, 0), pages):
            if page in outages:
                outages.remove(page)
                raise ConnectionError("the store is down")
            uploaded.append(page)
            await record_progress(page + 1)

    @orders.handler
    async def export(ctx: Context, pages: int) -> None:
        await ctx.step(heartbeat_timeout="5m")(upload, pages)

    with SyncEngine([orders]) as engine:
        engine.call(export, 4)

    assert uploaded == [0, 1, 2, 3]


def test_a_step_runs_a_subprocess() -> None:
    page = load(PAGE)

    def crunch() -> int:
        command = [sys.executable, "-c", "print(sum(range(1000)))"]
        return int(subprocess.run(command, capture_output=True, check=True, timeout=600).stdout)

    @page.orders.handler
    async def analyse(ctx: Context) -> int:
        return await ctx.run(crunch)

    with SyncEngine([page.orders]) as engine:
        assert engine.call(analyse) == 499500


def test_all_steps_under_a_limit_run() -> None:
    page = load(PAGE)
    provider = Limit(5)

    @page.orders.handler
    async def pay_all(ctx: Context, amounts: list[int]) -> None:
        step = ctx.step(limit=provider)
        await asyncio.gather(*(step(page.charge, str(ctx.uuid()), cents) for cents in amounts))

    with SyncEngine([page.orders]) as engine:
        engine.call(pay_all, [100] * 8)

    assert len(page.payments) == 8


def test_a_step_gets_its_resource() -> None:
    orders = Service("orders")

    class Database:
        async def stock(self, sku: str) -> int:
            return 3

    @asynccontextmanager
    async def database() -> AsyncGenerator[Database]:
        yield Database()  # Connect before this line, and close after it.

    async def count(sku: str, db: Database = needs(database)) -> int:
        return await db.stock(sku)

    @orders.handler
    async def in_stock(ctx: Context, sku: str) -> int:
        return await ctx.run(count, sku)

    with SyncEngine([orders]) as engine:
        assert engine.call(in_stock, "tea") == 3


def test_the_handler_gives_up_on_the_carrier() -> None:
    page = load(PAGE)
    with SyncEngine([page.orders]) as engine:
        assert engine.call(page.track, "p-1") == "unknown"


def test_the_export_repeats_no_page_after_a_crash(capsys: pytest.CaptureFixture[str]) -> None:
    page = load(PAGE)
    with SyncEngine([page.orders], crash_rate=1.0) as engine:
        engine.call(page.export, 2)
    assert capsys.readouterr().out.splitlines() == ["uploading page 0", "uploading page 1"]


def test_the_stock_comes_from_the_warehouse(monkeypatch: pytest.MonkeyPatch) -> None:
    page = load(PAGE)
    stock = {"/stock/tea": 3}
    transport = httpx.MockTransport(lambda request: httpx.Response(200, json=stock[request.url.path]))
    monkeypatch.setattr(httpx, "AsyncClient", partial(httpx.AsyncClient, transport=transport))
    with SyncEngine([page.orders]) as engine:
        assert engine.call(page.in_stock, "tea") == 3


@pytest.mark.parametrize(("is_resource", "expected"), [(True, ["expired", "fresh"]), (False, ["expired"] * 3)])
def test_only_a_resource_keeps_its_refreshed_token(is_resource: bool, expected: list[str]) -> None:
    orders = Service("orders")
    sent: list[str] = []

    class Carrier:
        def __init__(self) -> None:
            self.token = "expired"

    def book(client: Carrier = needs(Carrier)) -> None:
        sent.append(client.token)
        if client.token == "expired":
            client.token = "fresh"
            raise ConnectionError("the token has expired")

    @orders.handler
    async def ship(ctx: Context) -> None:
        step = ctx.step(retry=RetryPolicy(max_attempts=3))
        await (step(book) if is_resource else step(book, Carrier()))

    with SyncEngine([orders], replay="never") as engine:
        engine.send(ship)
        engine.advance("1h")
    assert sent == expected
