"""``holdfast top``"""

from __future__ import annotations

import itertools
import time
from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from typing import TYPE_CHECKING, Any

import click

from holdfast_cluster.admin.documents import document_of
from holdfast_cluster.cli.cluster.tables import (
    PARTITION_COLUMNS,
    finding_lines,
    node_table,
    partition_row,
    summary,
)
from holdfast_cluster.cli.common.connection import connect
from holdfast_cluster.cli.common.durations import DurationType
from holdfast_cluster.cli.common.live_view import LiveView
from holdfast_cluster.cli.common.options import client_options
from holdfast_cluster.cli.common.output import print_json, table_lines

if TYPE_CHECKING:
    from holdfast_proto import admin_pb2 as pb


@click.command()
@client_options
@click.option("--every", type=DurationType(), default="1s", show_default=True, help="Refresh interval.")
@click.option("--count", type=click.IntRange(min=1), help="Stop after this many refreshes.")
def top(address: str, as_json: bool, every: float, count: int | None) -> None:
    """Watch the nodes and the busiest partitions, until Ctrl-C.

    A pipe gets one picture after another. With --json, each refresh prints the state as one line of JSON.

    \b
    Examples:
      holdfast top
      holdfast top --every 5s --json
    """
    rates = Rates()
    with connect(address) as node, nullcontext() if as_json else LiveView(full_screen=True) as view:
        for refreshes in itertools.count(1):
            status = node.cluster_status()
            if view is None:
                print_json(_document(status, rates.of(status)), indent=None)
            else:
                view.show(frame(status, rates.of(status)))
            if refreshes == count:
                break
            time.sleep(every)


PARTITIONS_SHOWN_MAX = 24


class Rates:
    """Computes each partition's log entries per second between two refreshes."""

    def __init__(self) -> None:
        self._previous: dict[int, tuple[float, int]] = {}

    def of(self, status: pb.ClusterStatus) -> dict[int, float]:
        return {partition.partition: self._of_partition(partition) for partition in status.partitions}

    def _of_partition(self, partition: pb.Partition) -> float:
        now = time.monotonic()
        before, last_index = self._previous.get(partition.partition, (now, partition.last_index))
        if partition.leader:
            self._previous[partition.partition] = (now, partition.last_index)
        return max(0, partition.last_index - last_index) / (now - before) if now > before else 0.0


def _document(status: pb.ClusterStatus, rates: Mapping[int, float]) -> dict[str, Any]:
    document = document_of(status)
    for partition in document["partitions"]:
        partition["entries_per_second"] = round(rates[partition["partition"]], 1)
    return document


def frame(status: pb.ClusterStatus, rates: Mapping[int, float]) -> list[str]:
    """Return the lines of one picture of the cluster."""
    rows = [
        [*partition_row(partition)[:-1], f"{rates[partition.partition]:,.0f}"]
        for partition in sorted(status.partitions, key=lambda each: (-rates[each.partition], each.partition))
    ]
    columns = [*PARTITION_COLUMNS[:-1], "entries/s>"]  # The findings already include the activity.
    hidden = len(rows) - PARTITIONS_SHOWN_MAX
    return [
        summary(status),
        *finding_lines(status),
        "",
        *table_lines(*node_table(status, with_releases=False)),
        "",
        *table_lines(columns, rows[:PARTITIONS_SHOWN_MAX]),
        *([f"and {hidden:,} more, which are less busy"] if hidden > 0 else []),
    ]


def state_of(status: pb.ClusterStatus) -> Sequence[object]:
    """Return what a picture shows, apart from the counters and ages that change all the time."""
    return [
        [(node.name, node.state, node.alive) for node in status.nodes],
        [(each.leader, [(one.node, one.voter, one.alive) for one in each.replicas]) for each in status.partitions],
        [(finding.severity, finding.kind, finding.subject) for finding in status.findings],
    ]
