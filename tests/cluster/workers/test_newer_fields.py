"""Old code never acts on a value from which it has dropped a field that a newer version has added."""

import asyncio
import json
from dataclasses import field, make_dataclass
from typing import TypedDict

import pydantic
import pytest
from msgspec.structs import replace
from pydantic.alias_generators import to_camel

from holdfast import Client, Context, ObjectContext, RetryPolicy, Service, VirtualObject, Workflow, WorkflowContext
from holdfast._handler.attempt.newer_fields import DroppedField, check_fields
from holdfast._serving.worker.named_types import named_types
from holdfast_partition_processor.catalog.newer_fields import declaring, field_history, loss_notes
from holdfast_partition_processor.model import command as c
from holdfast_proto import endpoint_pb2 as ep
from tests.cluster.real_node import start_node
from tests.cluster.workers.helpers import command, soon, worker
from tests.shared_nodes import shared

pytestmark = pytest.mark.discards_work

OLD = make_dataclass("Order", [("name", str)])
NEW = make_dataclass("Order", [("name", str), ("discount", int, field(default=0))])
REDUCED = {"name": "tea", "discount": 20}


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    settings = "--set", "workers.grace=1s", "--set", "workers.remove_after=2s", "--set", "node.partitions=1"
    started = start_node(tmp_path_factory.mktemp("fields"), *settings)
    yield shared(started, started.address)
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
            assert [await each.result() for each in (unbegun, idle, begun, total)] == [80] * 4


async def test_an_update_with_a_new_field_waits_for_a_release_with_the_field(node):
    def release(kind):
        till = Workflow("till")

        @till.main
        async def run(ctx: WorkflowContext) -> list[int]:
            prices: list[int] = []
            await ctx.handle_updates(prices, until=lambda: bool(prices))
            return prices

        @till.update
        def pay(ctx: WorkflowContext, prices: list[int], order: kind) -> None:
            prices.append(price(order))

        return till

    async with Client(node.address) as client, asyncio.timeout(120), worker(node, "till-1", release(OLD)):
        async with worker(node, "till-2", release(NEW)):
            pass
        run = await client.send_by_name("till", "run", key="a")
        await client.send_by_name("till", "pay", REDUCED, key="a")
        await soon(lambda: "`discount`" in node.done("invocations", "why", run.id), "it waits")
        async with worker(node, "till-3", release(NEW)):
            assert await run.result() == [80]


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


def stranded(node):
    """Return the reasons of the stranded invocations by handler, and check the exit code of the status."""
    shown = node.cli("status", "--json")
    found = [each for each in shown.json["troubles"] if each["kind"] == "stranded"]
    assert shown.code == bool(found)
    return {f"{each['service']}/{each['handler']}": each["reason"] for each in found}


async def test_a_revert_under_a_new_name_drops_no_field(node):
    async with Client(node.address) as client, asyncio.timeout(120):
        async with worker(node, "revert-1", *shop("revert", OLD)):
            pass
        async with worker(node, "revert-2", *shop("revert", NEW)):
            await client.call_by_name("revert-cart", "keep", REDUCED, key="a")
            begun = await client.send_by_name("revert", "pay_later", {"orders": [REDUCED], "note": "x"})
            await soon(lambda: "signal 'go'" in node.done("invocations", "why", begun.id), "it has begun")
        async with worker(node, "revert-3", *shop("revert", OLD)):
            await client.signal(begun.id, "go", "now")
            total = await client.send_by_name("revert-cart", "total", key="a")
            late = await client.send_by_name("revert", "pay", REDUCED)
            assert await client.call_by_name("revert", "pay", {"name": "tea"}) == 100
            expected = {"revert/pay", "revert/pay_later", "revert-cart/total"}
            await soon(lambda: expected <= stranded(node).keys(), "all three are stranded")
        async with worker(node, "revert-4", *shop("revert", NEW)):
            assert [await each.result() for each in (begun, total, late)] == [80] * 3


async def test_a_field_that_a_release_has_only_removed_stops_nothing(node):
    async with Client(node.address) as client, asyncio.timeout(120):
        async with worker(node, "gone-1", *shop("gone", NEW)):
            await client.call_by_name("gone-cart", "keep", REDUCED, key="a")
            begun = await client.send_by_name("gone", "pay_later", {"orders": [REDUCED], "note": "x"})
            await soon(lambda: "signal 'go'" in node.done("invocations", "why", begun.id), "it has begun")
        accepted = await client.send_by_name("gone", "pay", REDUCED)
        async with worker(node, "gone-2", *shop("gone", OLD)):
            await client.signal(begun.id, "go", "now")
            assert await client.call_by_name("gone-cart", "total", key="a") == 100
            assert await client.call_by_name("gone", "pay", REDUCED) == 100
            assert [await each.result() for each in (begun, accepted)] == [100] * 2


def counter(name, kind):
    """Return an object that has ``kind`` only in its state."""
    cart, has_field = VirtualObject(name), kind is NEW

    @cart.handler
    async def total(ctx: ObjectContext) -> int:
        return price(await ctx.get("order", kind))

    @cart.handler
    async def is_new(ctx: ObjectContext) -> bool:
        return has_field

    if has_field:

        @cart.handler
        async def reduce(ctx: ObjectContext) -> None:
            ctx.set("order", kind("tea", 20))

    return cart


async def test_a_call_that_meets_state_of_the_ramp_moves_there_and_frees_its_key(node):
    async with (
        worker(node, "state-1", counter("state", OLD)),
        worker(node, "state-2", counter("state", NEW), ramp=1),
        Client(node.address) as client,
        asyncio.timeout(60),
    ):
        await client.call_by_name("state", "reduce", key="a")
        assert await client.call_by_name("state", "total", key="a") == 80
        assert not await client.call_by_name("state", "is_new", key="a")


async def test_an_item_of_a_list_waits_for_a_release_with_its_field(node):
    def orders(kind):
        service = VirtualObject("listed")

        @service.handler
        async def add(ctx: ObjectContext, order: kind) -> None:
            ctx.state_list("orders", kind).append(order)

        @service.handler
        async def total(ctx: ObjectContext) -> int:
            return sum(map(price, await ctx.state_list("orders", kind).read()))

        return service

    async with (
        worker(node, "listed-1", orders(OLD)),
        worker(node, "listed-2", orders(NEW), ramp=1),
        Client(node.address) as client,
        asyncio.timeout(60),
    ):
        await client.call_by_name("listed", "add", REDUCED, key="a")
        assert await client.call_by_name("listed", "total", key="a") == 80


async def test_an_operators_rollback_drops_no_field_and_no_retry_policy_ends_the_wait(node):
    def release(kind):
        service = Service("chosen", retry=RetryPolicy(max_attempts=1), on_max_attempts="kill")

        @service.handler
        async def pay(ctx: Context, order: kind) -> int:
            return price(order)

        return service

    async with (
        worker(node, "chosen-1", release(OLD)),
        worker(node, "chosen-2", release(NEW)),
        Client(node.address) as client,
        asyncio.timeout(120),
    ):
        await command(node, "workers", "rollback", "chosen-1")
        sent = await client.send_by_name("chosen", "pay", REDUCED)
        await soon(lambda: "`discount`" in stranded(node).get("chosen/pay", ""), "it is stranded")
        await command(node, "workers", "promote", "chosen-2")
        assert await sent.result() == 80
        await soon(lambda: "chosen/pay" not in stranded(node), "it is no longer reported")


def test_a_worker_declares_the_types_that_its_code_names_without_their_texts():
    settings = make_dataclass("Settings", [("password", str, field(default="hunter2"))])

    note = TypedDict("note", {"text": str})  # noqa: UP013

    async def handler(ctx):
        return lambda: (settings(), helper())

    def helper():
        return list[NEW], note

    declared = json.loads(named_types([handler]))
    assert declared["Order"] == {"name": "", "discount": "0"}
    assert declared["note"] == {"text": ""}
    assert "hunter2" not in declared["Settings"]["password"]
    fields = [ep.NewerField(type="Order", name="password", default=declared["Settings"]["password"])]
    check_fields(fields, b'{"name": "tea", "password": "hunter2"}', OLD("tea"))
    with pytest.raises(DroppedField):
        check_fields(fields, b'{"name": "tea", "password": "other"}', OLD("tea"))


@pytest.mark.parametrize("names", [("balance",), ("balance", "credit")])
def test_the_note_on_a_lost_field_is_left_out_if_an_alias_reads_it(names):
    def version(kind, *earlier):
        async def handler(ctx):
            return await ctx.get("wallet", kind)

        new = c.Deployment("dp", "worker://shop", 0, "", 6, 6, (), (), declaring((), named_types([handler])))
        return replace(new, metadata=(*new.metadata, *field_history(earlier, earlier, new, 1)))

    def wallet(**fields):
        return pydantic.create_model("Wallet", __module__=__name__, **fields)

    old = version(wallet(credit=(int, 0)))
    new = version(wallet(balance=(int, pydantic.Field(0, validation_alias=pydantic.AliasChoices(*names)))), old)
    assert any("`credit`" in each for each in loss_notes([old], new)) == ("credit" not in names)


def test_the_error_for_a_typed_dict_does_not_name_another_type():
    fields = [ep.NewerField(type="Line", name="discount", default="0", version="2")]
    with pytest.raises(DroppedField, match="has in a type and"):
        check_fields(fields, b'{"name": "tea", "discount": 20}', {"name": "tea"})


def test_a_default_without_json_is_declared_without_a_warning(recwarn):
    options = make_dataclass("Options", [("retry", RetryPolicy)])

    async def handler(ctx):
        return options

    assert "max_interval" in json.loads(named_types([handler]))["RetryPolicy"]
    assert not recwarn.list


async def test_a_job_keeps_a_new_field_although_its_release_has_added_a_parameter_too(node):
    old, new = Service("jobs"), Service("jobs")

    @old.task(name="pay")
    def before(order: OLD) -> int:
        return price(order)

    @new.task
    def pay(order: NEW, note: str = "") -> int:
        return price(order)

    async with (
        worker(node, "jobs-1", old),
        worker(node, "jobs-2", new, ramp=1),
        Client(node.address) as client,
        asyncio.timeout(60),
    ):
        jobs = [await client.send(pay, NEW(**REDUCED)) for _ in range(4)]
        assert [await each.result() for each in jobs] == [80] * 4


async def test_a_run_on_a_canary_moves_to_the_version_in_use_if_that_fits(node):
    def release(name):
        kind = make_dataclass("Order", [(name, int, field(default=0))])
        cart, runs = VirtualObject("canary"), []

        @cart.handler
        async def keep(ctx: ObjectContext, cents: int | str) -> None:
            ctx.set("order", {name: cents})

        @cart.handler
        async def total(ctx: ObjectContext) -> str:
            runs.append(ctx.key)
            await ctx.sleep(0.01)
            return repr(await ctx.get("order", kind))

        return cart, runs

    (in_use, _), (canary, runs) = release("rebate"), release("discount")
    async with worker(node, "canary-1", in_use), Client(node.address) as client, asyncio.timeout(120):
        for key, cents in (("fitting", 3), ("unfit", "three")):
            await client.call_by_name("canary", "keep", cents, key=key)
        async with worker(node, "canary-2", canary, ramp=99):
            fitting, unfit = [await client.send_by_name("canary", "total", key=key) for key in ("fitting", "unfit")]
            assert await fitting.result() == "Order(rebate=3)"
            reason = "stranded: it can't continue in version canary-1"
            await soon(lambda: reason in node.done("invocations", "why", unfit.id), "neither fits")
            assert 0 < runs.count("fitting") < 10
            assert 0 < runs.count("unfit") < 10
