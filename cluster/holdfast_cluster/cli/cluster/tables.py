"""How nodes and partitions are shown: one row each, the same in every command. 80 columns have to do."""

from __future__ import annotations

from typing import TYPE_CHECKING

from holdfast_cluster.cli.common.durations import now_ms, span_words
from holdfast_cluster.cli.common.output import advice

if TYPE_CHECKING:
    from holdfast_proto import admin_pb2 as pb

NODE_COLUMNS = ["node", "state", "since>", "leads>", "keeps>", "HTTP", "gRPC", "fabric", "zone"]
PARTITION_COLUMNS = ["partition>", "leader", "kept by", "entries>", "running>", "going on"]
LAG_SHOWN_MIN = 1_000


def node_row(node: pb.ClusterNode) -> list[str]:
    since = span_words(now_ms() - node.since_ms) if node.since_ms else ""
    http = node.http_address
    places = [http, _beside(http, node.grpc_address), _beside(http, node.fabric_address)]
    return [node.name, state_words(node), since, str(node.leads), str(node.keeps), *places, node.zone]


def _beside(address: str, other: str) -> str:
    """Only the port, if the host is the same."""
    host, _, port = other.rpartition(":")
    return f":{port}" if host and address.startswith(f"{host}:") else other


def state_words(node: pb.ClusterNode) -> str:
    from holdfast_proto import admin_pb2 as pb

    if node.state == pb.ClusterNode.REMOVED:
        return "removed"
    if not node.alive:
        return "silent"
    return "draining" if node.state == pb.ClusterNode.DRAINING else "active"


def partition_row(partition: pb.Partition) -> list[str]:
    numbers = (partition.last_index, partition.running_invocations)
    shown = [f"{number:,}" for number in numbers] if partition.leader else ["", ""]
    kept_by = ", ".join(_replica(replica) for replica in partition.replicas)
    return [str(partition.partition), partition.leader or "none", kept_by, *shown, partition.going_on]


def _replica(replica: pb.Replica) -> str:
    if not replica.alive:
        return f"{replica.node} (silent)"
    if not replica.voter:
        return f"{replica.node} ({replica.filled:.0%} there)"
    return f"{replica.node} ({replica.lag:,} behind)" if replica.lag >= LAG_SHOWN_MIN else replica.node


def summary(status: pb.ClusterStatus) -> str:
    from holdfast_proto import admin_pb2 as pb

    nodes = [node for node in status.nodes if node.state != pb.ClusterNode.REMOVED]
    alive = sum(node.alive for node in nodes)
    led = sum(bool(partition.leader) for partition in status.partitions)
    return f"{alive} of {len(nodes)} nodes there, {led} of {len(status.partitions)} partitions led"


def finding_lines(status: pb.ClusterStatus) -> list[str]:
    from holdfast_proto import admin_pb2 as pb

    marks = {pb.Finding.ERROR: "error: ", pb.Finding.WARNING: "warning: ", pb.Finding.NOTE: ""}
    return [marks[finding.severity] + advice(finding.message) for finding in status.findings] or ["all is well"]
