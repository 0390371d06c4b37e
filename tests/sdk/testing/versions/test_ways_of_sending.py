"""Changes of a class cross the ways of sending that are not a plain send, on the test engine."""

import asyncio
import enum
from dataclasses import field, make_dataclass
from datetime import UTC, datetime
from typing import Any, NamedTuple

import pytest

from holdfast import Context, Event, Service, TerminalError, Workflow, WorkflowContext
from holdfast.testing import Engine


def order_class(**fields: Any) -> type:
    return make_dataclass("Order", [(name, type(each), field(default=each)) for name, each in fields.items()])


def tuple_class(*names: str) -> type:
    return NamedTuple("Order", [(name, int) for name in names])


def checked(kind: type) -> type:
    def refuse(order: Any) -> None:
        if order.cents > 100:
            raise ValueError("too much")

    return make_dataclass("Order", [], bases=(kind,), namespace={"__post_init__": refuse})


Carrier, Carriers = enum.Enum("Carrier", {"POST": "post"}), enum.Enum("Carrier", {"POST": "post", "BIKE": "bike"})


class Change(NamedTuple):
    reader: type
    value: Any
    waits: bool


CHANGES = {
    "added field": Change(order_class(cents=0), order_class(cents=0, currency="EUR")(500, "JPY"), waits=True),
    "added field at its default": Change(order_class(cents=0), order_class(cents=0, currency="EUR")(500), waits=False),
    "renamed field": Change(order_class(cents=0, discount=0), order_class(cents=0, rebate=0)(500, 300), waits=True),
    "text to bytes": Change(order_class(scan=b""), order_class(scan="")("YWJj"), waits=True),
    "added validator": Change(checked(order_class(cents=0)), order_class(cents=0)(500), waits=True),
    "reordered tuple": Change(tuple_class("id", "cents"), tuple_class("cents", "id")(500, 7), waits=True),
    "enum member": Change(order_class(by=Carrier.POST), order_class(by=Carriers.POST)(Carriers.BIKE), waits=True),
}


class Release:
    """An app with a reader for each way. Each appends what it has read to ``seen``."""

    def __init__(self, kind: Any, seen: list[Any]) -> None:
        self.kind, self.placed = kind, Event("placed", kind)
        shop, carts = self.services = Service("shop"), Workflow("carts")

        async def note(ctx: Any, order: Any) -> None:
            seen.append(order)  # The engine does not replay, and no handler fails after this.

        @shop.handler
        async def bill(ctx: Context, order: kind) -> None:
            await note(ctx, order)

        @shop.handler(on=self.placed)
        async def notify(ctx: Context, order: kind) -> None:
            await note(ctx, order)

        @shop.handler(batch=10, max_wait=1)
        async def bill_all(ctx: Context, orders: list[kind]) -> None:
            await note(ctx, *orders)

        @shop.handler
        async def give_up(ctx: Context, order: kind, error: TerminalError) -> None:
            await note(ctx, order)

        @carts.main
        async def run(ctx: WorkflowContext, order: kind | None = None) -> None:
            orders = [] if order is None else [order]
            await ctx.handle_updates(orders, until=lambda: bool(orders))
            await note(ctx, orders[0])

        @carts.update
        def add(ctx: WorkflowContext, orders: list[Any], order: kind) -> None:
            orders.append(order)

        self.bill, self.bill_all, self.give_up, self.run, self.add = bill, bill_all, give_up, run, add


async def call(ctx: Any, own: Release, value: Any) -> None:
    await ctx.call(own.bill, value)


async def or_start(ctx: Any, own: Release, value: Any) -> None:
    signal = ctx.send_signal if isinstance(ctx, Context) else ctx.signal
    await signal(own.run["k"].or_start(own.run, value), "unread", 1)


async def update(ctx: Any, own: Release, value: Any) -> None:
    for sent in (ctx.send(own.run["k"]), ctx.send(own.add["k"], value)):
        if asyncio.iscoroutine(sent):
            await sent


async def batch(ctx: Any, own: Release, value: Any) -> None:
    if asyncio.iscoroutine(sent := ctx.send(own.bill_all, value)):
        await sent


async def subscriber(ctx: Any, own: Release, value: Any) -> None:
    await ctx.publish(own.placed["k"], value)


WAYS = [
    (call, "handler"),
    *((way, sender) for way in (or_start, update, batch, subscriber) for sender in ("handler", "client")),
    ("failure handler", "client"),
    ("schedule", "client"),
]


@pytest.mark.parametrize("change", CHANGES.values(), ids=CHANGES)
@pytest.mark.parametrize(("way", "sender"), WAYS)
async def test_a_value_is_read_without_loss_or_waits_for_code_that_fits(way, sender, change):
    seen, value, web = [], change.value, Service("web")
    own, other = Release(type(value), seen), Release(change.reader, seen)

    @web.handler
    async def relay(ctx: Context) -> None:
        await way(ctx, own, value)

    @web.handler(on_failure=own.give_up)
    async def decline(ctx: Context, order: own.kind) -> None:
        raise TerminalError("declined")

    noon = datetime(2026, 3, 5, 12, tzinfo=UTC)  # The last hour must not reach the schedule's next run.
    async with Engine([*other.services, web], replay="never", start=noon) as engine:
        if way == "schedule":
            await engine.schedule("daily", own.bill, every="1d", input=value)
            await engine.advance("1d")
        elif way == "failure handler":
            await engine.send(decline, value)
        else:
            await (engine.send(relay) if sender == "handler" else way(engine, own, value))
        await engine.advance(5)
        assert seen == ([] if change.waits else [change.reader(500)])
        await engine.deploy([*own.services, web], take_over=True)
        await engine.advance("1h")
        assert seen == [value if change.waits else change.reader(500)]


@pytest.mark.parametrize("way", ["subscriber", "failure handler"])
async def test_a_reader_of_many_inputs_may_have_a_narrower_class_of_its_own(way):
    seen, web, order = [], Service("web"), CHANGES["added field"].value
    own, other = Release(type(order), seen), Release(make_dataclass("Amount", [("cents", int)]), seen)

    @web.handler(on_failure=own.give_up)
    async def decline(ctx: Context, order: own.kind) -> None:
        raise TerminalError("declined")

    async with Engine([*other.services, web], replay="never") as engine:
        await (subscriber(engine, own, order) if way == "subscriber" else engine.send(decline, order))
        await engine.advance(5)
    assert seen == [other.kind(500)]


async def test_a_sent_update_that_the_run_lacks_waits_for_a_release_that_has_it():
    seen, order = [], CHANGES["added field"].value
    own, other = Release(type(order), seen), Release(type(order), seen)

    @own.services[1].update
    def replace(ctx: WorkflowContext, orders: list[Any], order: own.kind) -> None:
        orders[:] = [order]

    async with Engine(other.services, replay="never") as engine:
        await engine.send(other.run["k"])
        await engine.settle()
        await engine.deploy(own.services)
        await engine.send(replace["k"], order)
        await engine.advance(5)
        await engine.deploy(own.services, take_over=True)
        await engine.advance("1h")
    assert seen == [order]


async def test_the_failure_handler_of_an_invalid_input_does_not_wait():
    web, own, other = Service("web"), Release(order_class(cents=0, note=""), []), Release(order_class(cents=0), [])

    @web.handler(on_failure=own.give_up)
    async def decline(ctx: Context, order: own.kind) -> None: ...

    async with Engine([*other.services, web]) as engine:
        await engine.send_by_name("web", "decline", "tea")
        await engine.advance(5)
        assert [each.status async for each in engine.invocations(handler="give_up")] == ["failed"]
