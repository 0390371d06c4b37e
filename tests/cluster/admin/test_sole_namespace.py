"""A node whose catalog has not heard of the first namespace keeps it apart from the default one all the same."""

import asyncio
from functools import partial

import pytest

from benchmarks.harness.processes import PORTS_PER_NODE, free_ports
from holdfast import Context, Endpoint, Service
from holdfast_cluster.core.config.loading import load
from holdfast_cluster.core.routing.router import Router
from holdfast_cluster.node.node import Node
from holdfast_partition_processor.catalog.catalog import Catalog
from holdfast_partition_processor.model.cluster.release import NAMESPACES_FORMAT
from holdfast_proto.names.namespaces import NAMESPACE_HEADER
from tests.cluster.admin.live_node import LiveNode
from tests.waiting import until

shop = Service("shop")


@shop.handler
async def buy(ctx: Context) -> None: ...


@pytest.fixture
async def cluster(tmp_path):
    first = free_ports(PORTS_PER_NODE * 3)
    ports = {f"n{n}": first + PORTS_PER_NODE * n for n in range(3)}
    places = ",".join(f"{name}=127.0.0.1:{port + 3}" for name, port in ports.items())
    common = {"node.partitions": 1, "cluster.nodes": places}
    own = [
        {"node.name": name, "node.data_dir": str(tmp_path / name), "listen.port_base": ports[name]} for name in ports
    ]
    nodes = await asyncio.gather(*[Node.start(load(None, {}, common | each)) for each in own])
    try:
        await until(lambda: all(each.router.ready and each.processors[0].format >= NAMESPACES_FORMAT for each in nodes))
        yield nodes
    finally:
        await asyncio.gather(*[node.stop() for node in nodes])


@pytest.mark.slow
async def test_a_lagging_node_neither_shows_nor_changes_another_namespace(cluster, monkeypatch):
    live = LiveNode(next(node for node in cluster if not node.router.local(0)), None)
    staging = partial(live.ok, who=None, headers={NAMESPACE_HEADER: "staging"})
    async with Endpoint([shop]).running("127.0.0.1:0") as port:
        await staging("POST", "/deployments", {"uri": f"127.0.0.1:{port}"})
    sent = (await staging("POST", "/shop/buy/send?delay=1h", port=live.node.http.port))["invocationId"]
    cache = live.node.core.deployments

    def lagging():
        cache.catalog, cache.index = Catalog.of((), cache.catalog.defaults), -1
        return live

    async def check():
        assert await lagging().sql("SELECT id FROM sys_invocation", None) == []
        assert (await lagging().ok("GET", "/services", who=None))["services"] == []
        for method, verb in (("GET", "journal"), ("PATCH", "kill")):
            assert (await lagging().request(method, f"/invocations/{sent}/{verb}", who=None))[0] == 404

    await check()
    monkeypatch.setattr(cache, "_router", Router(1, alone=False))  # No leader confirms the catalog.
    await check()
    await staging("PATCH", f"/invocations/{sent}/kill")
