"""Producers that live through a restore notice it, and what they send again gets the references that it had."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from examples.demo.processes import free_ports
from holdfast import Client, Context, Endpoint, IngressError, Service
from holdfast.log import LogClient, LogRestored
from holdfast_cluster.config.loading import load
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
    async def running(self, data):
        settings = {"node.data_dir": str(self.directory / data), "node.partitions": 2, "log.segment_size": "1MiB"}
        settings |= {"listen.grpc_port": self.port, "listen.http_port": 0, "listen.admin_port": 0}
        settings |= {
            "backup.url": self.url if data == "data" else "",
            "backup.interval": "50ms",
            "node.stop_grace": "0s",
        }
        node = await Node.start(load(env={}, overrides=settings))
        try:
            for processor in node.processors.values():
                processor.submit(SetPartitionPaused(False))
            yield node
        finally:
            await node.stop()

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
        Endpoint([payments]).running("127.0.0.1:0") as port,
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
