"""State waits if a version would read it as another class, its text as bytes, or a field with a loss.

No signature names these classes.
"""

import asyncio
from contextlib import asynccontextmanager
from dataclasses import field, make_dataclass

import pytest
from pydantic import create_model

from benchmarks.harness.processes import free_ports
from holdfast import Client, Endpoint, ObjectContext, VirtualObject
from tests.cluster.workers.helpers import command, soon, worker
from tests.cluster.workers.test_newer_fields import node  # noqa: F401 - a fixture

pytestmark = pytest.mark.discards_work

Card, Voucher = make_dataclass("Card", [("number", str)]), make_dataclass("Voucher", [("cents", int)])
Credit = make_dataclass("Credit", [("cents", int), ("reason", str)])
Text, Binary = (make_dataclass("Scan", [("data", each)]) for each in (str, bytes))
ByText, ByNumber = (create_model("Stock", counts=(dict[each, int], ...)) for each in (str, int))


def box(name, kind, write):
    service = VirtualObject(name)

    @service.handler
    async def keep(ctx: ObjectContext) -> None:
        ctx.set("value", write())
        ctx.state_list("values", kind).append(write())

    @service.handler
    async def show(ctx: ObjectContext, is_list: bool) -> str:
        return repr((await ctx.state_list("values", kind).read())[0] if is_list else await ctx.get("value", kind))

    return service


@pytest.mark.parametrize(
    ("name", "old", "old_value", "new", "new_value", "reason"),
    [
        ("union", Card | Voucher, Voucher(1), Card | Voucher | Credit, Credit(5, "late"), "the class Credit"),
        ("scan", Binary, Binary(b"tea"), Text, Text("YWJj"), "`data` of Scan as text"),
        ("stock", ByNumber, ByNumber(counts={1: 1}), ByText, ByText(counts={"012": 1}), "`counts` as int"),
    ],
)
async def test_state_of_a_release_waits_after_its_rollback(node, name, old, old_value, new, new_value, reason):  # noqa: F811
    async with (
        worker(node, f"{name}-1", box(name, old, lambda: old_value)),
        Client(node.address) as client,
        asyncio.timeout(120),
    ):
        await client.call_by_name(name, "keep", key="old")
        async with worker(node, f"{name}-2", box(name, new, lambda: new_value)):
            for key in ("value", "list"):
                await client.call_by_name(name, "keep", key=key)
            await command(node, "workers", "rollback", f"{name}-1")
            sends = [await client.send_by_name(name, "show", key == "list", key=key) for key in ("value", "list")]
            for each in sends:
                await soon(lambda id=each.id: reason in node.done("invocations", "why", id), "it waits")
            for is_list in (False, True):
                assert await client.call_by_name(name, "show", is_list, key="old") == repr(old_value)
            await command(node, "workers", "promote", f"{name}-2")
            assert [await each.result() for each in sends] == [repr(new_value)] * 2


async def test_text_waits_on_a_release_that_has_bytes_in_its_place(node):  # noqa: F811
    async with Client(node.address) as client, asyncio.timeout(120):
        async with worker(node, "later-1", box("later", Text, lambda: Text("YWJj"))):
            await client.call_by_name("later", "keep", key="text")
        async with worker(node, "later-2", box("later", Binary, lambda: Binary(b"tea"))):
            await client.call_by_name("later", "keep", key="bytes")
            assert await client.call_by_name("later", "show", False, key="bytes") == repr(Binary(b"tea"))
            sent = await client.send_by_name("later", "show", False, key="text")
            await soon(lambda: "`data` of Scan as text" in node.done("invocations", "why", sent.id), "it waits")
        async with worker(node, "later-3", box("later", Text, lambda: Text(""))):
            assert await sent.result() == repr(Text("YWJj"))


def wallet(*names):
    return make_dataclass("Wallet", [(name, int, field(default=0)) for name in names])


@pytest.mark.parametrize("is_in_place", [True, False])
async def test_a_registered_app_waits_for_a_renamed_field_of_state_but_not_for_a_removed_one(node, is_in_place):  # noqa: F811
    name, port = f"registered-{is_in_place}", free_ports(1)

    @asynccontextmanager
    async def app(kind):
        bind = f"127.0.0.1:{port if is_in_place else free_ports(1)}"
        async with Endpoint([box(name, kind, lambda: kind(5, 1))]).running(bind):
            await command(node, "deployments", "register", bind)
            yield

    first, without_visits = wallet("credit", "visits"), wallet("credit")
    async with Client(node.address) as client, asyncio.timeout(120):
        for _ in range(2):  # During a rollout, a node may discover an old process again.
            async with app(first):
                await client.call_by_name(name, "keep", key="a")
            async with app(without_visits):
                assert await client.call_by_name(name, "show", False, key="a") == "Wallet(credit=5)"
        async with app(wallet("balance")):
            sent = await client.send_by_name(name, "show", False, key="a")
            await soon(lambda: "`credit`" in node.done("invocations", "why", sent.id), "it waits")
        async with app(without_visits):
            await command(node, "invocations", "resume", sent.id, "--on", "latest")
            assert await sent.result() == "Wallet(credit=5)"
