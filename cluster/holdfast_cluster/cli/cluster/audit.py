"""``holdfast audit``"""

from __future__ import annotations

import click

from holdfast_cluster.admin.documents import document_of, enum_name
from holdfast_cluster.cli.common.connection import connect
from holdfast_cluster.cli.common.durations import DurationType, local_time
from holdfast_cluster.cli.common.options import client_options
from holdfast_cluster.cli.common.output import one_line, print_json, print_table
from holdfast_proto.names.namespaces import display_name

PAGE_RECORDS = 1_000
TARGET_CHARACTERS_MAX = 200
"""The length of a target in the table. ``--json`` prints all of it."""


@click.command()
@click.option("--caller", metavar="NAME", help="Only requests with the token of this name.")
@click.option("--operation", metavar="NAME", help="Only this operation, such as KillInvocation.")
@click.option("--service", metavar="NAME", help="Only requests that name this service.")
@click.option(
    "--outcome", type=click.Choice(("done", "refused", "unknown"), case_sensitive=False), help="Only this outcome."
)
@click.option("--search", metavar="TEXT", help="Only records that contain this text, such as an id.")
@click.option("--since", type=DurationType(), help="Only requests within this time, like 10m.")
@click.option("--until", type=DurationType(), help="Only requests longer ago than this, like 1d.")
@click.option("--limit", type=click.IntRange(1), default=100, show_default=True, help="Most records to list.")
@client_options
def audit(limit: int, address: str, as_json: bool, **filters: str | float | None) -> None:
    """List the changes that operators have requested, the newest first.

    Without --namespace, it covers all namespaces that your token allows.

    \b
    Examples:
      holdfast audit --since 1d
      holdfast audit --caller ada --outcome refused
    """
    from google.protobuf.json_format import ParseDict

    from holdfast_proto import admin_pb2 as pb

    given = {
        name: value if isinstance(value, str) else f"{round(value * 1_000)}ms"
        for name, value in filters.items()
        if value is not None
    }
    if "outcome" in given:
        given["outcome"] = given["outcome"].upper()
    request = ParseDict(given, pb.ListAuditRecordsRequest())
    records: list[pb.AuditRecord] = []
    with connect(address) as node:
        while len(records) <= limit:
            request.page_size = min(PAGE_RECORDS, limit + 1 - len(records))
            page = node.rpc(node.admin.ListAuditRecords, request)
            records += page.records
            if not page.next_page_token:
                break
            request.page_token = page.next_page_token
    if as_json:
        print_json({"records": [document_of(each) for each in records[:limit]], "more": len(records) > limit})
        return
    has_namespaces = any(each.namespace for each in records[:limit])
    rows = [
        [
            *(local_time(each.at_ms), each.caller, each.node),
            *([display_name(each.namespace)] if has_namespaces else []),
            each.operation,
            enum_name(pb.AuditRecord.Outcome.DESCRIPTOR, each.outcome),
            one_line(each.target, TARGET_CHARACTERS_MAX) + (f" → {each.detail}" if each.detail else ""),
        ]
        for each in records[:limit]
    ]
    columns = ["time", "caller", "node", *(["namespace"] if has_namespaces else []), "operation", "outcome", "target"]
    print_table(columns, rows, empty="no records")
    if len(records) > limit:
        click.echo(f"there are more than {limit:,} records; raise --limit, or narrow the filter", err=True)
