"""Nodes find each other after their addresses have changed, whichever of the settings and the metadata is stale."""

from contextlib import AsyncExitStack

import pytest

from benchmarks.harness.processes import PORTS_PER_NODE, free_ports
from holdfast_cluster.core.config.loading import load
from holdfast_cluster.node.fabric import open_fabric
from holdfast_log.network.transport import AddressSource
from tests.cluster.node.local_nodes import LocalNodes
from tests.waiting import until

pytestmark = pytest.mark.slow


async def formed(cluster):
    """Wait until all nodes are connected, vote in the coordination, and have the present addresses in their view."""
    wanted = {name: cluster.fabric(name) for name in cluster.names}

    def has_formed(node):
        view = node.metadata.view
        known = {row.name: row.addresses.fabric for row in view.nodes.values() if row.alive}
        return known == wanted and len(view.voters) == 3 and node.metadata.controller and len(node.log.peers()) == 2

    nodes = await cluster.ready()
    await until(lambda: all(map(has_formed, nodes)))


@pytest.mark.parametrize("joins", [{}, {"node-2": "node-1", "node-3": "node-1"}], ids=["founders", "grown"])
async def test_a_cluster_forms_again_at_new_addresses(tmp_path, joins):
    async with LocalNodes(tmp_path, 3, joins=joins) as cluster:
        cluster.start()
        await formed(cluster)
        await cluster.stop()
        one, two, _ = cluster.ports.values()
        cluster.ports = {"node-1": free_ports(PORTS_PER_NODE), "node-2": one, "node-3": two}
        cluster.start()
        await formed(cluster)


async def test_stale_settings_of_the_others_do_not_hide_a_node_that_has_moved(tmp_path):
    async with LocalNodes(tmp_path, 3) as cluster:
        cluster.start()
        await formed(cluster)
        await cluster.stop("node-2")
        cluster.ports["node-2"] = free_ports(PORTS_PER_NODE)
        cluster.start("node-2")
        await formed(cluster)


async def test_a_common_peer_introduces_nodes_that_cannot_publish_their_addresses(tmp_path, monkeypatch):
    async with LocalNodes(tmp_path, 3, joins={"node-2": "node-1", "node-3": "node-1"}) as cluster:
        cluster.start()
        await formed(cluster)
        await cluster.stop()
        monkeypatch.setattr("holdfast_cluster.core.coordination.coordination.next_change", lambda *_, **__: None)
        cluster.ports = {name: free_ports(PORTS_PER_NODE) for name in cluster.names}
        cluster.start()
        _, second, _ = await cluster.ready()
        await until(lambda: "node-3" in second.router.peers)


async def test_stored_addresses_that_are_read_before_the_first_contact_do_not_replace_the_settings(tmp_path):
    ports = {"a": free_ports(1), "b": free_ports(1)}
    common = {"node.data_dir": str(tmp_path), "cluster.nodes": [f"{name}=127.0.0.1:{ports[name]}" for name in ports]}
    async with AsyncExitStack() as stack:
        for name, other in ("ab", "ba"):
            own = {"node.name": name, "listen.fabric_port": ports[name]}
            fabric = await open_fabric(load(env={}, overrides=common | own), None)
            stack.push_async_callback(fabric.close)
            fabric.connect(other, f"127.0.0.1:{free_ports(1)}", AddressSource.METADATA)
            fabric.links.start(b"disk")
        await until(lambda: fabric.links.connected)
