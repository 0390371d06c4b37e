"""``holdfast cluster finish-upgrade``, and the lines of ``cluster status`` about an unfinished upgrade."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from holdfast_cluster.admin.documents import document_of
from holdfast_cluster.cli.common.connection import connect
from holdfast_cluster.cli.common.dry_run import print_dry_run
from holdfast_cluster.cli.common.failure import CommandFailed
from holdfast_cluster.cli.common.options import client_options, dry_run_option, is_dry_run
from holdfast_cluster.cli.common.output import advice, print_json, printable
from holdfast_proto.version import PREVIOUS_VERSION, VERSION

if TYPE_CHECKING:
    from holdfast_proto import admin_pb2 as pb


@click.command("finish-upgrade", short_help="Give up the way back to the previous data format.")
@dry_run_option
@client_options
def finish_upgrade(address: str, as_json: bool) -> None:
    """Let an upgraded cluster use this release's data format. This can't be undone.

    Until then, nodes and workers can go back to the release that `holdfast cluster status` names, and any changes that
    it lists wait. An upgrade also finishes by itself, after the time that upgrade.finish_after sets.

    Every node must be connected and on a later release; otherwise the command names the others, and changes nothing.
    --dry-run makes only this check. Repeating the command is safe. An upgrade that keeps the format needs no finish.

    For scripts, `holdfast cluster status --json` has the member `upgrade`. Its `phase` is `rolling` until all nodes are
    upgraded, `reversible` during the rollback period, and then `finishing` and `finished`. It is `unknown` while
    partition 0 has no leader.

    \b
    Examples:
      holdfast cluster finish-upgrade --dry-run
      holdfast cluster finish-upgrade
    """
    from holdfast_proto import admin_pb2 as pb

    with connect(address) as node:
        response = node.rpc(node.admin.FinishUpgrade, pb.FinishUpgradeRequest(dry_run=is_dry_run()))
        if not response.changed and (upgrade := upgrade_of(node.cluster_status(with_releases=True))).older_nodes:
            raise CommandFailed(upgrade.summary)
    if is_dry_run():
        effect = "finish the upgrade" if response.changed else "change nothing, because no upgrade is unfinished"
        print_dry_run(effect, as_json, changed=response.changed)
    elif as_json:
        print_json(document_of(response))
    elif response.changed:
        click.echo(f"the upgrade is finished; release {PREVIOUS_VERSION} can no longer open the data")
    else:
        click.echo("the cluster already uses the data format of its nodes' release")


def upgrade_of(status: pb.ClusterStatus) -> pb.UpgradeStatus:
    """Return the state of the upgrade. A node of the previous release reports its own, even beside upgraded nodes."""
    from holdfast_proto import admin_pb2 as pb

    older = [each.name for each in status.nodes if each.release == PREVIOUS_VERSION]
    is_mixed = older and any(each.release == VERSION for each in status.nodes)
    if not is_mixed or status.upgrade.phase != pb.UpgradeStatus.FINISHED:
        return status.upgrade
    return pb.UpgradeStatus(
        phase=pb.UpgradeStatus.ROLLING,
        data_format=status.upgrade.data_format,
        previous_release=PREVIOUS_VERSION,
        older_nodes=older,
        summary=f"Release {PREVIOUS_VERSION} can still open the data. The finish needs every node on {VERSION}, "
        f"so upgrade {', '.join(older)}.",
    )


def print_unfinished_upgrade(upgrade: pb.UpgradeStatus) -> None:
    if upgrade.phase != upgrade.FINISHED:
        click.echo(printable(advice(upgrade.summary)))
        if upgrade.waiting_changes:
            click.echo("Waiting for the finish:")
        for change in upgrade.waiting_changes:
            click.echo(printable(f"  - {change}"))
        click.echo()
