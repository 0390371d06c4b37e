"""``holdfast workers``"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

import click

from holdfast_cluster.admin.documents import document_of
from holdfast_cluster.cli.common.connection import connect
from holdfast_cluster.cli.common.durations import format_span, local_time, now_ms
from holdfast_cluster.cli.common.options import client_options
from holdfast_cluster.cli.common.output import advice, print_json, print_table, printable
from holdfast_cluster.cli.services.deployments import format_revision

if TYPE_CHECKING:
    from holdfast_proto import admin_pb2


@click.group()
def workers() -> None:
    """List workers and their versions, and roll back to a version.

    A worker is a process that runs handlers and connects to the cluster (HOLDFAST_CONNECT). All workers of one version
    are one deployment. A version becomes the latest when its first worker connects.

    \b
    Examples:
      holdfast workers list
      holdfast workers rollback shop-1.4.1
    """


@workers.command("list")
@client_options
def list_workers(address: str, as_json: bool) -> None:
    """List the versions, oldest first, their workers, and the queues.

    A service is shown in brackets if its new invocations go to another deployment. A node is marked as relayed if the
    worker reaches it through another node. "Free" is the part of a worker's concurrency, or else of its step threads,
    that new work could use.

    \b
    Example:
      holdfast workers list --json
    """
    from holdfast_proto import admin_pb2

    with connect(address) as node:
        response = node.rpc(node.admin.ListWorkers, admin_pb2.ListWorkersRequest())
    if as_json:
        print_json(document_of(response))
        return
    print_table(
        ["version", "deployment", "registered", "workers>", "services"],
        [
            [
                each.version,
                each.deployment.id,
                local_time(each.deployment.created_at_ms),
                f"{len(each.workers):,}",
                ", ".join(map(format_revision, each.deployment.services)),
            ]
            for each in response.versions
        ],
        empty="no versions; start an app with HOLDFAST_CONNECT set to this node's gRPC address",
    )
    if response.versions:
        click.echo()
        print_table(
            ["worker", "version", "state", "connected", "attempts>", "free>", "nodes"],
            [_row(each.version, worker) for each in response.versions for worker in each.workers],
            empty="no worker is connected",
        )
    print_queues(response.queues)
    if response.silent_nodes:
        click.echo(printable(f"note: no response from {', '.join(response.silent_nodes)}"), err=True)


@workers.command(short_help="Send new invocations to an earlier version.")
@click.argument("version")
@click.option("--dry-run", is_flag=True, help="Only show what would change.")
@client_options
def rollback(version: str, dry_run: bool, address: str, as_json: bool) -> None:
    """Make VERSION the latest again, with its schedules and limits. In-flight invocations stay on their versions.

    Start the version's workers first, or new invocations wait for them. A version that was removed is admitted again,
    and becomes the latest when its next worker connects.

    \b
    Example:
      holdfast workers rollback shop-1.4.1
    """
    from holdfast_proto import admin_pb2

    with connect(address) as node:
        request = admin_pb2.RollBackWorkersRequest(version=version, dry_run=dry_run)
        response = node.rpc(node.admin.RollBackWorkers, request)
    if as_json:
        print_json(document_of(response) | {"dry_run": dry_run})
        return
    if not response.HasField("deployment"):
        click.echo(f"version {version} {'would be' if dry_run else 'is'} admitted again")
    elif response.changed:
        click.echo(f"version {version} {'would be' if dry_run else 'is'} the latest again: {response.deployment.id}")
    else:
        click.echo(f"unchanged: version {version} is the latest")
    for note in response.notes:
        click.echo(f"note: {advice(note)}", err=True)


def _row(version: str, worker: admin_pb2.Worker) -> list[str]:
    state = "stalled" if worker.stalled else "draining" if worker.draining else "up"
    nodes = ", ".join(f"{name} (relayed)" if name in worker.relayed_nodes else name for name in worker.nodes)
    connected = format_span(now_ms() - worker.connected_at_ms)
    return [worker.name, version, state, connected, f"{worker.attempts:,}", _free(worker), nodes]


def _free(reported: admin_pb2.Worker | admin_pb2.Queue) -> str:
    return f"{reported.free_capacity:,} of {reported.capacity:,}" if reported.HasField("capacity") else ""


def print_queues(queues: Sequence[admin_pb2.Queue]) -> None:
    """Print a table of the queues, if there are any."""
    if queues:
        click.echo()
        rows = [
            [
                each.service,
                each.version,
                f"{each.length:,}",
                format_span(max(0, now_ms() - each.oldest_at_ms)),
                _free(each),
                each.reason,
            ]
            for each in queues
        ]
        print_table(["service", "version", "queued>", "oldest>", "free>", "because"], rows, empty="")
