"""``holdfast blobs``"""

from __future__ import annotations

from dataclasses import asdict
from typing import TYPE_CHECKING

import click

from holdfast_cluster.cli.common.connection import connect
from holdfast_cluster.cli.common.durations import DurationType, format_span
from holdfast_cluster.cli.common.failure import FAILED, USAGE, CommandFailed
from holdfast_cluster.cli.common.options import client_options, dry_run_option, is_dry_run
from holdfast_cluster.cli.common.output import print_json
from holdfast_proto.names.scratch import STORE_VARIABLE
from holdfast_proto.notation.quantity import format_rounded_size
from holdfast_proto.notation.text import Unreadable, strip_input

if TYPE_CHECKING:
    from holdfast_cluster.programs.blobs.sweep import Swept, Total


def _pair_of_histories(text: str) -> tuple[int, int]:
    other, _, own = strip_input(text).partition(":")
    if not (other.isdecimal() and own.isdecimal()):
        raise ValueError("expected two numbers around a colon, which a sweep without this option prints")
    return int(other), int(own)


@click.group()
def blobs() -> None:
    """Maintain the bucket or folder in which apps keep their blobs. See docs/handlers/files.md.

    \b
    Example:
      holdfast blobs sweep s3://media/holdfast --dry-run
    """


@blobs.command(short_help="Delete the temporary blobs that no retry, reset or restore can need.")
@click.argument("url", envvar=STORE_VARIABLE)
@click.option(
    "--keep",
    type=DurationType(),
    default=0,
    help="How long you keep copies of the cluster's data, if that is longer than backup.retention.",
)
@click.option(
    "--history",
    "histories",
    type=_pair_of_histories,
    multiple=True,
    metavar="OTHER:OWN",
    help="Also sweep the folders from before a restore. A sweep prints the value, which no other cluster accepts.",
)
@click.option(
    "--now",
    "folders",
    metavar="FOLDER",
    multiple=True,
    help="Delete only this folder, at once, if nothing claims it. A restore may then miss its files.",
)
@dry_run_option
@client_options
def sweep(
    url: str, keep: float, histories: tuple[tuple[int, int], ...], folders: tuple[str, ...], address: str, as_json: bool
) -> None:
    """Delete the scratch folders that no invocation has claimed for longer than backups are kept. Named blobs stay.

    URL is the apps' store [env HOLDFAST_BLOBS]. Run this daily: one run marks an unclaimed folder, and a later one
    deletes it. It needs an operator's or admin's token that is not limited to some services. It covers one namespace,
    or all if the token allows that and you name none.

    The sweep deletes nothing while the cluster is paused, a partition does not answer, or messages between partitions
    pile up. A cluster that was wiped has another id, and ignores the old scratch/CLUSTER/.

    \b
    Example:
      holdfast blobs sweep s3://media/holdfast
    """
    from holdfast._blobs.location import open_store
    from holdfast_cluster.programs.blobs.sweep import Sweep, SweepRefused
    from holdfast_proto import admin_pb2 as pb

    if folders and keep:
        raise CommandFailed("--now does not wait, so it can't be used with --keep", USAGE)
    try:
        store = open_store(url)
    except (Unreadable, ImportError) as error:
        raise CommandFailed(f"URL: {error}", USAGE) from None
    with connect(address) as node:
        run = Sweep(
            store,
            lambda names: node.rpc(node.admin.FindScratchClaims, pb.FindScratchClaimsRequest(folders=names)),
            histories=histories,
            keep_ms=round(keep * 1_000),
            is_dry_run=is_dry_run(),
        )
        try:
            swept = run.at_once([strip_input(each).rstrip("/") for each in folders]) if folders else run.all_folders()
        except (SweepRefused, OSError) as error:
            raise CommandFailed(str(error), FAILED) from None
    if as_json:
        print_json(asdict(swept) | {"dry_run": is_dry_run()})
    else:
        _show(swept, shows_kept=not folders)


def _show(swept: Swept, *, shows_kept: bool) -> None:
    from holdfast_cluster.programs.blobs.sweep import Outcome, history_advice

    deleted, claimed, waiting = map(_amount, swept.totals.values())
    where = f" in the namespace {swept.namespace}" if swept.namespace else ""
    kept = f"; kept {claimed} with a claim, and {waiting} for a later sweep or a restore" if shows_kept else ""
    click.echo(f"{'would delete' if is_dry_run() else 'deleted'} {deleted}{where}{kept}")
    if not (any(each.folders for each in (*swept.totals.values(), swept.other_namespaces)) or swept.other_histories):
        click.echo(
            "the store has no such folder of this cluster; if you expected one, compare URL with the apps' store"
        )
    if swept.totals[Outcome.WAITING].folders and swept.wait_ms:
        age = format_span(swept.wait_ms)
        click.echo(f"a folder is deleted {age} after its first sweep without a claim, as the backups stand now")
    elif swept.totals[Outcome.WAITING].folders:
        click.echo("no folder is deleted while the backup's oldest snapshot is unknown; see `holdfast backup status`")
    if swept.other_namespaces.folders:
        click.echo(f"left {_amount(swept.other_namespaces)} of other namespaces, which a token for all of them covers")
    for history, total in sorted(swept.other_histories.items()):
        click.echo(f"left {_amount(total)} of history {history}; {history_advice(history, swept.history)}")
    if swept.largest:
        click.echo("the largest folders with a claim:")
    for each in swept.largest:
        click.echo(f"{format_rounded_size(each.bytes):>10}  {each.folder}  claimed by {each.claimant}")


def _amount(total: Total) -> str:
    return f"{total.folders:,} folder{'s' * (total.folders != 1)} ({format_rounded_size(total.bytes)})"
