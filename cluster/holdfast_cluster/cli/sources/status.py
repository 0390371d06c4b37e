"""``holdfast sources``"""

from __future__ import annotations

import click

from holdfast_cluster.cli.common.connection import connect
from holdfast_cluster.cli.common.options import connected, is_preview, previewed
from holdfast_cluster.cli.common.output import print_json, print_table, printable


@click.group()
def sources() -> None:
    """Show the Kafka subscriptions and outbox tables that feed the cluster.

    \b
    Example:
      holdfast sources list
    """


@sources.command("list", short_help="List the sources and whether they make progress.")
@connected
def list_sources(address: str, as_json: bool) -> None:
    """List the sources, the processes that read them, and what keeps them from making progress.

    A source is "reading", "blocked" (its process reports a problem), "silent" (no process has reported reading it for
    15 seconds) or "awaited" (not yet for that long).

    \b
    Example:
      holdfast sources list
    """
    from holdfast_cluster.admin.documents import document_of
    from holdfast_proto import admin_pb2 as pb

    with connect(address) as node:
        answer = node.ask(node.admin.ListSources, pb.ListSourcesRequest())
    if as_json:
        print_json(document_of(answer))
        return
    rows = [
        [each.name, pb.SourceState.Status.Name(each.status).lower(), ", ".join(each.processes), each.problem]
        for each in answer.sources
    ]
    print_table(["source", "status", "processes", "problem"], rows, empty="no source is known")


@sources.command(short_help="Forget a source whose process is gone for good.")
@click.argument("name")
@previewed
@connected
def forget(name: str, address: str, as_json: bool) -> None:
    """Stop reporting the source NAME as silent, after its process was killed and will not be started again.

    No offsets or records are deleted. The source is listed again as soon as a process reads it.

    \b
    Example:
      holdfast sources forget postgresql://db.internal/shop
    """
    from holdfast_proto import admin_pb2 as pb

    with connect(address) as node:
        node.ask(node.admin.ForgetSource, pb.ForgetSourceRequest(name=name, dry_run=is_preview()))
    if as_json:
        print_json({"name": name})
    else:
        click.echo(printable(f"{'would forget' if is_preview() else 'forgot'} the source {name}"))
