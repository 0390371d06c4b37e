"""The table rows for nodes and partitions that several commands share. They are designed to fit 80 columns.

A column name that ends with ">" is right-aligned.
"""

from __future__ import annotations

import shutil
import sys
from typing import TYPE_CHECKING

import click

from holdfast_cluster.cli.common.durations import format_span
from holdfast_cluster.cli.common.output import advice, columns_needed, print_table
from holdfast_proto.system.wall_clock import wall_clock_ms

if TYPE_CHECKING:
    from holdfast_proto import admin_pb2 as pb

NODE_COLUMNS = ["node", "state", "since>", "leads>", "holds>", "HTTP", "gRPC", "fabric", "zone"]
PARTITION_COLUMNS = ["partition>", "leader", "replicas", "entries>", "running>", "activity"]
LAG_SHOWN_MIN = 1_000


def print_nodes(status: pb.ClusterStatus) -> None:
    """Print the table of nodes. Scripts count the columns in a pipe, so only a terminal gets the releases."""
    columns, rows = NODE_COLUMNS, node_rows(status)
    is_terminal = bool(rows) and sys.stdout.isatty()
    if is_terminal:
        columns, rows = _for_terminal(status, shutil.get_terminal_size().columns)
    print_table(columns, rows, empty="no node has announced itself yet")
    if is_terminal and not any(node.release for node in status.nodes):
        click.echo("The node that was asked runs a release before 0.9.0, which does not report the releases.")


def _for_terminal(status: pb.ClusterStatus, width: int) -> tuple[list[str], list[list[str]]]:
    """Add the releases, and make room for them: leave out unused zones, and the peers' addresses if then all fits."""
    cells = {name: list(each) for name, each in zip(NODE_COLUMNS, zip(*node_rows(status), strict=True), strict=True)}
    releases = [node.release or "?" for node in status.nodes]
    cells = {"node": cells["node"], "state": cells["state"], "release": releases} | cells
    if not any(cells["zone"]):
        del cells["zone"]

    def table(left_out: str = "") -> tuple[list[str], list[list[str]]]:
        kept = {name: each for name, each in cells.items() if name != left_out}
        return list(kept), [list(row) for row in zip(*kept.values(), strict=True)]

    whole, narrow = table(), table("fabric")
    return narrow if columns_needed(*narrow) <= width < columns_needed(*whole) else whole


def node_rows(status: pb.ClusterStatus) -> list[list[str]]:
    knows_replicas = all(partition.replicas for partition in status.partitions)  # Only a leader reports them.
    return [_node_row(node, knows_replicas) for node in status.nodes]


def _node_row(node: pb.ClusterNode, knows_replicas: bool) -> list[str]:
    holds = str(node.keeps) if knows_replicas else f"{node.keeps}+" if node.keeps else "?"
    since = format_span(wall_clock_ms() - node.since_ms) if node.since_ms else ""
    http = node.http_address
    addresses = [http, _abbreviate(http, node.grpc_address), _abbreviate(http, node.fabric_address)]
    return [node.name, format_node_state(node), since, str(node.leads), holds, *addresses, node.zone]


def _abbreviate(address: str, other: str) -> str:
    """Return ``other``, reduced to its port if it has the same host as ``address``."""
    host, _, port = other.rpartition(":")
    return f":{port}" if host and address.startswith(f"{host}:") else other


def format_node_state(node: pb.ClusterNode) -> str:
    from holdfast_proto import admin_pb2 as pb

    if node.state == pb.ClusterNode.REMOVED:
        return "removed"
    if not node.alive:
        return "silent"
    return "draining" if node.state == pb.ClusterNode.DRAINING else "active"


def partition_row(partition: pb.Partition) -> list[str]:
    numbers = (partition.last_index, partition.running_invocations)
    counts = [f"{number:,}" for number in numbers] if partition.leader else ["", ""]
    replicas = ", ".join(_replica(replica) for replica in partition.replicas) or "?"
    return [str(partition.partition), partition.leader or "none", replicas, *counts, partition.going_on]


def _replica(replica: pb.Replica) -> str:
    if not replica.alive:
        return f"{replica.node} (silent)"
    if not replica.voter:
        return f"{replica.node} ({replica.filled:.0%} copied)"
    return f"{replica.node} ({replica.lag:,} behind)" if replica.lag >= LAG_SHOWN_MIN else replica.node


def summary(status: pb.ClusterStatus) -> str:
    from holdfast_proto import admin_pb2 as pb

    nodes = [node for node in status.nodes if node.state != pb.ClusterNode.REMOVED]
    alive = sum(node.alive for node in nodes)
    led = sum(bool(partition.leader) for partition in status.partitions)
    return f"{alive} of {len(nodes)} nodes up, {led} of {len(status.partitions)} partitions have a leader"


def finding_lines(status: pb.ClusterStatus) -> list[str]:
    from holdfast_proto import admin_pb2 as pb

    marks = {pb.Finding.ERROR: "error: ", pb.Finding.WARNING: "warning: ", pb.Finding.NOTE: ""}
    return [marks[finding.severity] + advice(finding.message) for finding in status.findings] or ["no problems found"]
