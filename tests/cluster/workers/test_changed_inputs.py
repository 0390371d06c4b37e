"""Calls between two versions, and calls that were accepted before a release, when a handler's input has changed."""

import asyncio
import os
import sys
from dataclasses import dataclass

import pytest

from holdfast import (
    Client,
    Context,
    Handler,
    ObjectContext,
    Service,
    TerminalError,
    VirtualObject,
    Workflow,
    WorkflowContext,
)
from tests.cluster.real_node import start_node
from tests.cluster.workers.helpers import command, soon, worker
from tests.shared_nodes import shared

pytestmark = pytest.mark.discards_work


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    settings = "--set", "workers.grace=1s", "--set", "workers.remove_after=2s", "--set", "node.partitions=1"
    started = start_node(tmp_path_factory.mktemp("inputs"), *settings)
    yield shared(started, started.address)
    started.process.kill()
    assert "Traceback" not in started.process.log.read_text()


@dataclass
class Order:
    name: str


@dataclass
class Discounted:
    name: str
    discount: int = 0


def shop(name, kind, value):
    """Return a release whose handlers pass ``value`` to each other."""
    service, account = Service(name), VirtualObject(f"{name}-account")

    @service.handler
    async def pay(ctx: Context, order: kind) -> str:
        return repr(order)

    @account.handler
    async def book(ctx: ObjectContext, order: kind) -> str:
        return repr(order)

    @service.handler
    async def sell(ctx: Context) -> list[str]:
        calls = [ctx.call(pay, value), ctx.call(book[str(ctx.uuid())], value)]
        return [repr(value), *[await each for each in calls]]

    @service.handler
    async def sell_later(ctx: Context) -> str:
        await ctx.signal("go", str)
        return await ctx.call(pay, value)

    return service, account


async def test_the_calls_of_a_ramped_version_do_not_lose_a_new_field_in_the_old_one(node):
    new = Discounted("tea", 20)
    async with (
        worker(node, "sale-1", *shop("sale", Order, Order("tea"))),
        worker(node, "sale-2", *shop("sale", Discounted, new), ramp=50),
        Client(node.address) as client,
    ):
        sales = await asyncio.gather(*(client.call_by_name("sale", "sell") for _ in range(50)))
    assert {tuple(each) for each in sales if each[0] == repr(new)} == {(repr(new),) * 3}


async def test_an_old_version_calls_its_own_handler_if_the_new_one_takes_another_type(node):
    async with worker(node, "own-1", *shop("own", str, "tea")), Client(node.address) as client:
        sale = await client.send_by_name("own", "sell_later")
        await soon(lambda: "signal 'go'" in node.done("invocations", "why", sale.id), "it has begun")
        async with worker(node, "own-2", *shop("own", Order, Order("tea"))):
            await client.signal(sale.id, "go", "now")
            assert await sale.result() == "'tea'"


async def test_accepted_calls_wait_for_a_release_that_takes_their_input_and_new_ones_are_refused(node):
    old, sender = Service("wait"), Service("sender")

    @old.handler
    async def pay(ctx: Context, order: str) -> str:
        return order

    @sender.handler
    async def defer(ctx: Context) -> str:
        return await ctx.options(delay=0.01).send(pay, "tea").invocation_id

    async with Client(node.address) as client, worker(node, "sender-1", sender):
        async with worker(node, "wait-1", old):
            pass
        sent = await client.send(pay, "tea")
        async with worker(node, "wait-2", *shop("wait", Order, Order("tea"))):
            waiting = [sent.id, await client.call(defer)]
            with pytest.raises(TerminalError, match="is not valid") as refused:
                await client.call_by_name("wait", "pay", "tea")
            assert refused.value.code == 400
            for id in waiting:
                await soon(lambda id=id: "for another version" in node.done("invocations", "why", id), "it waits")
        async with worker(node, "wait-3", *shop("wait", str | Order, "tea")), asyncio.timeout(60):
            assert [await client.attach(id) for id in waiting] == ["'tea'"] * 2


async def test_an_accepted_call_gets_the_default_of_a_new_parameter_and_an_invalid_one_still_ends(node):
    old, new = Service("notes"), Service("notes")

    @old.handler(name="note")
    async def short(ctx: Context, text: str) -> str:
        return text

    @new.handler(name="note")
    async def long(ctx: Context, text: str, language: str = "en") -> str:
        return f"{text} in {language}"

    async def count(ctx: Context, number: int) -> None:
        pass

    for service in (old, new):
        service.handler(count)
    async with Client(node.address) as client:
        async with worker(node, "notes-1", old):
            pass
        note, invalid = [await client.send_by_name("notes", name, "tea") for name in ("note", "count")]
        async with worker(node, "notes-2", new), asyncio.timeout(60):
            assert await note.result() == "tea in en"
            for result in (invalid.result, lambda: client.call_by_name("notes", "note", "tea")):
                with pytest.raises(TerminalError, match="is not valid"):
                    await result()


async def test_a_call_with_a_new_parameter_waits_if_it_was_accepted_before_the_rollback(node):
    old, new = VirtualObject("bills"), VirtualObject("bills")

    @old.handler(name="bill")
    async def full(ctx: ObjectContext, name: str, price: int) -> int:
        return price

    @new.handler(name="bill")
    async def reduced(ctx: ObjectContext, name: str, price: int, discount: int = 0) -> int:
        return price - discount

    async def hold(ctx: ObjectContext) -> None:
        await ctx.signal("go", str)

    for service in (old, new):
        service.handler(hold)
    body = {"name": "tea", "price": 100, "discount": 20}
    async with Client(node.address) as client, asyncio.timeout(120):
        async with worker(node, "bills-1", old):
            async with worker(node, "bills-2", new):
                holder = await client.send_by_name("bills", "hold", key="a")
                sent = await client.send_by_name("bills", "bill", body, key="a")
            assert await client.call(full["b"], "rice", 5) == 5  # This waits for the rollback.
            with pytest.raises(TerminalError, match="unknown `discount`"):
                await client.call_by_name("bills", "bill", body, key="b")
            await client.signal(holder.id, "go", "now")
            await soon(lambda: "unknown `discount`" in node.done("invocations", "why", sent.id), "it was read")
        async with worker(node, "bills-3", new):
            assert await sent.result() == 80


def billing(name, *, is_new):
    """Return a release in which handlers with one and two parameters have gained one, or not yet."""
    service = Service(name)

    async def one(ctx: Context, price: int) -> int:
        return price

    async def two(ctx: Context, price: int, count: int) -> int:
        return price * count

    async def three(ctx: Context, price: int, count: int, discount: int = 0) -> int:
        return price * count - discount

    for handler, function in zip("bc", (two, three) if is_new else (one, two), strict=True):
        service.handler(name=handler)(function)
    return service


NEW_CALLS = {"b": {"price": 4, "count": 2}, "c": {"price": 5, "count": 2, "discount": 2}}


async def test_calls_with_a_new_parameter_run_on_the_ramp_or_are_stranded_by_a_rollback(node):
    def stranded():
        troubles = node.cli("status", "--json").json["troubles"]
        return {each["handler"] for each in troubles if (each["kind"], each["service"]) == ("stranded", "tills")}

    async with Client(node.address) as client, asyncio.timeout(120):
        async with worker(node, "tills-1", billing("tills", is_new=False)):
            async with worker(node, "tills-2", billing("tills", is_new=True), ramp=1):
                assert [await client.call_by_name("tills", *each) for each in NEW_CALLS.items()] == [8, 8]
                await command(node, "workers", "rollback", "tills-1")
                sent = [await client.send_by_name("tills", *each) for each in NEW_CALLS.items()]
                for invalid in (("b", {"price": 4}), ("c", {"price": 5, "count": 2, "colour": 2})):
                    with pytest.raises(TerminalError, match="is not valid"):
                        await client.call_by_name("tills", *invalid)
                await soon(lambda: stranded() == set(NEW_CALLS), "they are stranded")
                wanted = deployment_of(node, "tills-2")
                resumed = await asyncio.to_thread(node.cli, "invocations", "resume", sent[1].id, "--on", wanted)
                assert (resumed.code, resumed.err, await sent[1].result()) == (0, "", 8)
            await soon(lambda: node.cli("deployments", "remove", deployment_of(node, "tills-2")).code == 0, "removed")
            await soon(lambda: node.cli("invocations", "resume", sent[0].id).code == 0, "it is between two attempts")
        async with worker(node, "tills-3", billing("tills", is_new=True)):
            assert [await each.result() for each in sent] == [8, 8]


def deployment_of(node, version):
    return next(
        each["deployment"]["id"] for each in node.json("workers", "list")["versions"] if each["version"] == version
    )


async def test_a_waiting_send_holds_its_key_and_status_counts_the_calls_behind_it(node):
    def release(kind):
        ledger = VirtualObject("ledger")

        @ledger.handler
        async def book(ctx: ObjectContext, entry: kind) -> list[str]:
            ctx.set("entries", entries := [*await ctx.get("entries", list[str], []), str(entry)])
            return entries

        return ledger, book

    (old, old_book), (new, new_book) = release(int), release(int | str)
    async with worker(node, "ledger-1", old), Client(node.address) as client:
        await client.send(new_book["7"], "first")
        behind = [await client.send(old_book["7"], number) for number in (2, 3)]

        def stranded():
            return [each for each in node.cli("status", "--json").json["troubles"] if each["kind"] == "stranded"]

        [trouble] = await soon(stranded, "the send is stranded")
        assert (trouble["invocations"], trouble["queued_behind"]) == (1, 2)
        assert "at least 2 invocations wait behind it" in trouble["summary"]
        async with worker(node, "ledger-2", new):
            assert await behind[-1].result() == ["first", "2", "3"]


@dataclass
class Rebated:
    name: str
    rebate: int = 0


RENAMED = dataclass(type("Rebated", (), {"__annotations__": {"name": str, "discount": int}, "discount": 0}))


async def test_an_input_that_only_the_version_in_use_fits_leaves_the_canary_and_can_be_moved_back(node):
    (old, _), (new, _) = shop("turns", Rebated, None), shop("turns", Discounted, None)
    body = {"name": "tea", "rebate": 3}

    def troubles():
        return [each for each in node.cli("status", "--json").json["troubles"] if each["service"] == "turns"]

    async with (
        Client(node.address) as client,
        asyncio.timeout(120),
        worker(node, "turns-1", old),
        worker(node, "turns-2", new, ramp=99),
    ):
        assert await client.call_by_name("turns", "pay", body) == repr(Rebated("tea", 3))
        for _ in range(5):
            with pytest.raises(TerminalError, match="is not valid"):
                await client.call_by_name("turns", "pay", "tea")
        await command(node, "workers", "promote", "turns-2")
        sent = await client.send(Handler(old.handlers["pay"]), Rebated("tea", 3))
        [trouble] = await soon(lambda: [each for each in troubles() if each["kind"] == "stranded"], "it waits")
        assert "`rebate`" in trouble["reason"]
        await command(node, "invocations", "resume", sent.id, "--on", deployment_of(node, "turns-1"))
        assert await sent.result() == repr(Rebated("tea", 3))


async def test_other_types_under_the_same_version_are_checked_like_a_new_version(node):
    async def with_rebate(ctx: ObjectContext) -> int:
        ctx.set("order", order := await ctx.get("order", Rebated, Rebated("tea", 3)))
        return order.rebate

    async def with_discount(ctx: ObjectContext) -> int:
        return (await ctx.get("order", RENAMED)).discount

    old, new = VirtualObject("in-place"), VirtualObject("in-place")
    old.handler(name="read")(with_rebate)
    new.handler(name="read")(with_discount)
    async with Client(node.address) as client, asyncio.timeout(120):
        async with worker(node, "in-place", old):
            assert await client.call_by_name("in-place", "read", key="a") == 3
        async with worker(node, "in-place", new):
            sent = await client.send_by_name("in-place", "read", key="a")
            await soon(lambda: "`rebate`" in node.done("invocations", "why", sent.id), "it waits")
        async with worker(node, "in-place", old):
            assert await sent.result() == 3


CLAIMS = """
from holdfast import Workflow, WorkflowContext, serve

claims = Workflow("claims")

@claims.main
async def claim(ctx: WorkflowContext) -> bool:
    await ctx.run(int)
    return await ctx.signal("approval", bool)

serve([claims])
"""


async def test_a_removed_wait_for_a_signal_is_noticed_after_the_old_worker_was_killed(node, tmp_path):
    claims = Workflow("claims")

    @claims.main
    async def claim(ctx: WorkflowContext) -> bool:
        await ctx.run(int)
        return True

    (tmp_path / "claims.py").write_text(CLAIMS)
    environment = {**os.environ, "HOLDFAST_CONNECT": node.address, "HOLDFAST_VERSION": "claims-1"}
    old = await asyncio.create_subprocess_exec(sys.executable, tmp_path / "claims.py", env=environment)
    async with Client(node.address) as client:
        try:
            await soon(lambda: "claims-1" in node.done("workers", "list"), "it is registered")
            sent = await client.send(claim["1"])
            await soon(lambda: "signal 'approval'" in node.done("invocations", "why", sent.id), "it waits")
        finally:
            old.kill()
            await old.wait()
        async with worker(node, "claims-2", claims):
            await soon(lambda: "does not wait for there" in node.done("invocations", "why", sent.id), "it is stranded")


async def test_a_run_whose_update_has_waited_for_a_release_goes_on_there(node):
    def release(kind):
        orders = Workflow("orders")

        @orders.main
        async def run(ctx: WorkflowContext) -> list[str]:
            await ctx.run(int)
            await ctx.handle_updates(placed := [], until=lambda: placed)
            return placed

        @orders.update
        async def place(ctx: WorkflowContext, placed: list, order: kind) -> None:
            placed.append(await ctx.run(repr, order))

        return orders, run, place

    (old, run, _), (new, _, place) = release(Order), release(Discounted)
    async with Client(node.address) as client, asyncio.timeout(60):
        async with worker(node, "orders-1", old):
            sent = await client.send(run["1"])
            await soon(lambda: "update" in node.done("invocations", "why", sent.id), "it waits for updates")
            await client.send(place["1"], Discounted("tea", 20))
            await soon(lambda: "`discount`" in node.done("invocations", "why", sent.id), "the update waits")
        async with worker(node, "orders-2", new):
            assert await sent.result() == [repr(Discounted("tea", 20))]
