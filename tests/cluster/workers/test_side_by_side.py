"""Old code that runs beside newer code drops no new field of state, although the two are not versions of workers."""

import asyncio
from contextlib import asynccontextmanager
from dataclasses import field, make_dataclass, replace
from typing import TypedDict

import pytest
from msgspec import structs

from benchmarks.harness.processes import free_ports
from holdfast import Client, Endpoint, ObjectContext, SharedContext, VirtualObject
from holdfast._handler.attempt.added_fields import lacked_here
from holdfast._serving.worker.named_types import named_types
from holdfast_partition_processor.catalog.added_fields import added_fields
from holdfast_partition_processor.catalog.newer_fields import REVERT_MS, declaring, field_history, with_types
from holdfast_partition_processor.model import command as c
from tests.cluster.workers.helpers import command, soon, worker
from tests.cluster.workers.test_newer_fields import node  # noqa: F401 - a fixture

pytestmark = pytest.mark.discards_work

OLD = make_dataclass("Wallet", [("cents", int), ("owner", str)])
NEW = make_dataclass("Wallet", [("cents", int), ("owner", str), ("bonus", int, field(default=0))])
Owner = make_dataclass("Owner", [("owner", str)])


class Cents(TypedDict):
    cents: int


def wallets(name, kind):
    service = VirtualObject(name)

    @service.handler
    async def keep(ctx: ObjectContext, stored: dict[str, int | str]) -> None:
        ctx.set("wallet", stored)

    @service.handler
    async def add(ctx: ObjectContext) -> str:
        wallet = await ctx.get("wallet", kind)
        ctx.set("wallet", wallet := replace(wallet, cents=wallet.cents + 1))
        return repr(wallet)

    @service.handler
    async def owner(ctx: ObjectContext) -> str:
        return (await ctx.get("wallet", Owner)).owner

    @service.handler
    async def cents(ctx: ObjectContext) -> int:
        return (await ctx.get("wallet", Cents))["cents"]

    @service.shared
    async def show_later(ctx: SharedContext, is_narrow: bool) -> str:
        await ctx.signal("go", str)
        return repr(await ctx.get("wallet", Cents if is_narrow else kind))

    return service


@asynccontextmanager
async def app(service, port):
    async with Endpoint([service]).running(f"127.0.0.1:{port}"):
        yield f"127.0.0.1:{port}"


async def meet_a_new_field(node, client, name):  # noqa: F811
    """Check that only a value in the new field stops the old code, and return the call that it has stopped."""
    for key, bonus in (("plain", 0), ("bonus", 5)):
        await client.call_by_name(name, "keep", {"cents": 1, "owner": "Ann", "bonus": bonus}, key=key)
    assert await client.call_by_name(name, "add", key="plain") == repr(OLD(2, "Ann"))
    assert await client.call_by_name(name, "owner", key="bonus") == "Ann"
    sent = await client.send_by_name(name, "add", key="bonus")
    await soon(lambda: "`bonus`, which a newer release has" in node.done("invocations", "why", sent.id), "it waits")
    return sent


async def test_an_old_worker_leaves_a_new_field_to_a_newer_one_of_its_version(node):  # noqa: F811
    async with Client(node.address) as client, asyncio.timeout(120), worker(node, "one", wallets("one", OLD)):
        async with worker(node, "one", wallets("one", NEW)):
            pass
        sent = await meet_a_new_field(node, client, "one")
        async with worker(node, "one", wallets("one", NEW)):
            assert await sent.result() == repr(NEW(2, "Ann", 5))


async def test_an_old_replica_leaves_a_new_field_to_a_newer_one_at_its_address(node):  # noqa: F811
    port = free_ports(1)
    async with Client(node.address) as client, asyncio.timeout(120):
        for kind in (OLD, NEW):
            async with app(wallets("replicas", kind), port) as address:
                await command(node, "deployments", "register", address)
        async with app(wallets("replicas", OLD), port):
            sent = await meet_a_new_field(node, client, "replicas")
        async with app(wallets("replicas", NEW), port):
            assert await sent.result() == repr(NEW(2, "Ann", 5))
            assert await client.call_by_name("replicas", "cents", key="bonus") == 2


async def test_what_has_begun_on_an_old_deployment_drops_no_field_of_a_newer_one(node):  # noqa: F811
    port, calls = free_ports(1), [(0, False), (5, True), (5, False)]
    async with Client(node.address) as client, asyncio.timeout(120):
        async with app(wallets("two", OLD), port) as old:
            await command(node, "deployments", "register", old)
            sent = [await client.send_by_name("two", "show_later", narrow, key=str(key)) for key, narrow in calls]
            for each in sent:
                await soon(lambda id=each.id: "signal 'go'" in node.done("invocations", "why", id), "it has begun")
        async with app(wallets("two", NEW), free_ports(1)) as new:
            await command(node, "deployments", "register", new)
            for key in (0, 5):
                await client.call_by_name("two", "keep", {"cents": 1, "owner": "Ann", "bonus": key}, key=str(key))
            async with app(wallets("two", OLD), port):
                for each in sent:
                    await client.signal(each.id, "go", "now")
                plain, narrow, bonus = sent
                assert [await plain.result(), await narrow.result()] == [repr(OLD(1, "Ann")), repr({"cents": 1})]
                await soon(lambda: "`bonus`" in node.done("invocations", "why", bonus.id), "it waits")
                await command(node, "invocations", "resume", bonus.id, "--on", "latest")
                assert await bonus.result() == repr(NEW(1, "Ann", 5))


def types_of(*kinds):
    return named_types([lambda: kinds])


def deployment(id, address, types, at_ms, *earlier):
    service = c.Service("wallets", c.ServiceType.VIRTUAL_OBJECT, ())
    new = c.Deployment(id, address, at_ms, "", 6, 6, (service,), (), declaring((), types))
    return structs.replace(new, metadata=(*new.metadata, *field_history(earlier, earlier, new, at_ms)))


def told(row, types, *others):
    """Return until when an app with these types is stopped by which fields."""
    values = added_fields([row, *others], {"wallets": (row, *others)[-1]}).get((row.id, "wallets"), ())
    return {until_ms: {each.name for each in lacked_here(text, lambda: types)} for until_ms, text in values}


def test_only_a_field_that_was_added_in_place_is_told_and_only_while_its_removal_is_a_revert():
    old, new, more = types_of(OLD), types_of(NEW), types_of(NEW, Owner)
    first = deployment("1", "worker://one", old, 1)
    second = with_types([first], first, new, 10)
    third = with_types([second], second, more, 20)
    assert told(third, old) == {10 + REVERT_MS: {"bonus", ":Owner"}, 20 + REVERT_MS: {":Owner"}}
    assert told(third, more) == {10 + REVERT_MS: set(), 20 + REVERT_MS: set()}
    assert told(deployment("2", "worker://two", new, 10, first), old) == {}


def test_a_removed_field_is_not_told_although_the_code_that_has_it_comes_back():
    old, new = types_of(NEW), types_of(OLD)
    first = deployment("1", "a:1", old, 1)
    second = with_types([first], first, new, 10)
    assert told(with_types([second], second, old, 20), new) == {}
    elsewhere = deployment("2", "a:2", new, 10, first)
    assert told(elsewhere, new, deployment("3", "a:3", old, 20, elsewhere)) == {}


def test_a_class_that_the_deployment_in_use_has_only_renamed_is_not_told():
    old, new = types_of(OLD), types_of(make_dataclass("Purse", ["cents", "owner"]))
    assert told(deployment("1", "a:1", old, 1), old, deployment("2", "a:2", new, 10)) == {}
