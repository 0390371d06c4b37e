"""``holdfast top``"""

from __future__ import annotations

import itertools
import json
import re
import sys
import time
from collections.abc import Sequence
from types import TracebackType
from typing import TYPE_CHECKING, Any

import click

from holdfast_cluster.admin.documents import document_of
from holdfast_cluster.cli.cluster.tables import (
    NODE_COLUMNS,
    PARTITION_COLUMNS,
    finding_lines,
    node_rows,
    partition_row,
    summary,
)
from holdfast_cluster.cli.common.connection import connect
from holdfast_cluster.cli.common.durations import DurationType
from holdfast_cluster.cli.common.options import client_options
from holdfast_cluster.cli.common.output import table_of
from holdfast_proto.system.platforms import portable_json

if TYPE_CHECKING:
    from holdfast_proto import admin_pb2 as pb


@click.command()
@client_options
@click.option("--every", type=DurationType(), default="1s", show_default=True, help="Refresh interval.")
@click.option("--count", type=click.IntRange(min=1), help="Stop after this many refreshes.")
def top(address: str, as_json: bool, every: float, count: int | None) -> None:
    """Watch the nodes and the busiest partitions, until Ctrl-C.

    With --json, each refresh prints the state as one line of JSON.

    \b
    Examples:
      holdfast top
      holdfast top --every 5s --json
    """
    with connect(address) as node, LiveCluster(full_screen=True) as live:
        for refreshes in itertools.count(1):
            status = node.cluster_status()
            if as_json:
                click.echo(portable_json(json.dumps(document_of(status), ensure_ascii=False)))
            else:
                live.show(status)
            if refreshes == count:
                break
            time.sleep(every)


PARTITIONS_SHOWN_MAX = 24
ELAPSED_TIME = re.compile(r" (for|in)( \d+ ?(s|m|h|d|minutes)\b)+")
"""Matches elapsed times, which are ignored when deciding whether a line has changed."""


class Rates:
    """Computes each partition's log entries per second between two refreshes."""

    def __init__(self) -> None:
        self._previous: dict[int, tuple[float, int]] = {}

    def of(self, partition: pb.Partition) -> float:
        now = time.monotonic()
        before, last_index = self._previous.get(partition.partition, (now, partition.last_index))
        if partition.leader:
            self._previous[partition.partition] = (now, partition.last_index)
        return max(0, partition.last_index - last_index) / (now - before) if now > before else 0.0


class LiveCluster:
    """A live view of the cluster on a terminal. Without a terminal, it prints only the lines that have changed."""

    def __init__(self, *, full_screen: bool) -> None:
        self._live: Any = None
        self._full_screen = full_screen
        self._rates = Rates()
        self._previous_lines: list[str] = []

    def __enter__(self) -> LiveCluster:
        if sys.stdout.isatty():
            from rich.live import Live

            self._live = Live(screen=self._full_screen, auto_refresh=False, vertical_overflow="crop")
            self._live.__enter__()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._live is not None:
            self._live.__exit__(kind, error, trace)

    def show(self, status: pb.ClusterStatus | None, notices: Sequence[str] = ()) -> None:
        """Display ``notices`` and the status, which is None if no node responds."""
        lines = [*notices, *([summary(status), *finding_lines(status)] if status else ["no node answers yet"])]
        if self._live is None:
            for line in lines:
                if ELAPSED_TIME.sub("", line) not in self._previous_lines:
                    click.echo(line)
            self._previous_lines = [ELAPSED_TIME.sub("", line) for line in lines]
        else:
            self._live.update(self._render(status, lines), refresh=True)

    def _render(self, status: pb.ClusterStatus | None, lines: Sequence[str]) -> Any:
        from rich.console import Group
        from rich.text import Text

        if status is None:
            return Group(*(Text(line) for line in lines))
        rates = {partition.partition: self._rates.of(partition) for partition in status.partitions}
        rows = [
            [*partition_row(partition)[:-1], f"{rates[partition.partition]:,.0f}"]
            for partition in sorted(status.partitions, key=lambda each: (-rates[each.partition], each.partition))
        ]
        columns = [*PARTITION_COLUMNS[:-1], "entries/s>"]  # The findings already include the activity.
        return Group(
            *(Text(line) for line in lines),
            Text(),
            table_of(NODE_COLUMNS, node_rows(status)),
            Text(),
            table_of(columns, rows[:PARTITIONS_SHOWN_MAX]),
        )
