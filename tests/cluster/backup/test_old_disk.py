"""A restored cluster keeps its name, and yet admits only nodes that start empty, with its number of partitions."""

import asyncio

import pytest

from benchmarks.harness.processes import PORTS_PER_NODE, free_ports
from holdfast_cluster.core.config.loading import load
from holdfast_cluster.node.fabric import WrongCluster
from holdfast_cluster.node.node import Node
from holdfast_log.node.succession import ClusterRestored
from tests.cluster.backup.site import Site, flush
from tests.waiting import until


@pytest.mark.slow
async def test_a_disk_from_before_the_restore_is_refused_and_an_empty_one_joins(tmp_path):
    site, first = Site(tmp_path), free_ports(2 * PORTS_PER_NODE)
    ports = {"node-1": first, "node-2": first + PORTS_PER_NODE}
    common = {"log.segment_size": "1MiB", "backup.url": site.url, "backup.interval": "50ms"}
    common["cluster.nodes"] = ",".join(f"{name}=127.0.0.1:{port + 3}" for name, port in ports.items())

    def start(name, data, partitions=1):
        own = {"node.name": name, "node.data_dir": str(tmp_path / data), "listen.port_base": ports[name]}
        return Node.start(load(None, {}, common | own | {"node.partitions": partitions}))

    old = await asyncio.gather(start("node-1", "old-1"), start("node-2", "old-2"))
    try:
        await flush(old[0])
    finally:
        await asyncio.gather(*(node.stop() for node in old))
    assert (await site.restore("--set", "log.segment_size=1MiB", "--partitions", "2")).exit_code == 0

    restored = await start("node-1", "new", 2)
    try:
        with pytest.raises(ClusterRestored, match="old-2"):
            await (await start("node-2", "old-2")).stop()
        with pytest.raises(WrongCluster, match="to 2, and empty"):
            await (await start("node-2", "with-the-old-count")).stop()
        for _ in range(2):  # The second start shows that the node has stored the generation.
            joined = await start("node-2", "empty", 2)
            try:
                # The node may drop its empty replica before the placement assigns the partition to it.
                await until(lambda log=joined.log: 0 in log.hosted and log.group(0).commit_index)
            finally:
                await joined.stop()
    finally:
        await restored.stop()
