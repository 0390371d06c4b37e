"""Nodes join, are drained and fail permanently under load. Clients see no error, and nothing is lost."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path

import grpc
import pytest

from benchmarks.harness.client import Client
from benchmarks.harness.cluster import Cluster, Machine, serving
from examples.podcast.outside import Ledger
from holdfast_proto import admin_pb2 as pb
from holdfast_proto import admin_pb2_grpc
from tests.cluster.real_node import CommandResult, run_cli
from tests.system.cluster.clients import Clients
from tests.waiting import eventually

SETTINGS = ("node.partitions=4", "log.segment_size=1MiB")
REPLACING_SETTINGS = (*SETTINGS, "cluster.replace_after=3s")
CLIENTS = 6
RESPONSES = 30
SECONDS_MAX = 300.0


def replica_nodes(cluster: Cluster, number: int) -> list[set[str]]:
    """Return the nodes that host each partition, including learners; an empty list unless every leader reports them."""
    with grpc.insecure_channel(cluster.grpc[number]) as channel:
        try:
            status = admin_pb2_grpc.AdminStub(channel).GetClusterStatus(pb.GetClusterStatusRequest(), timeout=60)
        except grpc.RpcError as error:
            if error.code() is grpc.StatusCode.UNAVAILABLE:
                return []  # the node is still starting
            raise
    placements = [{replica.node for replica in partition.replicas} for partition in status.partitions]
    return placements if all(placements) else []


def set_state(cluster: Cluster, number: int, name: str, state: pb.ClusterNode.State.ValueType) -> None:
    with grpc.insecure_channel(cluster.grpc[number]) as channel:
        admin_pb2_grpc.AdminStub(channel).SetNodeState(pb.SetNodeStateRequest(node=name, state=state), timeout=60)


def wait_for(cluster: Cluster, clients: Clients, condition: Callable[[], bool], what: str) -> None:
    deadline = time.monotonic() + SECONDS_MAX
    while not condition():
        assert clients.are_running(), clients.unanswered()
        assert time.monotonic() < deadline, f"not within {SECONDS_MAX:.0f} s: {what}\n{cluster.logs()}"
        time.sleep(0.2)


@pytest.mark.slow(35)
@pytest.mark.timeout(600)
def test_partitions_move_under_load(tmp_path: Path) -> None:
    ledger = Ledger(tmp_path / "effects.jsonl")
    with serving("tests.app", tmp_path, settings=REPLACING_SETTINGS, EFFECTS=str(ledger.path)) as (cluster, _):
        clients = Clients(Client(cluster.http, time.monotonic() + SECONDS_MAX, 5.0), 1, CLIENTS)

        def hosts(name: str, partitions: int) -> bool:
            placements = replica_nodes(cluster, 2)
            return bool(placements) and sum(name in nodes for nodes in placements) == partitions

        with clients:
            clients.wait_for_responses(RESPONSES)
            started = time.monotonic()
            cluster.add(*REPLACING_SETTINGS)
            wait_for(cluster, clients, lambda: hosts("node-4", 3), "the new node has its share")
            clients.wait_for_responses(RESPONSES)
            set_state(cluster, 2, "node-1", pb.ClusterNode.DRAINING)
            wait_for(cluster, clients, lambda: hosts("node-1", 0), "the drained node hosts nothing")
            clients.wait_for_responses(RESPONSES)
            set_state(cluster, 2, "node-1", pb.ClusterNode.ACTIVE)
            cluster.nodes[1].kill()
            wait_for(cluster, clients, lambda: hosts("node-2", 0), "the lost node's replicas are replaced")
            clients.wait_for_responses(RESPONSES)
        gap = clients.history.longest_gap(started, time.monotonic())
        print(f"{len(clients.history.operations)} responses, longest time without one {gap:.1f} s")
        client = Client(cluster.http, time.monotonic() + SECONDS_MAX, 5.0)
        violations = clients.violations(client, lambda: [(str(row["key"]), str(row["take"])) for row in ledger.rows()])
        assert not violations, "\n".join([*violations[:30], cluster.logs()])


@pytest.mark.slow(35)
@pytest.mark.timeout(600)
@pytest.mark.long
def test_the_replication_factor_changes_under_load(tmp_path: Path) -> None:
    ledger = Ledger(tmp_path / "effects.jsonl")
    machines = (Machine(),) * 5
    with serving("tests.app", tmp_path, machines, settings=SETTINGS, EFFECTS=str(ledger.path)) as (
        cluster,
        _,
    ):
        clients = Clients(Client(cluster.http, time.monotonic() + SECONDS_MAX, 5.0), 2, CLIENTS)

        def has_replicas(nodes: int) -> bool:
            placements = replica_nodes(cluster, 1)
            return bool(placements) and all(len(each) == nodes for each in placements)

        with clients:
            wait_for(cluster, clients, lambda: has_replicas(3), "each partition has three replicas")
            for nodes in (5, 2, 3):
                done = run_cli("cluster", "configure", "--replication", str(nodes), "--address", cluster.grpc[3])
                assert done.code == 0, done
                placement = eventually(lambda: replica_nodes(cluster, 1), "all leaders report their replicas")
                assert {len(each) for each in placement} == {nodes}, "the command returns only when it is done"
                clients.wait_for_responses(RESPONSES)
        client = Client(cluster.http, time.monotonic() + SECONDS_MAX, 5.0)
        violations = clients.violations(client, lambda: [(str(row["key"]), str(row["take"])) for row in ledger.rows()])
        assert not violations, "\n".join([*violations[:30], cluster.logs()])


@pytest.mark.slow(20)
@pytest.mark.timeout(600)
def test_a_move_says_at_once_how_balancing_responds(tmp_path: Path) -> None:
    """Each of two nodes has one partition. If a node gets both, balancing takes partition 0 from it."""
    settings = ("node.partitions=2", "cluster.replication=1", "log.public_logs=0")
    cluster = Cluster(tmp_path, (Machine(),) * 2, settings=settings)

    def balanced() -> list[str]:
        hosts = [name for nodes in replica_nodes(cluster, 0) for name in nodes]
        return hosts if sorted(hosts) == cluster.names else []

    def move(*arguments: str) -> CommandResult:
        return run_cli("cluster", "move", *arguments, "--address", cluster.grpc[0])

    def is_undone(*arguments: str) -> bool:
        result = move(*arguments, "--dry-run", "--json")
        return result.code == 0 and result.json["undone_by_balancing"]

    try:
        cluster.start()
        first, second = eventually(balanced, "each node has one partition", SECONDS_MAX)
        eventually(lambda: is_undone("0", first, second), "both nodes are known to be alive", SECONDS_MAX)
        kept = move("1", second, first)
        assert (kept.code, "moves 1 of the other" in kept.err) == (0, True), kept
        eventually(lambda: balanced() == [second, first], "the other partition has moved", SECONDS_MAX)
        for options, code in (((), 1), (("--timeout", "0"), 0)):
            undone = move("0", second, first, *options)
            assert (undone.code, f"keeps partition 0 on {second}" in undone.err) == (code, True), undone
            eventually(lambda: is_undone("0", second, first), "the partition is back", SECONDS_MAX)
    finally:
        cluster.close()
