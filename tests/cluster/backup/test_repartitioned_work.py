"""Work of every kind waits in a real node while it is repartitioned, and then continues."""

import json

import pytest

from benchmarks.harness.processes import free_ports
from holdfast import (
    Client,
    Context,
    Endpoint,
    Limit,
    ObjectContext,
    Service,
    VirtualObject,
    Workflow,
    WorkflowContext,
    WorkflowSharedContext,
)
from holdfast_cluster.core.config.loading import load
from holdfast_cluster.node.node import Node
from holdfast_partition_processor.model import tables as t
from tests.cluster.backup.site import Site, flush
from tests.waiting import until

KEYS = [f"key-{number}" for number in range(12)]
LARGE = "".join(map(str, range(20_000)))
TIMED = (t.EXPIRING, t.PROMISE_TERMS, t.SCHEDULES)
mail, diary, order = Service("mail"), VirtualObject("diary"), Workflow("order")
delivered: list[str] = []


@mail.handler(limit=Limit(1, "post"))
async def deliver(ctx: Context, text: str) -> str:
    await ctx.run(lambda: delivered.append(text), name="deliver")
    return text


@mail.handler
async def remind(ctx: Context, text: str) -> str:
    return text


@diary.handler
async def note(ctx: ObjectContext, text: str) -> list[str]:
    lines = ctx.state_list("lines", str)
    lines.append(text)
    ctx.set("draft", text, ttl="1h")
    return await lines.read()


@order.main
async def run(ctx: WorkflowContext, text: str) -> str:
    await ctx.call(note[ctx.key], "ordered")
    return await ctx.promise("verdict", str) + await ctx.call(remind, text)


@order.handler
async def decide(ctx: WorkflowSharedContext, verdict: str) -> None:
    await ctx.promise("verdict", str).resolve(verdict)


@pytest.mark.slow(8)
@pytest.mark.parametrize("source", ["directory", pytest.param("backup", marks=pytest.mark.long)])
async def test_everything_that_waits_continues_with_more_partitions(source, tmp_path):
    site, port = Site(tmp_path), free_ports(1)
    delivered.clear()

    def start(data, partitions):
        settings = {"node.data_dir": str(tmp_path / data), "node.partitions": partitions, "node.stop_grace": "0s"}
        settings |= {"listen.grpc_port": port, "listen.http_port": 0, "listen.admin_port": 0}
        settings |= {"log.segment_size": "1MiB", "backup.url": site.url if data == "data" else ""}
        return Node.start(load(env={}, overrides=settings | {"backup.interval": "50ms"}))

    async def holdfast(*arguments, online=True):
        address = ("--address", f"127.0.0.1:{port}") if online else ()
        result = await site.run(*arguments, *address, "--json")
        assert result.exit_code == 0, result.output
        return json.loads(result.stdout)

    def count(node, table):
        storages = [each.storage for each in node.processors.values()]
        return sum(len(list(each.scan(table, group))) for each in storages for group in each.scan_groups(table, b""))

    async def produce(client, offsets):
        async with client.ingest("letters") as producer:
            for offset in offsets:
                await producer.send(deliver, f"letter {offset}", offset=offset)

    async with Endpoint([mail, diary, order], shutdown_deadline=0).running("127.0.0.1:0") as app:
        node = await start("data", 2)
        try:
            await node.deployment_admin.register(f"127.0.0.1:{app}")
            await holdfast("limits", "set", "post", "--at-once", "0")
            async with Client(f"127.0.0.1:{port}") as client:
                notes = [await client.options(idempotency_key="first").call(note[key], key) for key in KEYS]
                orders = [(await client.send(run[key], LARGE)).id for key in KEYS]
                await client.call(decide["early"], "early ")
                await client.call(decide[KEYS[0]], "yes ")
                await client.invocation(orders[0]).result()
                await produce(client, range(20))
                reminders = [(await client.options(delay="1h").send(remind, key)).id for key in KEYS]
                for key in KEYS:
                    await client.options(delay="1h").send(note[key], "doomed")
                for key in KEYS:
                    await client.schedule(key, remind, input="scheduled", every="1d")
            await until(lambda: count(node, t.LIMIT_QUEUE) == 20 and count(node, t.LIST_ITEMS) == 2 * len(KEYS))
            selection = ("--service", "diary", "--status", "scheduled")
            job = await holdfast("invocations", "kill", *selection, "--rate", "10/s", "--detach", "--yes")
            await until(lambda: count(node, t.JOB_ITEMS) == len(KEYS))
            await holdfast("cluster", "pause")
            schedules = await holdfast("schedules", "list")
            before = {table.name: count(node, table) for table in TIMED}
            await flush(node)
        finally:
            await node.stop()

        command = ("restore", site.url) if source == "backup" else ("cluster", "recover", f"{tmp_path}/data", "--yes")
        target = ("--data-dir", f"{tmp_path}/new", "--set", "log.segment_size=1MiB")
        await holdfast(*command, *target, "--partitions", "8", online=False)

        node = await start("new", 8)
        try:
            assert {table.name: count(node, table) for table in TIMED} == before
            assert all(before.values())
            assert await holdfast("schedules", "list") == schedules
            await holdfast("cluster", "resume")
            await holdfast("jobs", "wait", job["id"])
            items = (await holdfast("jobs", "items", job["id"]))["items"]
            assert [each["result"] for each in items] == ["done"] * len(KEYS)
            assert (await holdfast("jobs", "describe", job["id"]))["done"] == len(KEYS)
            async with Client(f"127.0.0.1:{port}") as client:
                await produce(client, range(25))
                await until(lambda: count(node, t.LIMIT_QUEUE) == 25)
                assert not delivered
                await holdfast("limits", "set", "post", "--at-once", "1")
                await until(lambda: not count(node, t.LIMITS))
                assert sorted(delivered) == sorted(f"letter {offset}" for offset in range(25))

                assert [await client.options(idempotency_key="first").call(note[key], key) for key in KEYS] == notes
                assert [await client.call(note[key], "new") for key in KEYS] == [
                    [key, "ordered", "new"] for key in KEYS
                ]
                for key in KEYS[1:]:
                    await client.call(decide[key], "yes ")
                assert [await client.invocation(id).result() for id in orders] == [f"yes {LARGE}"] * len(KEYS)
                assert await client.call(run["early"], "bird") == "early bird"
            for id in reminders:
                assert "scheduled" in json.dumps(await holdfast("invocations", "describe", id)).lower()
        finally:
            await node.stop()


@pytest.mark.slow(6)
async def test_sends_that_wait_for_their_code_survive_a_restore_into_more_partitions(tmp_path):
    site, port, shop = Site(tmp_path), free_ports(1), Service("shop")
    address = f"127.0.0.1:{port}"

    @shop.handler
    async def write(ctx: Context, reference: str) -> list[str]:
        sent = [ctx.send_by_name(reference, "note", text, key=key) for text in "abc" for key in KEYS]
        return [await each.invocation_id for each in sent[-len(KEYS) :]]

    def start(data, partitions):
        settings = {"node.data_dir": str(tmp_path / data), "node.partitions": partitions, "node.stop_grace": "0s"}
        settings |= {"listen.grpc_port": port, "listen.http_port": 0, "listen.admin_port": 0}
        settings |= {"log.segment_size": "1MiB", "backup.url": site.url if data == "data" else ""}
        return Node.start(load(env={}, overrides=settings | {"backup.interval": "50ms"}))

    async def holdfast(*arguments):
        result = await site.run(*arguments)
        assert result.exit_code == 0, result.output

    apps = [Endpoint([each], shutdown_deadline=0).running("127.0.0.1:0") for each in (shop, diary, diary)]
    async with apps[0] as app, apps[1] as late_app, apps[2] as other_app:
        node = await start("data", 2)
        try:
            await node.deployment_admin.register(f"127.0.0.1:{app}")
            async with Client(address) as client:
                last = [each for name in ("diary", "other::diary") for each in await client.call(write, name)]
            storages = [each.storage for each in node.processors.values()]
            await until(lambda: sum(len(list(each.scan(t.MISSING_CALLS, b""))) for each in storages) == 6 * len(KEYS))
            await flush(node)
        finally:
            await node.stop()

        target = ("--data-dir", f"{tmp_path}/new", "--set", "log.segment_size=1MiB")
        await holdfast("restore", site.url, *target, "--partitions", "8")
        node = await start("new", 8)
        try:
            await holdfast("cluster", "resume", "--address", address)
            await node.deployment_admin.register(f"127.0.0.1:{late_app}")
            await holdfast(
                "deployments", "register", f"127.0.0.1:{other_app}", "--namespace", "other", "--address", address
            )
            await holdfast(
                "namespaces", "export", "diary", "--namespace", "other", "--to", "default", "--address", address
            )
            async with Client(address) as own, Client(address, namespace="other") as other:
                for client, ids in ((own, last[: len(KEYS)]), (other, last[len(KEYS) :])):
                    assert [await client.attach(each, list) for each in ids] == [["a", "b", "c"]] * len(KEYS)
        finally:
            await node.stop()
