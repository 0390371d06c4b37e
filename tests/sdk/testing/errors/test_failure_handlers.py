"""``on_failure`` is called once for every way in which an invocation can fail."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import pytest

from holdfast import (
    Context,
    DefinitionError,
    Limit,
    ObjectContext,
    RetryPolicy,
    Service,
    TerminalError,
    VirtualObject,
    Workflow,
    WorkflowContext,
)
from holdfast.testing import Engine
from holdfast_partition_processor.catalog.registration import IncompatibleDeployment
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from tests.sdk.testing.scrambled_codec import Scrambled
from tests.sdk.testing.step_tools import detail_of, row_of, submit


@dataclass
class Order:
    fate: str


orders = Service("orders")
cart = VirtualObject("cart", on_failure="failed")
SERVICES = [orders, cart]
seen: list[tuple[Any, ...]] = []


@pytest.fixture(autouse=True)
def _clean() -> None:
    seen.clear()


def note(*what: Any) -> None:
    seen.append(what)


def carrier() -> None:
    raise ConnectionError("down")


@orders.handler(private=True)
async def order_failed(ctx: Context, order: Order, error: TerminalError) -> None:
    await ctx.run(note, order, error.code, error.metadata)


@orders.handler(on_failure=order_failed, retry=RetryPolicy(max_attempts=2), on_max_attempts="kill")
async def place(ctx: Context, order: Order) -> None:
    match order.fate:
        case "refused":
            raise TerminalError("no", code=402, account="7")
        case "broken":
            await ctx.run(carrier)
        case "waits":
            await ctx.sleep("1d")


@orders.handler(on_failure=order_failed, rate="1/d", expires=60)
async def never_starts(ctx: Context, order: Order) -> None: ...


@cart.handler
async def add(ctx: ObjectContext, sku: str, count: int = 1) -> None:
    raise TerminalError("sold out")


@cart.handler
async def failed(ctx: ObjectContext, input: Any = None, *, error: TerminalError) -> None:
    await ctx.run(note, ctx.key, input, error.message, error.metadata["failed_key"])
    raise TerminalError("this fails too")


@pytest.mark.parametrize("codec", [None, Scrambled()], ids=["plain", "codec"])
@pytest.mark.parametrize(
    ("end", "code"),
    [("refused", 402), ("broken", 500), ("kill", 409), ("cancel", 409), ("deadline", 408), ("expiry", 408)],
)
async def test_it_gets_the_input_and_the_error_once(end: str, code: int, codec) -> None:
    order = Order(end if end in ("refused", "broken") else "waits")
    async with Engine(SERVICES, codec=codec) as engine:
        await engine.call(never_starts, order)  # This one uses up the rate.
        handler = never_starts if end == "expiry" else place
        handle = await engine.send(handler, order, deadline="1h", headers={"x-holdfast-expires": "1m"})
        await engine.settle()
        if end in ("kill", "cancel"):
            submit(engine, c.Kill if end == "kill" else c.Cancel, handle.id)
        await engine.advance("2h")
        await engine.crash("node")
        submit(engine, c.Kill, handle.id)
        await engine.advance("1h")
        [(given, given_code, metadata)] = seen
        assert (given, given_code, metadata["failed_id"]) == (order, code, handle.id)
        assert metadata["failed_handler"] == f"orders/{handler.name}"
        assert (metadata.get("account") == "7") == (end == "refused")
        called = row_of(engine, detail_of(engine, handle.id).invocation.on_failure_id)
        assert (called.target.handler, called.failure, called.deadline_at_ms) == ("order_failed", None, 0)
        if codec is not None:
            storage = engine._driver.node.storage
            assert b'"fate"' not in storage.get(t.JOURNAL, t.sortable_id(called.id), bytes(4)).raw


async def test_it_is_not_called_for_a_success() -> None:
    async with Engine(SERVICES) as engine:
        await engine.call(place, Order("fine"))
        await engine.advance("1h")
        assert seen == []


async def test_that_of_an_object_gets_the_key_and_is_not_called_for_itself() -> None:
    async with Engine(SERVICES) as engine:
        await engine.send(add["ada"], "tea", count=2)
        await engine.advance("1h")
        assert seen == [("ada", {"sku": "tea", "count": 2}, "sold out", "ada")]


async def test_it_may_take_only_the_error_and_waits_for_its_own_limit() -> None:
    service = Service("s")

    @service.handler(limit=Limit(1, name="alerts:{input}"))
    async def alert(ctx: Context, error: TerminalError) -> None:
        await ctx.run(note, error.message)
        await ctx.sleep(1)

    @service.handler(on_failure="s/alert")
    async def work(ctx: Context, tenant: str) -> None:
        raise TerminalError("no")

    async with Engine([service]) as engine:
        handle = await engine.send(work, "acme")
        await engine.advance(5)
        called = row_of(engine, detail_of(engine, handle.id).invocation.on_failure_id)
        assert (seen, [use.name for use in called.flow.uses]) == ([("no",)], ["alerts:acme"])


async def test_a_direct_call_of_it_is_refused() -> None:
    async with Engine(SERVICES) as engine:
        with pytest.raises(TerminalError, match="only the on_failure of another handler"):
            await engine.call_by_name("cart", "failed", key="ada")


def service_with(on_failure: Any) -> Service:
    service = Service("other")

    @service.handler(on_failure=on_failure)
    async def work(ctx: Context, order: Order) -> None: ...

    return service


async def test_one_that_cannot_take_the_input_is_refused_before_it_is_served() -> None:
    alerts = Service("alerts")

    @alerts.handler
    async def other_type(ctx: Context, order: int, error: TerminalError) -> None: ...

    @alerts.handler
    async def untyped_error(ctx: Context, order: Order, error) -> None: ...

    for handler in (other_type, "alerts/other_type", untyped_error):
        with pytest.raises(DefinitionError, match="can't take its input"):
            Engine([service_with(handler), alerts])
    for given in (note, failed["ada"], "a b", ""):
        with pytest.raises(DefinitionError, match="on_failure"):
            service_with(given)


async def test_the_refusal_advises_a_type_that_takes_an_input_which_is_not_json() -> None:
    uploads = Service("uploads", on_failure="report")

    @uploads.handler
    async def store(ctx: Context, content: bytes) -> None: ...

    @uploads.handler
    async def report(ctx: Context, input: Any = None, *, error: TerminalError) -> None: ...

    with pytest.raises(DefinitionError, match="`input: bytes` for any handler"):
        Engine([uploads])


flow = Workflow("flow")


@flow.main
async def run(ctx: WorkflowContext, order: Order) -> None: ...


@pytest.mark.parametrize(
    ("named", "problem"),
    [("orders/misspelt", "neither offered"), (failed, "needs a key"), (run, "once per key"), (place, "of its own")],
)
async def test_registration_refuses_one_that_cannot_be_called(named: Any, problem: str) -> None:
    async with Engine([*SERVICES, flow]) as engine:
        with pytest.raises((IncompatibleDeployment, DefinitionError), match=problem):
            await engine.deploy([service_with(named)])
