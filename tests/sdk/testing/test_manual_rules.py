"""Rules of the manual that say "only", "never" or "always", and that the tests of their feature don't state."""

from __future__ import annotations

import asyncio
import zlib
from datetime import UTC, datetime, timedelta
from typing import Any
from zoneinfo import ZoneInfo

import anyio
import pydantic
import pytest

from holdfast import (
    CallTimeout,
    Cancelled,
    Context,
    Event,
    IngressError,
    Limit,
    ObjectContext,
    RetryPolicy,
    Service,
    SharedContext,
    TerminalError,
    VirtualObject,
    Workflow,
    WorkflowContext,
    saga,
)
from holdfast.testing import Engine
from holdfast_proto.names.identifiers import decode_invocation_id, seed_of
from tests.sdk.testing.step_tools import pass_time, row_of, unconsumed


async def test_a_scope_of_anyio_passes_a_cancellation_on_once() -> None:
    service, undone = Service("orders"), []

    @service.handler
    async def place(ctx: Context) -> None:
        async def wait() -> None:
            try:
                await ctx.sleep("1d")
            except Cancelled:
                await ctx.sleep(1)
                await ctx.run(undone.append, "refund")
                raise

        async with anyio.create_task_group() as group:
            group.start_soon(wait)

    async with Engine([service]) as engine:
        order = await engine.send(place)
        await engine.settle()
        await order.cancel()
        with pytest.raises(TerminalError):
            await order.result()
    assert undone == ["refund"]


async def test_max_duration_does_not_interrupt_a_running_step() -> None:
    service, began, may_end = Service("orders"), asyncio.Event(), asyncio.Event()

    async def slow() -> str:
        began.set()
        await may_end.wait()
        return "done"

    @service.handler
    async def place(ctx: Context) -> str:
        return await ctx.step(retry=RetryPolicy(max_duration=1))(slow)

    async with Engine([service]) as engine:
        order = await engine.send(place)
        await began.wait()
        await pass_time(engine, 10)
        may_end.set()
        assert await order.result() == "done"


async def test_a_client_that_only_attaches_does_not_keep_shared_work_running() -> None:
    service = Service("orders")

    @service.handler
    async def work(ctx: Context) -> None:
        await ctx.sleep("1d")

    @service.handler
    async def place(ctx: Context) -> None:
        await ctx.call(work, idempotency_key="k")

    async with Engine([service]) as engine:
        order = await engine.send(place)
        await engine.settle()
        await asyncio.gather(engine.attach(work, idempotency_key="k"), order.cancel(), return_exceptions=True)
        assert (await engine.status(work, idempotency_key="k")).status == "failed"


class Visit(pydantic.BaseModel):
    at: datetime
    _note: str = ""


async def test_a_value_keeps_its_time_zone_but_no_private_attribute() -> None:
    service = Service("visits")

    def load() -> Visit:
        visit = Visit(at=datetime(2030, 7, 1, tzinfo=ZoneInfo("Europe/Berlin")))
        visit._note = "private"
        return visit

    @service.handler
    async def read(ctx: Context) -> list[Any]:
        visit = await ctx.run(load)
        return [visit.at.utcoffset() == timedelta(hours=2), isinstance(visit.at.tzinfo, ZoneInfo), visit._note]

    async with Engine([service]) as engine:
        assert await engine.call(read) == [True, True, ""]


async def test_the_only_schedule_of_a_workflow_has_the_due_time_as_its_key() -> None:
    invoices, keys = Workflow("invoices"), []

    @invoices.main
    async def run(ctx: WorkflowContext) -> None:
        keys.append(ctx.key)

    invoices.schedule(run, "0 7 * * *", time_zone="Asia/Tokyo")
    async with Engine([invoices], start=datetime(2030, 1, 1, tzinfo=UTC)) as engine:
        await engine.advance("1d")
    assert keys == ["2030-01-01T22:00:00Z"]


async def test_a_lowered_limit_stops_no_running_call_and_starts_none_until_there_is_room() -> None:
    started: asyncio.Queue[int] = asyncio.Queue()
    may_end = [asyncio.Event() for _ in range(4)]

    async def work(number: int) -> None:
        started.put_nowait(number)
        await may_end[number].wait()

    def version(at_once: int) -> tuple[Service, Any]:
        service = Service("jobs")

        @service.handler(limit=Limit(at_once, "machines"))
        async def job(ctx: Context, number: int) -> None:
            await ctx.run(work, number)

        return service, job

    service, job = version(3)
    async with Engine([service], replay="never") as engine:
        jobs = [await engine.send(job, number) for number in range(4)]
        assert {await started.get() for _ in range(3)} == {0, 1, 2}
        await engine.deploy([version(2)[0]])
        for number, status in enumerate(("pending", "running")):
            may_end[number].set()
            await jobs[number].result()
            if status == "running":
                assert await started.get() == 3
            assert (await jobs[3].status()).status == status
        for event in may_end:
            event.set()
        await asyncio.gather(*(each.result() for each in jobs))


async def test_the_keys_of_an_object_are_debounced_separately() -> None:
    pages = VirtualObject("pages")

    @pages.handler(debounce="5s")
    async def index(ctx: ObjectContext) -> str:
        return ctx.key

    async with Engine([pages]) as engine:
        calls = [await engine.send(index[key]) for key in "ab"]
        assert [await call.result() for call in calls] == ["a", "b"]


async def test_a_shared_handler_does_not_wait_for_its_key() -> None:
    account = VirtualObject("account")

    @account.handler
    async def hold(ctx: ObjectContext) -> None:
        ctx.set("balance", 5)
        await ctx.sleep("1d")

    @account.shared
    async def balance(ctx: SharedContext) -> int:
        return await ctx.get("balance", int, 0)

    async with Engine([account]) as engine:
        holder = await engine.send(hold["ada"])
        await engine.settle()
        assert (await engine.call(balance["ada"]), await engine.call(balance["new"])) == (5, 0)
        assert not (await holder.status()).completed


async def test_a_private_handler_takes_calls_from_handlers_only() -> None:
    service = Service("stock")

    @service.handler(private=True)
    async def reserve(ctx: Context) -> str:
        return "reserved"

    @service.handler
    async def order(ctx: Context) -> str:
        return await ctx.call(reserve)

    async with Engine([service]) as engine:
        assert await engine.call(order) == "reserved"
        with pytest.raises(IngressError):
            await engine.call(reserve)


async def test_a_running_workflow_gets_later_events_of_its_key_only_through_a_wait() -> None:
    orders, paid = Workflow("orders"), Event("paid", int)

    @orders.main(on=paid)
    async def run(ctx: WorkflowContext, first: int) -> list[int]:
        return [first, await ctx.wait_for(paid[ctx.key])]

    async with Engine([orders]) as engine:
        for key, cents in (("a", 1), ("b", 2), ("a", 3)):
            await engine.publish(paid[key], cents)
            await engine.settle()
        assert await engine.attach(run["a"]) == [1, 3]
        assert await unconsumed(engine) == []


async def test_an_event_for_a_running_workflow_that_waits_for_none_is_listed_only_if_it_differs() -> None:
    orders, paid = Workflow("orders"), Event("paid", int)

    @orders.main(on=paid)
    async def run(ctx: WorkflowContext, cents: int) -> None:
        await ctx.sleep("1h")

    async with Engine([orders]) as engine:
        for cents in (1, 1, 2):
            await engine.publish(paid["a"], cents)
            await engine.settle()
        assert await unconsumed(engine) == [("event", "paid", 2)]


async def test_an_update_waits_until_the_run_handles_updates() -> None:
    carts = Workflow("carts")

    @carts.main
    async def shop(ctx: WorkflowContext) -> None:
        await ctx.sleep("1h")
        await ctx.handle_updates([], timeout="1h")

    @carts.update
    def add(ctx: WorkflowContext, items: list[str]) -> datetime:
        return ctx.now()

    async with Engine([carts]) as engine:
        await engine.send(shop["a"])
        sent_at = engine.now
        assert await engine.call(add["a"]) >= sent_at + timedelta(minutes=59)


async def test_the_timeout_of_a_client_ends_only_its_wait() -> None:
    service, may_end = Service("orders"), asyncio.Event()

    async def slow() -> str:
        await may_end.wait()
        return "done"

    @service.handler
    async def place(ctx: Context) -> str:
        return await ctx.run(slow)

    async with Engine([service]) as engine:
        order = await engine.send(place, idempotency_key="k")
        with pytest.raises(CallTimeout):
            await engine.call(place, idempotency_key="k", timeout=0.01)
        may_end.set()
        assert await order.result() == "done"


async def test_the_unread_signals_of_a_killed_handler_are_not_listed() -> None:
    service = Service("orders")

    @service.handler
    async def place(ctx: Context) -> None:
        await ctx.sleep("1d")

    async with Engine([service]) as engine:
        order = await engine.send(place)
        await engine.signal(order.id, "coupon", "SPRING")
        await engine.settle()
        await order.kill()
        await engine.settle()
        assert await unconsumed(engine) == []


async def test_idempotency_retention_shortens_the_listing_of_failures_only_for_calls_with_a_key() -> None:
    service = Service("orders", idempotency_retention="1h")

    @service.handler
    async def place(ctx: Context) -> None:
        raise TerminalError("declined")

    async with Engine([service]) as engine:
        plain = await engine.send(place)
        await engine.send(place, idempotency_key="k")
        await engine.advance("3d")
        assert [each.id async for each in engine.invocations(status="failed")] == [plain.id]


async def test_a_handler_that_only_runs_steps_can_be_paused() -> None:
    service, began, may_end = Service("crawler"), asyncio.Queue[int](), asyncio.Queue[None]()

    async def fetch(page: int) -> None:
        began.put_nowait(page)
        await may_end.get()

    @service.handler
    async def crawl(ctx: Context) -> None:
        for page in range(100):
            await ctx.run(fetch, page)

    async with Engine([service], replay="never") as engine:
        run = await engine.send(crawl)
        await began.get()
        await run.pause()
        await pass_time(engine, 6)
        for _ in range(100):
            may_end.put_nowait(None)
        await engine.settle()
        assert (await run.status()).status == "paused"
        assert began.qsize() <= 1


async def test_under_a_codec_python_clients_may_reorder_a_repeated_body() -> None:
    service = Service("auctions")

    class Compressed:
        encode, decode = staticmethod(zlib.compress), staticmethod(zlib.decompress)

    @service.handler
    async def bid(ctx: Context, bids: dict[str, int]) -> None: ...

    async with Engine([service], codec=Compressed()) as engine:
        for bids in ({"a": 1, "b": 2}, {"b": 2, "a": 1}):
            await engine.call(bid, bids, idempotency_key="typed")
        raw = engine.options(idempotency_key="raw", headers={"content-type": "application/json"})
        await raw.call_by_name("auctions", "bid", b'{"a":1,"b":2}')
        await raw.call_by_name("auctions", "bid", b'{"b":2,"a":1}')
        with pytest.raises(IngressError) as refused:
            await raw.call_by_name("auctions", "bid", b'{"b":1,"a":2}')
        assert refused.value.code == 422


@pytest.mark.parametrize(("size", "is_discarded"), [(1_000, True), (70_000, False)])
async def test_the_change_of_a_validator_is_discarded_only_in_small_variables(size: int, is_discarded: bool) -> None:
    carts = Workflow("carts")

    @carts.main
    async def shop(ctx: WorkflowContext) -> None:
        await ctx.handle_updates(["x" * size], timeout="1h")

    @carts.update
    def count(ctx: WorkflowContext, items: list[str]) -> int:
        return len(items)

    @count.validator
    def careless(items: list[str]) -> None:
        items.append("checked")

    async with Engine([carts], replay="never") as engine:
        await engine.send(shop["a"])
        assert await engine.call(count["a"]) == (1 if is_discarded else 2)


async def test_a_validator_that_changes_nothing_is_not_blamed_for_large_variables(
    caplog: pytest.LogCaptureFixture,
) -> None:
    carts = Workflow("carts")

    @carts.main
    async def shop(ctx: WorkflowContext) -> None:
        await ctx.handle_updates(["x" * 70_000], timeout="1h")

    @carts.update
    def look(ctx: WorkflowContext, items: list[str]) -> None: ...

    @look.validator
    def check(items: list[str]) -> None: ...

    async with Engine([carts], replay="never") as engine:
        await engine.send(shop["a"])
        await engine.call(look["a"])
    assert "validator" not in caplog.text


@pytest.mark.parametrize("keeps_a_step", [False, True])
async def test_the_seed_that_other_sdks_use_is_renewed_only_by_a_reset_that_keeps_nothing(keeps_a_step: bool) -> None:
    service = Service("orders")

    @service.handler
    async def place(ctx: Context) -> None:
        if keeps_a_step:
            await ctx.run(int)
        async with saga(ctx) as steps:
            reference = ctx.uuid()
            steps.undo(repr, reference)
            await ctx.run(str, reference)
            raise TerminalError("declined")

    async with Engine([service]) as engine:
        order = await engine.send(place)
        await engine.settle()
        before = row_of(engine, order.id).random_seed or seed_of(decode_invocation_id(order.id))
        assert (await order.reset(force=True)).new_references
        assert (row_of(engine, order.id).random_seed == before) == keeps_a_step


async def test_an_expiry_of_zero_in_metadata_means_never() -> None:
    account = VirtualObject("account")

    @account.handler(metadata={"holdfast.expires": "0s"})
    async def hold(ctx: ObjectContext) -> str:
        await ctx.sleep("1d")
        return "done"

    async with Engine([account]) as engine:
        calls = [await engine.send(hold["ada"]) for _ in range(2)]
        assert [await call.result() for call in calls] == ["done", "done"]
