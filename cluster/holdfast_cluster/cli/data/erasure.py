"""``holdfast erase`` and ``holdfast erasures``"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

import click

from holdfast_cluster.admin.documents import document_of, enum_name
from holdfast_cluster.cli.common.confirmation import confirm
from holdfast_cluster.cli.common.connection import Connection, connect
from holdfast_cluster.cli.common.dry_run import print_dry_run
from holdfast_cluster.cli.common.durations import DurationType, local_time
from holdfast_cluster.cli.common.failure import FAILED, USAGE, CommandFailed
from holdfast_cluster.cli.common.options import client_options, dry_run_option, is_dry_run, yes_option
from holdfast_cluster.cli.common.output import print_json, print_table, printable
from holdfast_cluster.cli.data.state import scope_option
from holdfast_partition_processor.model.features.scope import within

if TYPE_CHECKING:
    from holdfast_proto import admin_pb2 as pb

SEARCH_SECONDS_MAX = 3_600.0
"""The request reads all invocations of the cluster several times."""
POLL_SECONDS = 0.5

wait_option = click.option(
    "--wait", type=DurationType(), help="Wait this long for the deleted rows to leave all files, like 10m, or fail."
)


@click.command()
@click.argument("service")
@click.argument("key")
@scope_option
@click.option("--removed-service", is_flag=True, help="Accept a service that is gone, also with its namespace.")
@wait_option
@yes_option
@dry_run_option
@client_options
def erase(
    service: str,
    key: str,
    scope: str,
    removed_service: bool,
    wait: float | None,
    yes: bool,
    address: str,
    as_json: bool,
) -> None:
    """Erase a key from the tables, the log and the backup.

    This deletes the key's state, events and invocations, and the calls that those made, unless one is unfinished. It
    keeps and lists what others share. The cluster then removes the remains from its files; `holdfast erasures` shows
    what is left.

    \b
    Examples:
      holdfast erase customer ada --dry-run
      holdfast erase customer ada --yes --wait 10m
    """
    from holdfast_proto import admin_pb2 as pb

    if as_json and not yes and not is_dry_run():
        raise CommandFailed("erasing a key with --json needs --yes", USAGE)
    request = pb.EraseKeyRequest(service=service, key=within(scope, key), dry_run=True, removed_service=removed_service)
    name = f"{service}/{key}"
    with connect(address) as node:
        if is_dry_run() or not yes:
            found = node.rpc(node.admin.EraseKey, request, seconds_max=SEARCH_SECONDS_MAX)
            print_dry_run(f"erase {name}: {_extent(found)}", as_json, **document_of(found))
            if not as_json:
                _print_not_erased(found)
            if is_dry_run():
                return
            confirm("A call that is repeated afterwards will run again. Erase it?", declined="nothing was erased")
        request.dry_run = False
        deleted = node.rpc(node.admin.EraseKey, request, seconds_max=SEARCH_SECONDS_MAX)
        if not as_json:
            click.echo(printable(f"deleted the rows of {name}: {_extent(deleted)}"))
            _print_not_erased(deleted)
        erasure = _await_end(node, deleted.id, wait)
    if as_json:
        print_json(document_of(deleted) | document_of(erasure))
    _report(erasure, wait, as_json)


@click.command()
@click.argument("id", required=False)
@wait_option
@client_options
def erasures(id: str | None, wait: float | None, address: str, as_json: bool) -> None:
    """List the erasures, and what they wait for.

    \b
    Examples:
      holdfast erasures
      holdfast erasures era_5f0c6d1e8a7b49c2d3e4f501 --wait 10m
    """
    from holdfast_proto import admin_pb2 as pb

    if id is None and wait is not None:
        raise CommandFailed("--wait needs the ID of an erasure", USAGE)
    with connect(address) as node:
        if id is not None:
            erasure = _await_end(node, id, wait)
            if as_json:
                print_json(document_of(erasure))
            _report(erasure, wait, as_json)
            return
        listed = node.rpc(node.admin.ListErasures, pb.ListErasuresRequest())
    if as_json:
        print_json(document_of(listed))
        return
    rows = [
        [
            *(each.id, local_time(each.requested_at_ms), each.caller, each.service),
            *(enum_name(pb.Erasure.Phase.DESCRIPTOR, each.phase), "; ".join(each.waits_for)),
        ]
        for each in listed.erasures
    ]
    print_table(["id", "requested", "caller", "service", "phase", "waits for"], rows, empty="no erasures")


def _extent(found: pb.EraseKeyResponse) -> str:
    if not (found.has_state or found.invocations or found.calls):
        return "it has no state and no invocations, so there are only remains of earlier deletions"
    state = "its state, " if found.has_state else ""
    return f"{state}its invocations ({found.invocations:,}) and their calls ({found.calls:,})"


def _print_not_erased(found: pb.EraseKeyResponse) -> None:
    for place in found.not_erased:
        click.echo(printable(f"  not erased: {place}"))
    if more := found.not_erased_count - len(found.not_erased):
        click.echo(f"  not erased: {more:,} more")
    for place in found.not_searched:
        click.echo(printable(f"  not searched: {place}"))


def _await_end(node: Connection, id: str, seconds: float | None) -> pb.Erasure:
    from holdfast_proto import admin_pb2 as pb

    deadline = time.monotonic() + (seconds or 0)
    while True:
        erasure: pb.Erasure = node.rpc(node.admin.ListErasures, pb.ListErasuresRequest(id=id)).erasures[0]
        if erasure.phase in (erasure.ERASED, erasure.INTERRUPTED) or time.monotonic() >= deadline:
            return erasure
        time.sleep(POLL_SECONDS)


def _report(erasure: pb.Erasure, wait: float | None, as_json: bool) -> None:
    if erasure.phase == erasure.ERASED:
        count = erasure.not_erased_count
        reported = f", and in those that were reported as not erased: {count:,}" if count else ""
        text = (
            f"the deleted rows left the nodes' files and the backup at {local_time(erasure.erased_at_ms)}; other "
            f"copies may remain in the places that are not searched{reported}"
        )
    else:
        text = f"copies remain: {'; '.join(erasure.waits_for)}. Follow it with `holdfast erasures {erasure.id}`"
        if wait is not None:
            raise CommandFailed(text, FAILED)
    if not as_json:
        click.echo(printable(f"{erasure.id}: {text}"))
