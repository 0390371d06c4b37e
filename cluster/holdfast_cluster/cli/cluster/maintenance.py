"""``holdfast cluster snapshot``, ``trim`` and ``verify``: one partition after the other, on all nodes that keep it at
once."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, TypeVar

import click

from holdfast_cluster.admin.documents import document_of
from holdfast_cluster.cli.common.connection import Connection, connect
from holdfast_cluster.cli.common.dry_run import would
from holdfast_cluster.cli.common.failure import FAILED, NOT_FOUND, CommandFailed
from holdfast_cluster.cli.common.options import connected, is_preview, previewed
from holdfast_cluster.cli.common.output import Progress, print_json, print_table
from holdfast_proto.quantity import size_words

if TYPE_CHECKING:
    from holdfast_proto import admin_pb2 as pb

F = TypeVar("F", bound=Callable[..., Any])
Done = Sequence[tuple[int, Any]]
"""Partitions, and what became of one replica."""


some = click.option(
    "--partition", "partitions", type=click.IntRange(0), multiple=True, metavar="N",
    help="Only this partition; repeatable.",
)  # fmt: skip


def selected(function: F) -> F:
    """Which replicas: ``partitions`` and ``name``."""
    return some(
        click.option("--node", "name", metavar="NAME", help="Only on this node, not on all replicas.")(function)
    )


@click.command()
@selected
@previewed
@connected
def snapshot(partitions: tuple[int, ...], name: str | None, address: str, as_json: bool) -> None:
    """Write the state of partitions to the nodes' disks now.

    Nodes do this automatically within two seconds of each change. Afterwards a restart replays almost nothing, and
    the log can be trimmed up to this point. Exit code 1 when it fails on a replica.

    \b
    Examples:
      holdfast cluster snapshot
      holdfast cluster snapshot --partition 0 --partition 3 --node node-1
    """
    from holdfast_proto import admin_pb2 as pb

    with connect(address) as node:
        if is_preview():
            _would(node, "take a snapshot of", partitions, name, as_json)
            return
        method, request = node.admin.SnapshotPartition, pb.SnapshotPartitionRequest(node=name or "")
        done = _each(node, partitions, name, method, request, "taking a snapshot of")
    _print(
        done,
        ["partition>", "node", "holds entries up to>", "size>"],
        lambda each: [f"{each.index:,}", size_words(each.size_bytes)],
        as_json=as_json,
    )


@click.command()
@selected
@previewed
@connected
def trim(partitions: tuple[int, ...], name: str | None, address: str, as_json: bool) -> None:
    """Remove log entries that durable snapshots cover.

    Nodes do this automatically, but keep the last 64 MiB for lagging replicas. This command keeps only what the newest
    snapshot or a live node lacks; a node that is down gets a snapshot when it returns. Disk space is freed when no
    partition needs a 64 MiB segment any more. Exit code 1 when it fails on a node.

    \b
    Examples:
      holdfast cluster trim
      holdfast cluster trim --partition 3 --json
    """
    from holdfast_proto import admin_pb2 as pb

    with connect(address) as node:
        if is_preview():
            _would(node, "trim the log of", partitions, name, as_json)
            return
        method, request = node.admin.TrimPartition, pb.TrimPartitionRequest(node=name or "")
        done = _each(node, partitions, name, method, request, "trimming")
    _print(
        done, ["partition>", "node", "removed", "freed>", "held back by"],
        lambda each: [_removed(each), size_words(each.freed_bytes), each.held_back_by],
        as_json=as_json,
    )  # fmt: skip


@click.command()
@some
@connected
def verify(partitions: tuple[int, ...], address: str, as_json: bool) -> None:
    """Compare the replicas of partitions while they are serving.

    Each replica hashes all rows of its tables at the same log entry. Exit code 1 when two hashes differ, or when a node
    could not compute one. To repair a node that differs from the others, stop it, move its data directory away and
    start it: it is rebuilt from the others.

    \b
    Examples:
      holdfast cluster verify
      holdfast cluster verify --partition 3 --json
    """
    from holdfast_proto import admin_pb2 as pb

    with connect(address) as node:
        done = _each(node, partitions, None, node.admin.VerifyPartition, pb.VerifyPartitionRequest(), "comparing")
    _print(
        done, ["partition>", "node", "after entry>", "rows>", "hash"],
        lambda each: [f"{each.index:,}", f"{each.rows:,}", each.digest],
        as_json=as_json,
    )  # fmt: skip
    found = {(partition, replica.digest) for partition, replica in done if replica.digest}
    differ = sorted(partition for partition, times in Counter(partition for partition, _ in found).items() if times > 1)
    if differ:
        raise CommandFailed(f"the nodes have different rows of partition {', '.join(map(str, differ))}", FAILED)


def _would(node: Connection, verb: str, partitions: Sequence[int], name: str | None, as_json: bool) -> None:
    chosen = list(partitions or _kept(node, name))
    what = f"partition{'' if len(chosen) == 1 else 's'} {', '.join(map(str, chosen))}"
    would(f"{verb} {what} on {name or 'each node that keeps it'}", as_json, partitions=chosen, node=name)


def _removed(trimmed: pb.ReplicaTrim) -> str:
    if trimmed.first_index == trimmed.from_index:
        return "nothing"
    return f"{trimmed.from_index:,} to {trimmed.first_index - 1:,}"


def _each(node: Connection, partitions: Sequence[int], name: str | None, method: Any, request: Any, doing: str) -> Done:
    """``request`` is sent for each of them, with its number."""
    done: list[tuple[int, Any]] = []
    partitions = partitions or _kept(node, name)
    with Progress() as progress:
        for number, partition in enumerate(partitions, 1):
            progress.show(f"{doing} partition {partition}, {number} of {len(partitions)}")
            request.partition = partition
            done += [(partition, replica) for replica in node.ask(method, request).replicas]
    return done


def _kept(node: Connection, name: str | None) -> list[int]:
    """All partitions, or those that a node keeps. Raises CommandFailed when there is none."""
    status = node.cluster_status()
    kept = [
        each.partition
        for each in status.partitions
        if name is None or not each.leader or any(replica.node == name for replica in each.replicas)
    ]
    if not kept:
        raise CommandFailed(f"{name} keeps no partition; `holdfast partitions` shows who does", NOT_FOUND)
    return kept


def _print(done: Done, columns: Sequence[str], cells: Callable[[Any], list[str]], *, as_json: bool) -> None:
    """Raises CommandFailed when something was not done, after what was."""
    if as_json:
        print_json([{"partition": partition, **document_of(replica)} for partition, replica in done])
    else:
        rows = [[str(partition), each.node, *cells(each)] for partition, each in done if not each.failure]
        print_table(columns, rows, empty="nothing was done")
    failures = list(_failures(done))
    if failures:
        raise CommandFailed("\n          ".join(failures), FAILED)


def _failures(done: Done) -> Iterator[str]:
    for partition, replica in done:
        if replica.failure:
            yield f"partition {partition} on {replica.node}: {replica.failure}"
