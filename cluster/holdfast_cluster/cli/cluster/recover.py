"""``holdfast cluster recover``

Partitions may be recovered to different times, so the report also lists the messages between them that one side has
lost.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

import click
import msgspec

from holdfast_cluster.cli.common.confirmation import confirm
from holdfast_cluster.cli.common.failure import FAILED, USAGE, CommandFailed
from holdfast_cluster.cli.common.options import dry_run_option, is_dry_run, yes_option
from holdfast_cluster.cli.common.output import Progress, print_json, print_table, printable, warn
from holdfast_cluster.core.troubles.remedies import remedy_for_lost_deployment
from holdfast_proto.names.identifiers import encode_invocation_id
from holdfast_proto.notation.remedy import as_command
from holdfast_proto.system.wall_clock import wall_clock_ms

if TYPE_CHECKING:
    from holdfast_cluster.core.config.config import Config
    from holdfast_cluster.core.recovery.rebuild import Recovered
    from holdfast_partition_processor.machine.repair import Repairs

MAY_BE_LOST = """
what may be lost:
  - Everything that only the lost nodes had, even if it was acknowledged: calls, results, state, records of public logs,
    and, in partition 0, deployments, limits and service settings. Steps whose results are lost run again.
  - Delivered outbox rows, which the app must write again. Kafka readers send lost records again by themselves.
  - The replication factor, drained nodes and chosen leaders; cluster.replication applies again."""
NOTHING_IS_LOST = """
The directories have a majority of each group, so everything that their cluster acknowledged is kept. Steps that were
running when it stopped run again. Drained nodes and chosen leaders are forgotten; cluster.replication applies again.
"""


@click.command(short_help="Rebuild after losing a majority, or repartition.")
@click.argument("directories", metavar="SURVIVING_DIRECTORY...", nargs=-1, required=True)
@click.option("--data-dir", metavar="DIRECTORY", help="The new node's data directory (node.data_dir); must be empty.")
@click.option(
    "--config", "-c", "config_file", metavar="FILE", help="The new node's TOML file, with a new node.cluster."
)
@click.option("--set", "settings", multiple=True, metavar="SECTION.NAME=VALUE", help="Override a setting; repeatable.")
@click.option("--accept-lost-partitions", "accept_lost", is_flag=True,
              help="Start partitions and public logs that have no surviving replica empty.")  # fmt: skip
@click.option("--partitions", type=int, metavar="N",
              help="Repartition a stopped cluster: N is a multiple of its number (node.partitions).")  # fmt: skip
@click.option("--json", "as_json", is_flag=True, help="Print one JSON document.")
@yes_option
@dry_run_option
def recover(
    directories: tuple[str, ...], data_dir: str | None, config_file: str | None, settings: tuple[str, ...],
    accept_lost: bool, partitions: int | None, as_json: bool, yes: bool,
) -> None:  # fmt: skip
    """Rebuild a cluster that has lost a majority of its disks, from the data directories that survived.

    Stop all nodes, bring the surviving directories to one machine, and run this there with the settings of the node
    whose name sorts first, and a new node.cluster. The other nodes start empty. The command takes the most recent
    replica of each partition, shows what may be lost, and asks before it finishes. The surviving directories are only
    marked, and an interrupted recovery can be run again. The cluster starts paused. --dry-run recovers into a temporary
    directory (TMPDIR) and deletes it.

    With --partitions it multiplies the number of partitions of a stopped cluster or a single node. Pass the directories
    of all nodes; it refuses if anything could be lost. All ids stay valid, and the cluster may keep its name.

    \b
    Examples:
      holdfast cluster recover /var/lib/holdfast.old --config /etc/holdfast.toml --data-dir /var/lib/holdfast --dry-run
      holdfast cluster recover node-1 node-4 --data-dir new --set node.cluster=shop-2
      holdfast cluster recover holdfast-data --data-dir holdfast-data-16 --partitions 16
    """
    import asyncio
    from tempfile import TemporaryDirectory

    from holdfast_cluster.cli.node.config import load_config
    from holdfast_cluster.cli.node.restore import founding_settings, shown_or_logged
    from holdfast_cluster.core.recovery.rebuild import check_not_replaced, check_settings, rebuild, retire
    from holdfast_cluster.core.recovery.survivors import open_survivors
    from holdfast_log.node.founding import check_empty, new_directory
    from holdfast_log.node.succession import SUCCESSOR

    if as_json and not (yes or is_dry_run()):
        raise click.UsageError("--json can't ask for confirmation: add --yes or --dry-run")
    repartitions = partitions is not None
    if repartitions and accept_lost:
        raise click.UsageError("recover with --accept-lost-partitions first, then repartition the result")
    with _reporting_errors(), open_survivors([Path(each) for each in directories]) as survivors:
        defaults = {
            "node.name": survivors.directories[0].identity.node.partition("+")[0],
            "node.cluster": survivors.cluster,
            "node.partitions": survivors.partitions or 1,
            "log.public_logs": survivors.public_logs or 1,
        }
        if partitions is not None:
            _check_partitions(survivors.partitions, partitions)
            defaults["node.name"] = min(each.identity.node.partition("+")[0] for each in survivors.directories)
        flags = {"node.data_dir": data_dir, "node.partitions": partitions}
        config = load_config(
            config_file, port_base=None, log_level=None, settings=settings, flags=flags, defaults=defaults
        )
        check_settings(survivors, config, repartitions=repartitions)
        divided = f", with {partitions} partitions instead of {survivors.partitions}" if repartitions else ""
        target = Path(config.node.data_dir)
        check_empty(target)
        if repartitions:
            check_not_replaced(survivors, target)
        with TemporaryDirectory(prefix="holdfast-recover-") if is_dry_run() else new_directory(target) as directory:
            with Progress() as progress:
                show = shown_or_logged(progress, each_step=repartitions)
                recovered = asyncio.run(
                    rebuild(
                        survivors,
                        config,
                        Path(directory),
                        accept_lost=accept_lost,
                        now_ms=wall_clock_ms(),
                        progress=show,
                    )
                )
            if not as_json:
                _print_findings(recovered, repartitions=repartitions)
            if not is_dry_run():
                question = f"Replace cluster {survivors.cluster!r} with {config.node.cluster!r}{divided}?"
                if not yes:
                    confirm(question, declined="the recovery was not confirmed; the surviving data is unchanged")
                # The directory is durable, but counts as unfinished until the survivors are marked.
                for warning in retire(survivors, config.node.cluster):
                    warn(warning)
    marks = [str(each.path / SUCCESSOR) for each in survivors.directories]
    if as_json:
        result = {"data_dir": config.node.data_dir, "partitions": partitions or survivors.partitions}
        settings_and_marks = founding_settings(config) | {"marks": [] if is_dry_run() else marks}
        print_json(msgspec.to_builtins(recovered) | result | settings_and_marks | {"dry_run": is_dry_run()})
    elif is_dry_run():
        click.echo(
            printable(f"would recover cluster {survivors.cluster} as {config.node.cluster} in {target}{divided}")
        )
    else:
        _print_next_steps(config, divided)
        click.echo(printable(f"to go back before you resume, stop the new cluster and delete {', '.join(marks)}"))


def _check_partitions(partitions: int, wanted: int) -> None:
    from holdfast_cluster.cli.node.restore import check_partitions

    if not partitions:
        raise CommandFailed(f"--partitions {wanted}: the cluster has only public logs, and no partitions", USAGE)
    if wanted == partitions:
        raise CommandFailed(f"--partitions {wanted}: the cluster has that many already", USAGE)
    check_partitions(partitions, wanted)


@contextmanager
def _reporting_errors() -> Iterator[None]:
    from holdfast_cluster.core.recovery.survivors import RecoveryRefused
    from holdfast_log.types import LogError
    from holdfast_partition_processor.model.log_encoding import UnknownCommand
    from holdfast_partition_processor.tables.errors import StoreError

    try:
        yield
    except (RecoveryRefused, LogError, StoreError, UnknownCommand, OSError) as error:
        raise CommandFailed(str(error), FAILED, "correct the cause, and run the command again") from error


def _print_findings(recovered: Recovered, *, repartitions: bool) -> None:
    from holdfast_cluster.admin.display import format_time

    for warning in recovered.warnings:
        warn(warning)
    rows = [
        [
            group.name,
            group.node or "LOST: starts empty",
            f"{group.last_index:,}" if group.node else "",
            format_time(group.time_ms) if group.time_ms else "",
        ]
        for group in recovered.groups
    ]
    print_table(["group", "replica of", "last entry>", "last change"], rows, empty="no groups")
    if repartitions:
        click.echo(NOTHING_IS_LOST)
        return
    click.echo(MAY_BE_LOST)
    if recovered.repairs is not None:
        click.echo("\nbetween the partitions:")
        for line in list(_describe(recovered.repairs)) or ["No message is missing on either side."]:
            click.echo(printable(f"  - {line}"))
    click.echo()


def _describe(repairs: Repairs) -> Iterator[str]:
    for lost in repairs.lost:
        count = "1 message" if lost.at_most == 1 else f"1 to {lost.at_most:,} messages"
        yield f"Partition {lost.target} has lost {count} from partition {lost.source}; callers may wait forever."
    for source in repairs.uncounted:
        yield f"Messages from partition {source} may be lost; the earlier release that wrote it did not count them."
    for each in repairs.forgotten:
        count = f"{each.at_least:,} or more messages"
        yield f"Partition {each.source} has forgotten {count} that it sent, and may send them again."
    for deployment, count_paused in sorted(repairs.unknown_deployments.items()):
        remedy = remedy_for_lost_deployment(deployment, repairs.left_paused.get(deployment, ()))
        yield (
            f"Deployment {deployment} is lost; invocations paused because of it: {count_paused:,}. Register its app "
            f"again, then run `{as_command(remedy)}`."
        )
    for service, unfinished in sorted(repairs.unknown_services.items()):
        yield f"Service {service} is not registered, but has unfinished invocations ({unfinished:,}); register its app."
    for name in repairs.schedules:
        yield f"Schedule {name} was lost, and is created again from its code."
    for holder in repairs.displaced:
        yield (
            f"Invocation {encode_invocation_id(holder.id)} is paused: it has gone back to holding a permit of "
            f"the limit {holder.limit}, which another has by now. Cancel it, or resume it when the other is done."
        )


def _print_next_steps(config: Config, divided: str) -> None:
    node = config.node
    settings = f"node.name={node.name}, node.cluster={node.cluster}, node.partitions={node.partitions}"
    click.echo(printable(f"recovered into {node.data_dir}{divided}; next:"))
    click.echo(
        f"""  1. Start this node with {settings} and log.public_logs={config.log.public_logs}.
  2. The cluster is paused. Inspect it, then run `holdfast cluster resume` to start invocations, timers and schedules.
  3. Start further nodes on empty data directories, with node.cluster={node.cluster} and \
node.partitions={node.partitions}.
     Until they have caught up, keep the old directories: the new one is the only replica."""
    )
