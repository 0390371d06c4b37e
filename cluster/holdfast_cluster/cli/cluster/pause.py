"""``holdfast cluster pause`` and ``resume``."""

from __future__ import annotations

import click

from holdfast_cluster.admin.documents import document_of
from holdfast_cluster.cli.common.connection import connect
from holdfast_cluster.cli.common.dry_run import print_dry_run
from holdfast_cluster.cli.common.options import client_options, dry_run_option, is_dry_run
from holdfast_cluster.cli.common.output import advice, print_json


@click.command(short_help="Stop starting handlers and firing timers.")
@dry_run_option
@client_options
def pause(address: str, as_json: bool) -> None:
    """Stop starting handlers and firing timers in the whole cluster, until `holdfast cluster resume`.

    A running handler may begin steps for 5 s more. Calls are still accepted, and start after the pause. The pause
    survives restarts.

    \b
    Example:
      holdfast cluster pause
    """
    _set_paused(address, as_json, paused=True)


@click.command(short_help="Start a paused, restored or recovered cluster.")
@dry_run_option
@client_options
def resume(address: str, as_json: bool) -> None:
    """Start the invocations, timers and schedules of a cluster that was paused, restored or recovered.

    Overdue timers fire at once, and each schedule's policy for missed runs applies. Repeating the command is safe. If a
    partition has no leader, the command resumes the others, names it, and exits with code 4.

    \b
    Example:
      holdfast cluster resume
    """
    _set_paused(address, as_json, paused=False)


def _set_paused(address: str, as_json: bool, *, paused: bool) -> None:
    from holdfast_proto import admin_pb2 as pb

    with connect(address) as node:
        if is_dry_run():
            total = len(node.cluster_status().partitions)
            troubles = node.rpc(node.admin.ListTroubles, pb.ListTroublesRequest()).troubles
            already = sum(len(each.partitions) for each in troubles if each.kind == pb.Trouble.CLUSTER_PAUSED)
            verb, count = ("pause", total - already) if paused else ("resume", already)
            print_dry_run(f"{verb} {count} of {total} partitions", as_json, partitions=count)
            return
        response = node.rpc(node.admin.PauseCluster if paused else node.admin.ResumeCluster, pb.ClusterPauseRequest())
    if as_json:
        print_json(document_of(response))
    elif paused:
        state = "is paused" if response.changed else "was already paused"
        click.echo(advice(f"the cluster {state}; `holdfast cluster resume` ends the pause"))
    else:
        click.echo("the cluster is resumed" if response.changed else "the cluster was not paused")
