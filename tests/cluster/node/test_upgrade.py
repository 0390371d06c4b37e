"""Which nodes the finish of an upgrade waits for, and how they learn of it."""

import re
from types import SimpleNamespace

import pytest

from holdfast_cluster.admin.cluster.upgrade import UNKNOWN_MEMBERS, other_members
from holdfast_cluster.admin.cluster.upgrade_wording import describe, missing_members
from holdfast_cluster.core.coordination.metadata import Addresses, ClusterView, NodeRow, NodeState
from holdfast_cluster.core.routing.messages import Deployed
from holdfast_partition_processor.leader.maintenance.upgrade_keeper import UpgradeState
from holdfast_partition_processor.machine.deployments import read_catalog_rows
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.cluster.upgrade import Laggards, UpgradePhase, offline_format
from holdfast_partition_processor.model.command import FORMAT_VERSION, PEER_FORMAT_MIN
from holdfast_partition_processor.tables.memory_store import MemoryStorage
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
