"""Old code never acts on a value from which it has dropped a field that a newer version has added."""

import asyncio
from dataclasses import field, make_dataclass

import pydantic
import pytest
from pydantic.alias_generators import to_camel

from holdfast import Client, Context, ObjectContext, Service, VirtualObject
from holdfast._handler.newer_fields import DroppedField, check_fields
from holdfast_proto import endpoint_pb2 as ep
from tests.cluster.real_node import start_node
from tests.cluster.workers.helpers import command, soon, worker

OLD = make_dataclass("Order", [("name", str)])
NEW = make_dataclass("Order", [("name", str), ("discount", int, field(default=0))])
REDUCED = {"name": "tea", "discount": 20}


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    settings = "--set", "workers.grace=1s", "--set", "workers.remove_after=2s", "--set", "node.partitions=1"
    started = start_node(tmp_path_factory.mktemp("fields"), *settings)
    yield started
    started.process.kill()
    assert "Traceback" not in started.process.log.read_text()


def price(order):
    return 100 - getattr(order, "discount", 0)


def shop(name, kind):
    service, cart = Service(name), VirtualObject(f"{name}-cart")

    @service.handler
    async def pay(ctx: Context, order: kind) -> int:
        return price(order)

    @service.handler
    async def pay_later(ctx: Context, orders: list[kind], note: str = "") -> int:
        if note:
            await ctx.run(price, orders[0])
        await ctx.signal("go", str)
        return price(orders[0])

    @cart.handler
    async def keep(ctx: ObjectContext, order: kind) -> None:
        ctx.set("order", order)

    @cart.handler
    def total(ctx: ObjectContext) -> int:
        return price(ctx.get("order", kind).result())

    return service, cart


async def test_a_call_with_a_new_field_runs_on_the_ramp_and_other_unknown_members_are_ignored(node):
    async with (
        worker(node, "ramp-1", *shop("ramp", OLD)),
        worker(node, "ramp-2", *shop("ramp", NEW), ramp=1),
        Client(node.address) as client,
        asyncio.timeout(60),
    ):
        assert await asyncio.gather(*(client.call_by_name("ramp", "pay", REDUCED) for _ in range(8))) == [80] * 8
        await command(node, "workers", "ramp", "ramp-2", "0")
        assert await client.call_by_name("ramp", "pay", {"name": "tea", "discount": 0, "colour": "red"}) == 100


async def test_what_a_canary_has_written_waits_after_its_rollback_for_a_release_with_the_field(node):
    async with Client(node.address) as client, asyncio.timeout(120), worker(node, "back-1", *shop("back", OLD)):
        async with worker(node, "back-2", *shop("back", NEW)):
            await client.call_by_name("back-cart", "keep", REDUCED, key="a")
            begun, idle = [
                await client.send_by_name("back", "pay_later", {"orders": [REDUCED], "note": note})
                for note in ("x", "")
            ]
            for each in (begun, idle):
                await soon(lambda id=each.id: "signal 'go'" in node.done("invocations", "why", id), "it has begun")
        unbegun = await client.send_by_name("back", "pay", REDUCED)
        total = await client.send_by_name("back-cart", "total", key="a")
        for each in (begun, idle):
            await client.signal(each.id, "go", "now")
        for each in (unbegun, idle, total):
            await soon(lambda id=each.id: "`discount`" in node.done("invocations", "why", id), "it waits")
        await soon(lambda: "`discount`" in node.cli("status").out.partition(begun.id)[2], "it is stranded")
        async with worker(node, "back-3", *shop("back", NEW)):
            assert [await each.result() for each in (unbegun, idle, begun)] == [80] * 3
            await command(node, "invocations", "resume", total.id, "--on", "latest")
            assert await total.result() == 80


async def test_a_sleeper_moves_to_a_version_that_has_added_a_field_with_a_default(node):
    def release(kind):
        cart = VirtualObject("added")

        @cart.handler
        async def keep(ctx: ObjectContext) -> bool:
            ctx.set("order", kind("tea"))
            await ctx.signal("go", str)
            return kind is NEW

        return cart

    async with Client(node.address) as client, asyncio.timeout(60):
        async with worker(node, "added-1", release(OLD)):
            sent = await client.send_by_name("added", "keep", key="a")
            await soon(lambda: "signal 'go'" in node.done("invocations", "why", sent.id), "it has begun")
        async with worker(node, "added-2", release(NEW)):
            await client.signal(sent.id, "go", "now")
            assert await sent.result()


async def test_a_model_is_guarded_wherever_it_is_nested_and_under_each_spelling_of_a_field(node):
    config = pydantic.ConfigDict(alias_generator=to_camel, populate_by_name=True)
    reduced = {"discountCents": 20}
    bodies = {
        "listed": [reduced],
        "optional": reduced,
        "keyed": {"a": reduced},
        "in_dataclass": {"line": reduced},
        "by_name": {"discount_cents": 20},
        "below_a_name": {"first_line": reduced},
    }

    def release(**added):
        def line(title):
            return pydantic.create_model(title, __config__=config, name=(str, ""), **added)

        kinds = {
            "listed": list[line("Listed")],
            "optional": line("Optional") | None,
            "keyed": dict[str, line("Keyed")],
            "in_dataclass": make_dataclass("Basket", [("line", line("Inner"))]),
            "by_name": line("Named"),
            "below_a_name": pydantic.create_model("Outer", __config__=config, first_line=(line("Below"), ...)),
        }
        service = Service("models")
        for name, kind in kinds.items():

            async def read(ctx: Context, value: kind) -> bool:
                return "discount_cents=20" in repr(value)

            service.handler(name=name)(read)
        return service

    async with (
        worker(node, "models-1", release()),
        worker(node, "models-2", release(discount_cents=(int, 0)), ramp=1),
        Client(node.address) as client,
        asyncio.timeout(60),
    ):
        results = await asyncio.gather(*(client.call_by_name("models", *each) for each in bodies.items()))
        assert dict(zip(bodies, results, strict=True)) == dict.fromkeys(bodies, True)


def test_the_error_for_a_typed_dict_does_not_name_another_type():
    fields = [ep.NewerField(type="Line", name="discount", default="0", version="2")]
    with pytest.raises(DroppedField, match="has added to a type and"):
        check_fields(fields, b'{"name": "tea", "discount": 20}', {"name": "tea"})
