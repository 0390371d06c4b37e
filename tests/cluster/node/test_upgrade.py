"""Which nodes the finish of an upgrade waits for, and how they learn of it."""

import asyncio
import re
from types import SimpleNamespace

import grpc
import httpx
import pytest

from holdfast_cluster.admin.cluster.node_status import STATUS_OF_NODE
from holdfast_cluster.admin.cluster.upgrade import UNKNOWN_MEMBERS, other_members
from holdfast_cluster.admin.cluster.upgrade_wording import describe, missing_members
from holdfast_cluster.admin.node_requests import NodeRequests
from holdfast_cluster.core.coordination.metadata import Addresses, ClusterView, NodeRow, NodeState
from holdfast_cluster.core.routing.messages import Deployed
from holdfast_cluster.node.node import Node
from holdfast_log.network.hello import outdated_release
from holdfast_log.network.transport_network import NetworkTransport
from holdfast_partition_processor.leader.maintenance.upgrade_keeper import UpgradeState
from holdfast_partition_processor.machine.deployments import read_catalog_rows
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.cluster.upgrade import Laggards, UpgradePhase, offline_format
from holdfast_partition_processor.model.command import FORMAT_VERSION, PEER_FORMAT_MIN
from holdfast_partition_processor.tables.memory_store import MemoryStorage
from holdfast_proto import admin_pb2 as pb
from holdfast_proto import admin_pb2_grpc
from holdfast_proto.version import PREVIOUS_VERSION
from tests.cluster.node.local_nodes import LocalNodes
from tests.waiting import until

ROWS = {name: NodeRow(name, Addresses("")) for name in ("a", "a+2", "b", "b+2")}
VIEW = ClusterView(partitions=4, nodes=ROWS | {"gone": NodeRow("gone", Addresses(""), state=NodeState.REMOVED)})


@pytest.mark.parametrize(
    ("view", "replicas", "connected", "members"),
    [
        (VIEW, {"a", "gone"}, [], {"b"}),
        (VIEW, {"a", "forgotten"}, [], {"b", "forgotten"}),
        (VIEW, {"a"}, ["joining"], {"b", "joining"}),
        (ClusterView(), {"a", "b"}, ["b"], {"b", UNKNOWN_MEMBERS}),
    ],
)
def test_the_finish_waits_for_each_server_that_may_hold_data(view, replicas, connected, members):
    group = SimpleNamespace(members=SimpleNamespace(members=replicas))
    node = SimpleNamespace(
        name="a+2",
        router=SimpleNamespace(alone=False),
        log=SimpleNamespace(peers=lambda: connected, hosted=[0], group=lambda _: group),
        metadata=SimpleNamespace(view=view),
    )
    assert other_members(node) == members


def test_messages_about_the_finish_name_only_the_release_that_it_locks_out():
    """The finish accepts any release with the new format, so it must not claim that the nodes run this one."""
    laggards = Laggards(older=("a",), absent=("b",))
    states = [None, *(UpgradeState(phase, laggards) for phase in UpgradePhase)]
    messages = [missing_members(laggards), *(describe(state, 1_000).summary for state in states)]
    assert set(re.findall(r"\d+\.\d+\.\d+", " ".join(messages))) == {PREVIOUS_VERSION}


def tables(format):
    storage = MemoryStorage()
    storage.put(t.META, b"", t.FORMAT, format)
    return storage


def test_the_catalog_carries_the_format_to_nodes_without_a_replica_of_it():
    assert Deployed.of(1, read_catalog_rows(tables(FORMAT_VERSION))).registered().format == FORMAT_VERSION


def test_offline_tools_write_the_new_format_only_if_some_partition_has_it():
    assert offline_format([MemoryStorage(), tables(3)]) == PEER_FORMAT_MIN
    assert offline_format([tables(PEER_FORMAT_MIN), tables(FORMAT_VERSION)]) == FORMAT_VERSION


async def test_each_node_of_a_new_cluster_has_the_new_format_and_refuses_the_previous_release(tmp_path):
    async with LocalNodes(tmp_path, 3, {"node.partitions": 3, "cluster.replication": 1}) as cluster:
        cluster.start()
        nodes = await cluster.ready()
        await until(lambda: all(node.core.deployments.format == FORMAT_VERSION for node in nodes))
        await until(lambda: {each.format for node in nodes for each in node.processors.values()} == {FORMAT_VERSION})
        assert {node.base.fabric.transport.peer_format_min for node in nodes} == {FORMAT_VERSION}


class Releases:
    """Makes nodes announce the previous format, and report a release when they are asked."""

    def __init__(self, monkeypatch):
        self.of_node = {}
        self.built = {}
        self.may_answer = asyncio.Event()
        start, run, connect = NetworkTransport.start, NodeRequests._run, Node._connect

        def start_as_earlier(transport, *arguments):
            if transport.node in self.of_node and transport.format:
                transport.format = PEER_FORMAT_MIN
            start(transport, *arguments)

        async def run_as_earlier(requests, question):
            if question.method != STATUS_OF_NODE.name or not (release := self.of_node.get(requests._links.node)):
                return await run(requests, question)
            await self.may_answer.wait()
            return pb.StatusResponse(version=release).SerializeToString()

        def note_and_connect(node):
            self.built[node.name] = node
            connect(node)

        monkeypatch.setattr(Node, "_connect", note_and_connect)
        monkeypatch.setattr(NetworkTransport, "start", start_as_earlier)
        monkeypatch.setattr(NodeRequests, "_run", run_as_earlier)


async def readiness(cluster, name):
    async with httpx.AsyncClient(trust_env=False) as client:
        return (await client.get(f"http://127.0.0.1:{cluster.ports[name] + 2}/ready")).json()


async def test_a_node_among_outdated_ones_says_so_and_is_never_ready(tmp_path, monkeypatch):
    releases = Releases(monkeypatch)
    releases.of_node = {"node-1": "0.9.0", "node-3": "0.8.0"}
    async with LocalNodes(tmp_path, 3) as cluster:
        cluster.start()
        await until(lambda: "node-2" in releases.built)
        new = releases.built["node-2"]
        await until(lambda: len(new.core.metadata.view.nodes) == 3 and new.log.group(0).recovered)
        await until(lambda: new.router.wants_clients)
        assert not new.status.readiness()[0], "nobody has answered yet"
        releases.may_answer.set()
        await until(lambda: len(new.core.outdated_peers) == 2 and not new.router.wants_clients)
        refusals = {name: outdated_release(name) for name in releases.of_node}
        found = await readiness(cluster, "node-2")
        assert (found["status"], set(refusals.values()) - set(found["problems"])) == ("not ready", set())
        assert (list(new.log.peers()), new.base.fabric.links.connected) == ([], set())
        async with grpc.aio.insecure_channel(cluster.grpc("node-2")) as channel:
            request = pb.GetStatusRequest(with_findings=True, with_all_troubles=True)
            status = await admin_pb2_grpc.AdminStub(channel).GetStatus(request)
        down = [each for each in status.troubles if each.kind == pb.Trouble.NODE_DOWN]
        assert {each.subject: each.summary for each in down} == refusals
        assert {(each.severity, "cluster remove" in each.remedy) for each in down} == {(pb.Finding.ERROR, False)}
        assert status.troubles[0] in down, "the cause comes before its effects"
        assert not cluster.starts["node-2"].done()

        await cluster.stop("node-1", "node-3")
        releases.of_node["node-1"] = PREVIOUS_VERSION
        cluster.start("node-1")
        await until(lambda: new.status.readiness()[0] and not new.status.write_problems())
        await until(cluster.starts["node-2"].done)
        assert list(new.core.outdated_peers) == ["node-3"], "a majority is ready beside one outdated node"
