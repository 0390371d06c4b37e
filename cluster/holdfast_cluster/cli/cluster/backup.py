"""``holdfast backup``

The *archive* is the cluster's folder in the backup's object store. A *group* is the Raft group of a partition or of a
public log.
"""

from __future__ import annotations

import secrets
import time
from datetime import datetime
from typing import TYPE_CHECKING

import click

from holdfast_cluster.admin.documents import document_of
from holdfast_cluster.cli.common.connection import connect
from holdfast_cluster.cli.common.durations import format_span
from holdfast_cluster.cli.common.failure import CommandFailed
from holdfast_cluster.cli.common.options import client_options, timeout_option
from holdfast_cluster.cli.common.output import print_fields, print_json, print_table, printable

if TYPE_CHECKING:
    from holdfast_proto import admin_pb2

NO_BACKUP = "this cluster has no backup: set backup.url on every node"


@click.group()
def backup() -> None:
    """Show, flush and verify the continuous backup, which the setting backup.url turns on.

    `holdfast restore` restores it.

    \b
    Examples:
      holdfast backup status
      holdfast backup verify
    """


@backup.command()
@client_options
def status(address: str, as_json: bool) -> None:
    """Show which times can be restored, and how far the backup lags.

    Exit code 1 if there is no backup, or if it is failing.

    \b
    Example:
      holdfast backup status
    """
    found = _status(address)
    if as_json:
        print_json(document_of(found))
    else:
        _print_status(found)
    if found.problem:
        raise CommandFailed(f"the backup is failing: {found.problem}")


@backup.command()
@client_options
@timeout_option("How long to wait for the store.", default="10m")
def now(address: str, as_json: bool, timeout_s: float) -> None:
    """Wait until everything acknowledged so far is in the store.

    \b
    Example:
      holdfast backup now --timeout 1m
    """
    from holdfast_proto import admin_pb2

    deadline, request = time.monotonic() + timeout_s, admin_pb2.FlushBackupRequest(id=secrets.token_hex(16))
    with connect(address) as node:
        while not (response := node.rpc(node.admin.FlushBackup, request)).complete:
            if time.monotonic() >= deadline:
                reason = response.status.problem or "the uploads are still in progress"
                raise CommandFailed(f"the backup is not complete: {reason}")
    if as_json:
        print_json(document_of(response))
    else:
        click.echo(f"everything acknowledged so far is in {response.status.url}")


@backup.command()
@click.argument("url", required=False)
@click.option("--all", "every_object", is_flag=True, help="Also check the objects that only earlier times need.")
@client_options
def verify(url: str | None, every_object: bool, address: str, as_json: bool) -> None:
    """Prove that a restore would work.

    The latest state is restored into a temporary directory (TMPDIR), so this command needs the store's credentials and
    space for the tables. Without URL, the cluster names its archive, which must then hold all that the cluster has
    uploaded. Exit code 1 if anything is damaged or missing.

    \b
    Examples:
      holdfast backup verify
      holdfast backup verify s3://backups/holdfast --all
    """
    from holdfast_cluster.backup.verification import bad_objects, missing_end
    from holdfast_cluster.cli.common.output import Progress
    from holdfast_cluster.cli.node.restore import find_archive, print_groups, reporting_errors, result_document, try_out

    uploaded = {}
    if url is None:
        found = _status(address)
        url, uploaded = found.url, {group.number: group.archived_index for group in found.groups}
    with reporting_errors(), Progress() as progress:
        archive = find_archive(url)
        problems = [end for number, index in uploaded.items() if (end := missing_end(archive.group(number), index))]
        if every_object:
            problems += [problem for group in archive.groups() for problem in bad_objects(group, progress.show)]
        try:
            restored = try_out(archive, None, progress.show)
        except CommandFailed as failure:
            raise CommandFailed(
                "\n".join([*(p for p in problems if p not in failure.message), failure.message])
            ) from None
    if problems := list(dict.fromkeys([*problems, *restored.damaged])):
        raise CommandFailed("\n".join(problems))
    if as_json:
        print_json(result_document(archive, restored))
        return
    print_groups(restored)
    click.echo(f"{archive.url} can be restored")


def summary(found: admin_pb2.BackupStatus) -> str:
    """Describe the backup in one line."""
    if not found.enabled:
        return "off; backup.url turns it on"
    if found.problem:
        return f"FAILING, {format_span(found.lag_ms)} behind: {found.problem}"
    if not found.restorable_from_ms:
        return f"{found.url}, not restorable until a snapshot is uploaded"
    return f"{found.url}, {format_span(found.lag_ms)} behind"


def _status(address: str) -> admin_pb2.BackupStatus:
    from holdfast_proto import admin_pb2

    with connect(address) as node:
        found: admin_pb2.BackupStatus = node.rpc(node.admin.GetBackupStatus, admin_pb2.GetBackupStatusRequest())
    if not found.enabled:
        raise CommandFailed(NO_BACKUP)
    return found


def _print_status(found: admin_pb2.BackupStatus) -> None:
    restorable = "the latest times are not, until every partition and log has a snapshot"
    if found.restorable_from_ms:
        restorable = f"from {_time(found.restorable_from_ms + 999)} to {_time(found.restorable_until_ms)}"
    earlier = ""
    if found.oldest_snapshot_ms and found.oldest_snapshot_ms != found.restorable_from_ms:
        earlier = f"from {_time(found.oldest_snapshot_ms + 999)}, except in gaps"
    fields = [("archive", found.url), ("restorable", restorable), ("earlier", earlier)]
    print_fields([*fields, ("lag", format_span(found.lag_ms))])
    rows = [
        [
            group.name,
            group.node,
            f"{group.archived_index:,}",
            format_span(group.lag_ms),
            _time(group.newest_snapshot_ms) if group.newest_snapshot_ms else "",
            printable(group.problem),
        ]
        for group in found.groups
    ]
    print_table(["group", "leader", "uploaded up to>", "lag>", "newest snapshot", "problem"], rows, empty="no groups")


def _time(time_ms: int) -> str:
    """Format a time, rounded down to the second, in a form that ``restore --until`` accepts."""
    return datetime.fromtimestamp(time_ms // 1_000).astimezone().isoformat()
