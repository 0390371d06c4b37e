"""A node that leads a partition while its catalog is out of date refuses nothing that is registered."""

import asyncio

import pytest

from holdfast import Endpoint, ObjectContext, TerminalError, VirtualObject
from holdfast_cluster.admin import stale_catalog
from holdfast_cluster.admin.servicer import OPERATIONS
from holdfast_cluster.core.routing.admin_error import NotFound, Unavailable
from holdfast_cluster.core.routing.router import Router
from holdfast_cluster.core.security.caller import ANYONE
from holdfast_partition_processor.catalog.catalog import Catalog
from holdfast_proto import admin_pb2 as pb
from tests.cluster.admin.live_node import LiveNode
from tests.cluster.node.local_nodes import LocalNodes
from tests.waiting import SECONDS_MAX, until

pytestmark = pytest.mark.slow
cart = VirtualObject("cart")
EDIT = {"service": "cart", "key": "k", "set": [{"name": "total", "value": b"1"}]}


@cart.handler
async def pay(ctx: ObjectContext) -> None:
    raise TerminalError("declined")


class Cluster:
    """Requests go to a follower, which forwards them to the leader."""

    def __init__(self, nodes):
        self.leader = next(node for node in nodes if node.router.local(0))
        self.follower = next(node for node in nodes if node is not self.leader)
        self.live = LiveNode(self.follower, None)

    def forget_catalog(self, node=None):
        cache = (node or self.leader).core.deployments
        cache.catalog, cache.index = Catalog.of((), cache.catalog.defaults), -1

    async def ask(self, method, **fields):
        operation = OPERATIONS[method]
        return await self.follower.administration.servicer.execute(operation, operation.request_type(**fields), ANYONE)

    async def ask_stale(self, method, **fields):
        self.forget_catalog()
        return await self.ask(method, **fields)


@pytest.fixture
async def cluster(tmp_path):
    async with LocalNodes(tmp_path, 2) as local, Endpoint([cart]).running("127.0.0.1:0") as port:
        local.start()
        nodes = await local.ready()
        await until(lambda: all(each.router.ready and each.core.deployments.is_loaded for each in nodes))
        cluster = Cluster(nodes)
        await cluster.live.ok("POST", "/deployments", {"uri": f"127.0.0.1:{port}"}, who=None)
        yield cluster


async def test_requests_succeed_although_the_catalog_lacks_their_service(cluster):
    assert not (await cluster.ask_stale("ListState", service="cart")).objects
    assert not (await cluster.ask_stale("ReadList", service="cart", key="k", name="items")).items
    await cluster.ask_stale("EditState", **EDIT)
    assert [each.key for each in (await cluster.ask("ListState", service="cart")).objects] == ["k"]

    schedule = {"name": "daily", "service": "cart", "handler": "pay", "key": "k", "cron": "0 0 29 2 *"}
    await cluster.ask_stale("PutSchedule", schedule=schedule)
    run = (await cluster.ask_stale("RunSchedule", name="daily")).invocation_id
    await cluster.live.request("GET", f"/restate/invocation/{run}/attach", who=None, port=cluster.follower.http.port)
    assert (await cluster.ask_stale("RestartInvocation", id=run)).invocation_id not in ("", run)

    job = await cluster.ask_stale("CreateJob", action=pb.Job.RESTART, ids=[run])
    async with asyncio.timeout(SECONDS_MAX):
        while not job.ended_at_ms:
            job = await cluster.ask("GetJob", id=job.id)
    assert job.done == job.total == 1

    cluster.forget_catalog(cluster.follower)
    assert not (await cluster.ask("EraseKey", service="cart", key="other", dry_run=True)).has_state


async def test_only_a_confirmed_catalog_refuses_for_good(cluster, monkeypatch):
    with pytest.raises(NotFound):
        await cluster.ask_stale("EditState", **EDIT | {"service": "mistyped"})
    monkeypatch.setattr(stale_catalog, "CONFIRMATION_SECONDS_MAX", 0.01)
    monkeypatch.setattr(cluster.leader.core.deployments, "_router", Router(1, alone=False))
    await cluster.ask("EditState", **EDIT)
    with pytest.raises(Unavailable, match="partition 0"):
        await cluster.ask_stale("EditState", **EDIT)
