"""Nodes join, are drained, and are lost for good, while clients go on: nobody notices, and nothing is lost."""

from __future__ import annotations

import subprocess
import time
from collections.abc import Callable
from pathlib import Path

import grpc
import pytest

from examples.demo.client import Client
from examples.demo.cluster import Cluster, Machine, serving
from examples.podcast.outside import Ledger
from holdfast_proto import admin_pb2 as pb
from holdfast_proto import admin_pb2_grpc
from tests.system.cluster.clients import Clients
from tests.waiting import eventually

SETTINGS = ("node.partitions=4", "log.segment_size=1MiB")
REPLACING_SETTINGS = (*SETTINGS, "cluster.replace_after=3s")
CLIENTS = 6
ANSWERS = 30
SECONDS_MAX = 300.0


def keepers(cluster: Cluster, number: int) -> list[set[str]]:
    """Who keeps each partition, as its leader says, learners included; nothing when that is not known of all."""
    with grpc.insecure_channel(cluster.grpc[number]) as channel:
        try:
            status = admin_pb2_grpc.AdminStub(channel).GetClusterStatus(pb.GetClusterStatusRequest(), timeout=60)
        except grpc.RpcError as error:
            if error.code() is grpc.StatusCode.UNAVAILABLE:
                return []  # it has just begun
            raise
    kept = [{replica.node for replica in partition.replicas} for partition in status.partitions]
    return kept if all(kept) else []


def set_state(cluster: Cluster, number: int, name: str, state: pb.ClusterNode.State.ValueType) -> None:
    with grpc.insecure_channel(cluster.grpc[number]) as channel:
        admin_pb2_grpc.AdminStub(channel).SetNodeState(pb.SetNodeStateRequest(node=name, state=state), timeout=60)


def wait_for(cluster: Cluster, clients: Clients, condition: Callable[[], bool], what: str) -> None:
    deadline = time.monotonic() + SECONDS_MAX
    while not condition():
        assert clients.still_go_on(), f"a client was refused: {clients.history.operations[-1]}"
        assert time.monotonic() < deadline, f"not within {SECONDS_MAX:.0f} s: {what}\n{cluster.logs()}"
        time.sleep(0.2)


@pytest.mark.slow(35)
@pytest.mark.timeout(600)
def test_partitions_move_while_clients_go_on(tmp_path: Path) -> None:
    ledger = Ledger(tmp_path / "effects.jsonl")
    with serving("tests.app", tmp_path, settings=REPLACING_SETTINGS, EFFECTS=str(ledger.path)) as (cluster, _):
        clients = Clients(Client(cluster.http, time.monotonic() + SECONDS_MAX, 5.0), 1, CLIENTS)

        def keeps(name: str, partitions: int) -> bool:
            kept = keepers(cluster, 2)
            return bool(kept) and sum(name in nodes for nodes in kept) == partitions

        with clients:
            clients.progress(ANSWERS)
            began = time.monotonic()
            cluster.add(*REPLACING_SETTINGS)
            wait_for(cluster, clients, lambda: keeps("node-4", 3), "the new node has its share")
            clients.progress(ANSWERS)
            set_state(cluster, 2, "node-1", pb.ClusterNode.DRAINING)
            wait_for(cluster, clients, lambda: keeps("node-1", 0), "the drained node keeps nothing")
            clients.progress(ANSWERS)
            set_state(cluster, 2, "node-1", pb.ClusterNode.ACTIVE)
            cluster.nodes[1].kill()
            wait_for(cluster, clients, lambda: keeps("node-2", 0), "what the lost node had is elsewhere")
            clients.progress(ANSWERS)
        silence = clients.history.longest_silence(began, time.monotonic())
        print(f"{len(clients.history.operations)} answers, the longest time without any {silence:.1f} s")
        client = Client(cluster.http, time.monotonic() + SECONDS_MAX, 5.0)
        wrong = clients.wrong(client, lambda: [(str(row["key"]), str(row["take"])) for row in ledger.rows()])
        assert not wrong, "\n".join([*wrong[:30], cluster.logs()])


@pytest.mark.slow(35)
@pytest.mark.timeout(600)
def test_partitions_get_more_copies_and_fewer_while_clients_go_on(tmp_path: Path) -> None:
    ledger = Ledger(tmp_path / "effects.jsonl")
    machines = (Machine(),) * 5
    with serving("tests.app", tmp_path, machines, settings=SETTINGS, EFFECTS=str(ledger.path)) as (
        cluster,
        _,
    ):
        clients = Clients(Client(cluster.http, time.monotonic() + SECONDS_MAX, 5.0), 2, CLIENTS)

        def kept_by(nodes: int) -> bool:
            kept = keepers(cluster, 1)
            return bool(kept) and all(len(each) == nodes for each in kept)

        with clients:
            wait_for(cluster, clients, lambda: kept_by(3), "each partition is kept by as many as were configured")
            for nodes in (5, 2, 3):
                configure = [*machines[0].program, "cluster", "configure", "--replication", str(nodes)]
                subprocess.run([*configure, "--address", cluster.grpc[3]], check=True, timeout=SECONDS_MAX)
                placement = eventually(lambda: keepers(cluster, 1), "all leaders report their replicas")
                assert {len(each) for each in placement} == {nodes}, "the command returns only when it is done"
                clients.progress(ANSWERS)
        client = Client(cluster.http, time.monotonic() + SECONDS_MAX, 5.0)
        wrong = clients.wrong(client, lambda: [(str(row["key"]), str(row["take"])) for row in ledger.rows()])
        assert not wrong, "\n".join([*wrong[:30], cluster.logs()])
