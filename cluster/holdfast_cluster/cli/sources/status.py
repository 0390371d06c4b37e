"""``holdfast sources``"""

from __future__ import annotations

import click

from holdfast_cluster.cli.common.connection import connect
from holdfast_cluster.cli.common.options import client_options, dry_run_option, is_dry_run
from holdfast_cluster.cli.common.output import print_json, print_table, printable


@click.group()
def sources() -> None:
    """Show the Kafka subscriptions and outbox tables that feed the cluster.

    \b
    Example:
      holdfast sources list
    """


@sources.command("list", short_help="List the sources and whether they make progress.")
@client_options
def list_sources(address: str, as_json: bool) -> None:
    """List the sources, the processes that read them, and what keeps them from making progress.

    A source is "reading", "blocked" (its process reports a problem), "silent" (no process has reported reading it for
    15 seconds) or "awaited" (no report yet, for less than 15 seconds). Its lag is the number of records that have no
    invocation yet.

    \b
    Example:
      holdfast sources list
    """
    from holdfast_cluster.admin.documents import document_of
    from holdfast_proto import admin_pb2 as pb

    with connect(address) as node:
        response = node.rpc(node.admin.ListSources, pb.ListSourcesRequest())
    if as_json:
        print_json(document_of(response))
        return
    rows = [
        [
            each.name,
            pb.SourceState.Status.Name(each.status).lower(),
            f"{each.lag:,}" if each.HasField("lag") else "",
            ", ".join(each.processes),
            each.problem,
        ]
        for each in response.sources
    ]
    print_table(["source", "status", "lag>", "processes", "problem"], rows, empty="no sources")


@sources.command(short_help="Forget a source that was shut down permanently.")
@click.argument("name")
@dry_run_option
@client_options
def forget(name: str, address: str, as_json: bool) -> None:
    """Stop reporting the source NAME as silent, after its process was killed and will not be started again.

    No offsets or records are deleted. The source is listed again as soon as a process reads it. Forgetting a Kafka
    subscription also lets another namespace read in its consumer group.

    \b
    Example:
      holdfast sources forget postgresql://db.internal/shop
    """
    from holdfast_proto import admin_pb2 as pb

    with connect(address) as node:
        node.rpc(node.admin.ForgetSource, pb.ForgetSourceRequest(name=name, dry_run=is_dry_run()))
    if as_json:
        print_json({"name": name, "dry_run": is_dry_run()})
    else:
        click.echo(printable(f"{'would forget' if is_dry_run() else 'forgot'} the source {name}"))
