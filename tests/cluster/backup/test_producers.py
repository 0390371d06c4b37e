"""Clients notice a restore or a recovery, and what they send again gets the references that it had."""

import asyncio
import shutil
from contextlib import aclosing, asynccontextmanager

import pytest

from benchmarks.harness.processes import free_ports
from holdfast import Client, Context, Endpoint, IngressError, Service, Workflow, WorkflowContext
from holdfast.log import LogClient, LogRestored
from holdfast_cluster.core.config.loading import load
from holdfast_cluster.node.node import Node
from holdfast_partition_processor.model.command import SetPartitionPaused
from tests.cluster.backup.site import Site, flush
from tests.waiting import until


class Cluster(Site):
    """A node that keeps its ports across restarts and a restore."""

    def __init__(self, directory):
        super().__init__(directory)
        self.port = free_ports(3)
        self.address = f"127.0.0.1:{self.port}"

    @asynccontextmanager
    async def running(self, data, name="holdfast"):
        settings = {"node.data_dir": str(self.directory / data), "node.partitions": 2, "log.segment_size": "1MiB"}
        settings |= {"listen.grpc_port": self.port, "listen.http_port": 0, "listen.admin_port": 0}
        settings |= {
            "backup.url": self.url if data == "data" else "",
            "backup.interval": "50ms",
            "node.stop_grace": "0s",
            "node.cluster": name,
        }
        node = await Node.start(load(env={}, overrides=settings))
        try:
            for processor in node.processors.values():
                processor.submit(SetPartitionPaused(False))
            yield node
        finally:
            await self.stop(node)

    async def restore_to(self, time):
        result = await self.restore("--until", time, "--set", "log.segment_size=1MiB")
        assert result.exit_code == 0, result.output


@pytest.mark.slow
async def test_producers_are_stopped_by_a_restore_but_not_by_a_restart(tmp_path):
    cluster, payments, charged = Cluster(tmp_path), Service("payments"), []

    @payments.handler
    async def charge(ctx: Context, number: int) -> None:
        reference = (number, ctx.id, str(ctx.uuid()))
        await ctx.run(lambda: charged.append(reference), name="charge")

    async def send(producer, offsets):
        for offset in offsets:
            await producer.send(charge, offset, offset=offset)

    async with (
        Endpoint([payments], shutdown_deadline=0).running("127.0.0.1:0") as port,
        Client(cluster.address) as client,
        LogClient(cluster.address) as log,
    ):
        busy, idle = await client.ingest("payments").__aenter__(), await client.ingest("refunds").__aenter__()
        async with cluster.running("data") as node:
            await node.deployment_admin.register(f"127.0.0.1:{port}")
            await send(busy, range(3))
            await until(lambda: busy.durable == 2)
            await log.append(b"kept")
        async with cluster.running("data") as node:
            await flush(node)
            await asyncio.sleep(0.3)  # Public logs are cut to about 0.1 s.
            time = await flush(node)
            await asyncio.sleep(0.3)
            await send(busy, range(3, 6))
            await send(idle, [100])
            await log.append(b"lost")
            await until(lambda: (busy.durable, idle.durable) == (5, 100) and {3, 4, 5} <= {each[0] for each in charged})
            await flush(node)
        await cluster.restore_to(time)
        lost = {each for each in charged if 3 <= each[0] < 6}
        charged.clear()

        async with cluster.running("new"):
            assert [record.value for record in await log.read(0)] == [b"kept"]
            for _ in range(2):
                with pytest.raises(LogRestored):
                    await log.append(b"after the hole")
            await send(busy, [6])
            for producer in (busy, idle):
                with pytest.raises(IngressError, match="send all records again") as refusal:
                    await producer.__aexit__(None, None, None)
                assert (refusal.value.code, producer.durable) == (412, -1)
            async with client.ingest("payments") as restarted:  # It knows nothing of the restore.
                await send(restarted, range(6, 12))
            async with client.ingest("payments") as again:
                await send(again, range(12))
            await until(lambda: {each[0] for each in charged} >= set(range(3, 12)))
    assert {each for each in charged if 3 <= each[0] < 6} == lost


@pytest.mark.slow
@pytest.mark.parametrize("appended_later", [0, 2])
async def test_a_tail_is_stopped_by_a_restore_but_not_by_a_restart(tmp_path, appended_later):
    cluster = Cluster(tmp_path)
    async with LogClient(cluster.address) as log, aclosing(log.tail(0)) as tail:
        async with cluster.running("data") as node:
            await log.append(b"kept")
            assert (await anext(tail)).value == b"kept"
            time = await flush(node)
        async with cluster.running("data") as node:
            await log.append(b"lost")
            assert (await anext(tail)).value == b"lost"
        await cluster.restore_to(time)
        async with cluster.running("new"), LogClient(cluster.address) as other:
            for _ in range(appended_later):
                await other.append(b"new")
            with pytest.raises(LogRestored):
                await anext(tail)


@pytest.mark.slow
async def test_a_recovery_stops_a_producer_and_gives_lost_work_its_references_again(tmp_path):
    cluster, payments, orders, charged = Cluster(tmp_path), Service("payments"), Workflow("orders"), []

    @payments.handler
    async def charge(ctx: Context, purpose: str) -> None:
        reference = (purpose, ctx.id, str(ctx.uuid()))
        await ctx.run(lambda: charged.append(reference), name="charge")

    @orders.main
    async def run(ctx: WorkflowContext) -> None:
        await ctx.call(charge, str(ctx.uuid()))

    async def work(client, producer, offsets):
        for offset in offsets:
            await producer.send(charge, f"record {offset}", offset=offset)
        await client.call(run["o-1"])
        await until(lambda: producer.durable == 1 and len(set(charged)) >= 2)

    app = Endpoint([payments, orders], shutdown_deadline=0)
    async with app.running("127.0.0.1:0") as port, Client(cluster.address) as client:
        producer = await client.ingest("payments").__aenter__()
        async with cluster.running("data") as node:
            await node.deployment_admin.register(f"127.0.0.1:{port}")
            await producer.send(charge, "record 0", offset=0)
            await until(lambda: producer.durable == 0 and charged)
            await client.call(charge, "after record 0")
        shutil.copytree(tmp_path / "data", tmp_path / "behind")  # A replica that lacks what follows.
        charged.clear()
        async with cluster.running("data"):
            await work(client, producer, [1])
            await until(lambda: any(each[0] == "record 1" for each in charged))
        lost = {each for each in charged if each[0] != "record 0"}
        charged.clear()
        settings = ("--set", "node.cluster=recovered", "--set", "log.segment_size=1MiB", "--yes")
        result = await cluster.run(
            "cluster", "recover", f"{tmp_path}/behind", "--data-dir", f"{tmp_path}/new", *settings
        )
        assert result.exit_code == 0, result.output

        async with cluster.running("new", name="recovered"):
            with pytest.raises(IngressError, match="send all records again"):
                await producer.__aexit__(None, None, None)
            async with client.ingest("payments") as again:
                await work(client, again, [0, 1])
            await until(lambda: any(each[0] == "record 1" for each in charged))
    assert {each for each in charged if each[0] != "record 0"} == lost
    assert len(lost) == 2
