"""``holdfast restore``, and the parts of it that ``holdfast backup verify`` shares."""

from __future__ import annotations

import asyncio
import re
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import asdict
from datetime import datetime
from pathlib import Path
from typing import Any

import click

from holdfast_cluster.admin.documents import document_of
from holdfast_cluster.cli.common.durations import NoTimeZone, WhenType
from holdfast_cluster.cli.common.failure import NOT_FOUND, USAGE, CommandFailed
from holdfast_cluster.cli.common.options import dry_run_option, is_dry_run
from holdfast_cluster.cli.common.output import Progress, print_json, print_table, printable, warn, warn_from_any_thread
from holdfast_cluster.cli.node.config import load_config
from holdfast_cluster.core.backup.archive import Archive, open_store
from holdfast_cluster.core.backup.archive_names import STARTED_EMPTY, describe_archive
from holdfast_cluster.core.backup.busy_store import Patience
from holdfast_cluster.core.backup.log_reader import format_time
from holdfast_cluster.core.backup.object_store import BackupError
from holdfast_cluster.core.backup.record import read_contents
from holdfast_cluster.core.backup.repartition import count_problem
from holdfast_cluster.core.backup.restore import Restored
from holdfast_cluster.core.backup.restore import restore as restore_archive
from holdfast_cluster.core.config.config import Config, LogConfig, NodeConfig
from holdfast_cluster.core.config.rules import parse_members
from holdfast_log.node.founding import check_empty
from holdfast_log.types import LogError, group_name
from holdfast_partition_processor.tables.errors import StoreError
from holdfast_proto.network.store_url import tidy_store_url
from holdfast_proto.notation.text import Unreadable
from holdfast_proto.system.wall_clock import wall_clock_ms

CLOCK_SKEW_MS_MAX = 60_000
"""How far ``--until`` may be ahead of this machine's clock."""
PROGRESS_LINE_SECONDS = 5.0
"""Interval between progress lines when stderr is not a terminal."""


class _UntilType(WhenType):
    """Refuses "12:30" and bare numbers, which may be meant as a time of day or a Unix time, but read as durations."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        text, forms = str(value).strip(), "write a time like 2026-03-01T12:00:00Z, or a duration like 5m"
        if (":" in text and "-" not in text[:5]) or text.replace(".", "").isdigit():
            self.fail(f"{value!r} has neither a date nor a unit; {forms}", param, ctx)
        try:
            return super().convert(value, param, ctx)
        except NoTimeZone:
            raise
        except click.BadParameter:
            self.fail(f"{value!r} can't be read; {forms}", param, ctx)


@click.command()
@click.argument("url")
@click.option("--data-dir", metavar="DIRECTORY", help="The new node's data directory (node.data_dir); must be empty.")
@click.option(
    "--until",
    type=_UntilType(),
    metavar="TIME",
    help="Restore the state at a time like 2026-03-01T12:00:00Z, or a duration ago like 5m. Default: the latest.",
)
@click.option(
    "--allow-incomplete",
    is_flag=True,
    help="Restore what there is even if it ends before --until or before the archive's record, and say what it lacks.",
)
@click.option(
    "--partitions",
    type=int,
    metavar="N",
    help="Restore into N partitions, a multiple of the backup's (node.partitions).",
)
@click.option("--config", "-c", "config_file", metavar="FILE", help="The new node's TOML file, for its names.")
@click.option("--set", "settings", multiple=True, metavar="SECTION.NAME=VALUE", help="Override a setting; repeatable.")
@click.option("--json", "as_json", is_flag=True, help="Print one JSON document.")
@dry_run_option
def restore(
    url: str,
    data_dir: str | None,
    until: datetime | float | None,
    allow_incomplete: bool,
    partitions: int | None,
    config_file: str | None,
    settings: tuple[str, ...],
    as_json: bool,
) -> None:
    """Restore the backup at URL into the data directory of the first node of a new cluster.

    Run it only for the node whose name sorts first, with that node's settings. The other nodes start on empty
    directories and receive the data from it. The cluster starts paused, until `holdfast cluster resume`. An interrupted
    restore can be run again. --dry-run restores into a temporary directory (TMPDIR) and deletes it.

    --partitions multiplies the number of partitions; all data and all ids are kept. For a cluster that you can stop,
    `holdfast cluster recover --partitions` does the same without a backup.

    If you run the command as root, the restored files get the owner of the data directory. On a new machine, the
    command creates that directory, and systemd hands it to the node's user at the first start.

    Exit code 1 if the backup does not reach --until, or the time that the archive's record states.

    \b
    Examples:
      holdfast restore s3://backups/holdfast --config /etc/holdfast.toml --data-dir /var/lib/holdfast
      holdfast restore file:///mnt/backups --data-dir /var/lib/holdfast --until 2026-03-01T12:00:00Z
      holdfast restore s3://backups/holdfast --config /etc/holdfast.toml --data-dir /var/lib/holdfast --partitions 16
    """
    until_ms = _until_ms(until)
    with reporting_errors(), Progress() as progress, waiting_for_store():
        archive = find_archive(url)
        warn_of_fresh_start(archive)
        archived = _archived_settings(archive)
        partitions_before = archived["node.partitions"]
        check_partitions(partitions_before, partitions)
        flags = {"node.data_dir": data_dir, "node.partitions": partitions}
        config = load_config(
            config_file, port_base=None, log_level=None, settings=settings, flags=flags, defaults=archived
        )
        _check_settings(config, archived, partitions)
        check_empty(Path(config.node.data_dir))
        show = shown_or_logged(progress, each_step=partitions is not None)
        if is_dry_run():
            restored = try_out(archive, until_ms, show, allow_incomplete=allow_incomplete, partitions=partitions)
        else:
            restored = asyncio.run(restore_archive(archive, config, until_ms, show, allow_incomplete=allow_incomplete))
    if as_json:
        target: dict[str, Any] = {
            "data_dir": config.node.data_dir,
            "partitions": config.node.partitions,
            "dry_run": is_dry_run(),
        }
        target |= {"partitions_before": partitions_before, **founding_settings(config)}
        print_json(result_document(archive, restored) | target)
        return
    for problem in restored.damaged:
        warn(f"{problem}; another object stood in for it")
    print_groups(restored)
    verb = "would restore" if is_dry_run() else "restored"
    is_divided = config.node.partitions != partitions_before
    divided = f", with {config.node.partitions} partitions instead of {partitions_before}" if is_divided else ""
    click.echo(f"{verb} {archive.url} into {config.node.data_dir}{divided}")
    _print_next_steps(config, restored)


def try_out(
    archive: Archive,
    until_ms: int | None,
    progress: Callable[[str], None],
    *,
    allow_incomplete: bool = False,
    partitions: int | None = None,
) -> Restored:
    """Restore into a temporary directory, and delete it. Raises CommandFailed."""
    with reporting_errors(), tempfile.TemporaryDirectory(prefix="holdfast-restore-") as directory:
        archived = _archived_settings(archive)
        config = Config(
            node=NodeConfig(data_dir=directory, partitions=partitions or archived["node.partitions"]),
            log=LogConfig(public_logs=archived["log.public_logs"], segment_size_bytes=1024 * 1024),
        )
        return asyncio.run(restore_archive(archive, config, until_ms, progress, allow_incomplete=allow_incomplete))


@contextmanager
def reporting_errors() -> Iterator[None]:
    try:
        yield
    except (BackupError, LogError, StoreError, OSError) as error:
        raise CommandFailed(str(error)) from error


def waiting_for_store() -> AbstractContextManager[None]:
    """Make all requests wait while the store is busy, and say so."""
    return Patience(warn_from_any_thread()).applied()


def find_archive(text: str) -> Archive:
    """Return the archive at a URL, or the only one directly below it. Raises CommandFailed or BackupError."""
    try:
        url = tidy_store_url(text)
    except Unreadable as error:
        raise CommandFailed(f"URL: {error}", USAGE) from None
    store = open_store(url)
    folders = store.folders()
    if "partition-0" in folders:
        return Archive(store)
    below = [Archive(open_store(f"{url}/{name}")) for name in folders if Archive.NAME.fullmatch(name)]
    archives = [archive for archive in below if "partition-0" in archive.store.folders()]
    if not archives:
        here = Archive(store)
        for archive in (here, *below):
            archive.check_listing()
        raise CommandFailed(f"there is no backup at {url}{here.as_listed}", NOT_FOUND)
    if len(archives) > 1:
        urls = "".join(f"\n  {describe_archive(archive)}" for archive in archives)
        problem = f"{url} holds an archive for each cluster that was founded or restored with it, named by that time"
        raise CommandFailed(f"{problem}; pass one of these URLs:{urls}", USAGE)
    return archives[0]


def warn_of_fresh_start(archive: Archive) -> None:
    if archive.has_unaccepted_fresh_start():
        warn(f"{archive.url} {STARTED_EMPTY}", started_empty=True)


def result_document(archive: Archive, restored: Restored) -> dict[str, Any]:
    return {
        "archive": archive.url,
        "groups": [{"name": group_name(group.number), **asdict(group)} for group in restored.groups],
        "damaged": restored.damaged,
        "failed_listing": restored.failed_listing or None,
        "complete_until_ms": restored.complete_until_ms,
        "missing": restored.missing,
        "running_invocations": restored.running,
        "kafka": [document_of(bookmarks) for bookmarks in restored.bookmarks],
    }


def founding_settings(config: Config) -> dict[str, Any]:
    """Return the other settings with which the node of a new data directory must start, as members of a document."""
    return {"node": config.node.name, "new_cluster": config.node.cluster, "public_logs": config.log.public_logs}


def print_groups(restored: Restored) -> None:
    if restored.failed_listing:
        warn(restored.failed_listing)
    rows = [
        [
            group_name(group.number),
            f"{group.index:,}",
            format_time(group.time_ms) if group.time_ms else "empty",
            "" if group.waits_for is None else f"its next entry depends on a later one of partition {group.waits_for}",
        ]
        for group in restored.groups
    ]
    print_table(["group", "last entry>", "as of", "note"], rows, empty="no groups")
    for group in restored.groups:
        if group.has_unknown_times:
            click.echo(
                f"INEXACT: the times of some records are unknown, so {group_name(group.number)} may have records from "
                "after the requested time, or lack some from before it"
            )
    for line in restored.missing:
        click.echo(printable(f"INCOMPLETE: {line}"))
    if restored.complete_until_ms:
        click.echo(f"complete up to {format_time(restored.complete_until_ms)}")
    elif not restored.missing:
        click.echo("the archive has no record, so the loss of a group's last objects would not show")


def _print_next_steps(config: Config, restored: Restored) -> None:
    node = config.node
    click.echo(
        f"""
next:
  1. Make sure that no node of the old cluster runs.
  2. Start this node with node.name={node.name}, node.cluster={node.cluster}, node.partitions={node.partitions} and \
log.public_logs={config.log.public_logs}.
     Start any other nodes on empty data directories; they receive the data from this one.
  3. The cluster is paused. Cancel the invocations that were undone after the restored time, such as refunded orders,
     or they go on. Then run `holdfast cluster resume` to start invocations, timers and schedules.

after that:
  - Calls that were accepted after the restored time are lost; clients must send them again, unless they were undone.
  - Steps that ran after that time run again ({restored.running:,} invocations were running).
  - Outbox sources continue with the rows that are in their tables now. Rows that were delivered after that time have
    been deleted there, and are not delivered again.
  - Kafka readers go back to the offsets below, and send the records since that time again. To skip those records
    instead, reset the consumer group's offsets before you start its readers."""
    )
    if not restored.bookmarks:
        click.echo("      (the backup has no Kafka offsets)")
    for bookmarks in restored.bookmarks:
        for each in bookmarks.bookmarks:
            line = f"{bookmarks.subscription}: {each.topic}, partition {each.partition}: offset {each.offset}"
            click.echo(f"      {printable(line)}")


def _until_ms(until: datetime | float | None) -> int | None:
    if until is None:
        return None
    until_ms = (
        round(until.timestamp() * 1_000) if isinstance(until, datetime) else wall_clock_ms() - round(until * 1_000)
    )
    if until_ms > wall_clock_ms() + CLOCK_SKEW_MS_MAX:
        raise CommandFailed(f"--until {until} is in the future; omit it to restore the latest state", USAGE)
    return until_ms


def _archived_settings(archive: Archive) -> dict[str, int]:
    """Return the settings that the archive determines."""
    contents = read_contents(archive)
    return {"node.partitions": contents.manifest.partitions, "log.public_logs": contents.public_logs}


def check_partitions(partitions: int, wanted: int | None) -> None:
    """Raise CommandFailed if ``--partitions`` names a number that a cluster with ``partitions`` can't get."""
    if wanted is not None and (problem := count_problem(partitions, wanted)):
        raise CommandFailed(f"--partitions {wanted}: {problem}", USAGE)


def _check_settings(config: Config, archived: dict[str, int], wanted: int | None) -> None:
    partitions, logs = archived["node.partitions"], archived["log.public_logs"]
    if wanted is None and config.node.partitions != partitions:
        problem = f"node.partitions is {config.node.partitions}, but the backup has {partitions}"
        raise CommandFailed(f"{problem}; to multiply that number, pass --partitions", USAGE)
    if config.log.public_logs < logs:
        raise CommandFailed(f"log.public_logs is {config.log.public_logs}, but the backup has {logs}", USAGE)
    if (first := min(parse_members(config.cluster.nodes), default=config.node.name)) != config.node.name:
        raise CommandFailed(f"restore only on the node whose name sorts first, {first}; the others start empty", USAGE)
    if config.cluster.join:
        raise CommandFailed("cluster.join is set, but the restored node founds a cluster: set cluster.nodes", USAGE)


def shown_or_logged(progress: Progress, *, each_step: bool) -> Callable[[str], None]:
    """Return a function that shows progress on a terminal, and otherwise writes a line every few seconds.

    With ``each_step`` it also writes the first text of each kind, as told by the words before its first number.
    """
    printed_at, printed_step = time.monotonic(), ""

    def show(text: str) -> None:
        nonlocal printed_at, printed_step
        progress.show(text)
        step = re.split(r"\d", text, maxsplit=1)[0] if each_step else ""
        if step != printed_step or time.monotonic() - printed_at >= PROGRESS_LINE_SECONDS:
            printed_at, printed_step = time.monotonic(), step
            progress.log(text)

    return show
