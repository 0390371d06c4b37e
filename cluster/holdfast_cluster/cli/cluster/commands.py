"""``holdfast cluster``: look at the cluster and change it."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

import click

from holdfast_cluster.admin.documents import document_of
from holdfast_cluster.cli.cluster.maintenance import snapshot, trim, verify
from holdfast_cluster.cli.cluster.tables import NODE_COLUMNS, finding_lines, node_row, state_words, summary
from holdfast_cluster.cli.common.connection import Connection, connect
from holdfast_cluster.cli.common.dry_run import found_node, found_partition, would
from holdfast_cluster.cli.common.failure import FAILED, UNAVAILABLE, CommandFailed
from holdfast_cluster.cli.common.options import confirmed, connected, is_preview, previewed, timeout_option
from holdfast_cluster.cli.common.output import Progress, advice, print_fields, print_json, print_table

if TYPE_CHECKING:
    import threading

    from holdfast_cluster.cli.cluster.local import LocalCluster
    from holdfast_proto import admin_pb2 as pb

DATA_DIR = ".holdfast-cluster"
LOOK_SECONDS = 1.0


waiting = timeout_option("How long to wait until it is done; 0: do not wait. It continues in any case.")


@click.group()
def cluster() -> None:
    """Inspect and change the cluster.

    \b
    Examples:
      holdfast cluster up --nodes 3
      holdfast cluster status
      holdfast cluster drain node-3
    """


cluster.add_command(snapshot)
cluster.add_command(trim)
cluster.add_command(verify)


@cluster.command(short_help="Show the cluster's health and problems.")
@connected
def status(address: str, as_json: bool) -> None:
    """Show whether the cluster is healthy, what is wrong, and what it is doing to recover.

    Works on any node. Exit code 1 when something does not work.

    \b
    Example:
      holdfast cluster status
    """
    from holdfast_proto import admin_pb2 as pb

    with connect(address) as node:
        answer = node.cluster_status()
    if as_json:
        print_json(document_of(answer))
    else:
        print_fields([("cluster", answer.cluster), ("now", summary(answer)), ("coordinator", answer.controller),
                      ("replication", str(answer.replication))])  # fmt: skip
        print_table(NODE_COLUMNS, [node_row(each) for each in answer.nodes], empty="no node has announced itself yet")
        click.echo()
        for line in finding_lines(answer):
            click.echo(line)
    if any(finding.severity == pb.Finding.ERROR for finding in answer.findings):
        raise SystemExit(1)


@cluster.command(short_help="Write the configuration of the first nodes.")
@click.argument("nodes", metavar="NAME=HOST[:PORT]...", nargs=-1, required=True)
@click.option("--directory", "-d", metavar="DIRECTORY", default=".", help="Where the files go.  [default: here]")
@click.option("--name", metavar="TEXT", help="Name of the cluster; by default a unique one is generated.")
@click.option("--partitions", type=int, default=8, show_default=True, help="Can't be changed later.")
@click.option("--replication", type=int, default=3, show_default=True, help="Replicas per partition.")
@click.option("--secrets", metavar="DIRECTORY", help="Where the nodes will find certificates and tokens.  [default: "
              "/etc/holdfast; on 127.0.0.1 they need none]")  # fmt: skip
@click.option("--insecure", is_flag=True, help="No certificates or tokens; only for a network that you control.")
@previewed
def init(
    nodes: tuple[str, ...], directory: str, name: str | None, partitions: int, replication: int,
    secrets: str | None, insecure: bool,
) -> None:  # fmt: skip
    """Bootstrap a cluster: write a configuration file for each initial node.

    HOST is where other nodes reach the node; PORT is for node-to-node traffic only (5122). Start each node with its
    file; the cluster works once all of them have started. Nodes added later need no such file, see cluster.join. Nodes
    on the same HOST serve clients on the three ports below PORT, and keep their data in NAME-data.

    \b
    Examples:
      holdfast cluster init node-1=10.0.0.1 node-2=10.0.0.2 node-3=10.0.0.3 --partitions 16
      holdfast cluster init a=127.0.0.1:7003 b=127.0.0.1:7013 c=127.0.0.1:7023 -d local
    """
    from pathlib import Path

    from holdfast_cluster.cli.cluster.init import parse_nodes, write_files

    paths = write_files(
        Path(directory), parse_nodes(nodes), cluster=name, partitions=partitions, replication=replication,
        secrets_dir=secrets, insecure=insecure, dry_run=is_preview(),
    )  # fmt: skip
    if is_preview():
        would(f"write {', '.join(map(str, paths))}", as_json=False)
        return
    click.echo("start each node on its machine:")
    for path in paths:
        click.echo(f"  holdfast server --config {path}")


@cluster.command(short_help="Move all replicas off a node.")
@click.argument("node")
@previewed
@connected
@waiting
def drain(node: str, address: str, as_json: bool, timeout_s: float | None) -> None:
    """Move all replicas off a node, so that it can be stopped permanently.

    Its partitions move to other nodes one step at a time, while calls continue. Afterwards stop and remove it, or
    return it to service with `holdfast cluster add`.

    \b
    Examples:
      holdfast cluster drain node-3
      holdfast cluster drain node-3 --timeout 0
    """
    from holdfast_proto import admin_pb2 as pb

    with connect(address) as there:
        if is_preview():
            found = found_node(there.cluster_status(), node)
            would(
                f"move the {found.keeps} partitions that {node} keeps to other nodes", as_json, partitions=found.keeps
            )
            return
        set_state(there, node, pb.ClusterNode.DRAINING)
        done = f"{node} keeps no partition any more: stop it, then `holdfast cluster remove {node}`"
        follow(there, still_kept(node), done=done, timeout_s=timeout_s, as_json=as_json)


@cluster.command(short_help="Let a node join or rejoin.")
@click.argument("node")
@previewed
@connected
def add(node: str, address: str, as_json: bool) -> None:
    """Admit a node: a new one, or one that was drained or removed.

    If nodes authenticate with certificates, a node can't join without this; run it before or after starting the node
    with cluster.join. On an open network a new node needs no command.

    \b
    Example:
      holdfast cluster add node-4
    """
    from holdfast_proto import admin_pb2 as pb

    if is_preview():
        with connect(address) as there:
            known = {each.name: state_words(each) for each in there.cluster_status().nodes}
        would(f"let {node} take part, which is {known.get(node, 'not known yet')}", as_json, node=node)
        return
    _change_state(
        address, node, pb.ClusterNode.ACTIVE, as_json, f"{node} may take part, and gets its share when it is there"
    )


@cluster.command(short_help="Remove a drained or lost node.")
@click.argument("node")
@click.option("--force", is_flag=True, help="The node and its replicas are permanently lost.")
@confirmed
@previewed
@connected
def remove(node: str, force: bool, yes: bool, address: str, as_json: bool) -> None:
    """Remove a node that was drained and stopped, or that is lost.

    \b
    Examples:
      holdfast cluster remove node-3
      holdfast cluster remove node-3 --force --yes
    """
    from holdfast_proto import admin_pb2 as pb

    if is_preview():
        with connect(address) as there:
            found = found_node(there.cluster_status(), node)
        if found.keeps and not force:
            raise CommandFailed(f"would be refused: {node} keeps {found.keeps} partitions; drain it first", FAILED)
        would(f"remove {node}, which keeps {found.keeps} partitions", as_json, node=node, partitions=found.keeps)
        return
    if force and not yes and not click.confirm(f"Remove {node}, even if it keeps partitions?", err=True):
        raise SystemExit(1)
    _change_state(address, node, pb.ClusterNode.REMOVED, as_json, f"{node} is removed", force=force)


def _change_state(address: str, node: str, state: int, as_json: bool, done: str, *, force: bool = False) -> None:
    with connect(address) as there:
        set_state(there, node, state, force=force)
        follow(there, lambda _: "", done=done, timeout_s=None, as_json=as_json)


@cluster.command()
@click.argument("partition", type=int)
@click.argument("node", required=False)
@previewed
@connected
@waiting
def transfer(partition: int, node: str | None, address: str, as_json: bool, timeout_s: float | None) -> None:
    """Make NODE the leader of a partition. NODE must hold a replica of it.

    Leadership stays there, regardless of balance, until NODE drains or is lost. Without NODE the cluster chooses the
    leader again.

    \b
    Examples:
      holdfast cluster transfer 2 node-1
      holdfast cluster transfer 2
    """
    from holdfast_proto import admin_pb2 as pb

    with connect(address) as there:
        if is_preview():
            found = found_partition(there.cluster_status(), partition)
            if node and node not in [replica.node for replica in found.replicas]:
                raise CommandFailed(f"would be refused: {node} does not keep partition {partition}", FAILED)
            what = f"have {node} lead partition {partition}" if node else f"balance who leads partition {partition}"
            would(f"{what}, which {found.leader or 'nobody'} leads", as_json, partition=partition, leader=found.leader)
            return
        request = pb.PlacePartitionRequest(partition=partition, leader=node or "", balance=node is None)
        there.ask(there.admin.PlacePartition, request)
        done = f"{node} leads partition {partition}" if node else f"who leads partition {partition} is balanced again"
        left = not_led_by(partition, node) if node else lambda _: ""
        follow(there, left, done=done, timeout_s=timeout_s, as_json=as_json)


@cluster.command()
@click.argument("partition", type=int)
@click.argument("source", metavar="FROM")
@click.argument("target", metavar="TO")
@previewed
@connected
@waiting
def move(partition: int, source: str, target: str, address: str, as_json: bool, timeout_s: float | None) -> None:
    """Move a partition's replica from node FROM to node TO.

    FROM drops its replica only after TO has caught up.

    \b
    Example:
      holdfast cluster move 2 node-1 node-4
    """
    from holdfast_proto import admin_pb2 as pb

    with connect(address) as there:
        if is_preview():
            status = there.cluster_status()
            kept_by = [replica.node for replica in found_partition(status, partition).replicas]
            found_node(status, target)
            if source not in kept_by or target in kept_by:
                raise CommandFailed(f"would be refused: partition {partition} is kept by {', '.join(kept_by)}", FAILED)
            what = f"have partition {partition} kept by {target} instead of {source}"
            would(what, as_json, partition=partition, kept_by=kept_by)
            return
        request = pb.PlacePartitionRequest(partition=partition, source=source, target=target)
        there.ask(there.admin.PlacePartition, request)
        done = f"partition {partition} is kept by {target} instead of {source}"
        follow(there, not_moved(partition, source, target), done=done, timeout_s=timeout_s, as_json=as_json)


@cluster.command()
@click.option("--replication", type=click.IntRange(1), help="Replicas per partition.")
@previewed
@connected
@waiting
def configure(replication: int | None, address: str, as_json: bool, timeout_s: float | None) -> None:
    """Show or change cluster-wide settings.

    Raising replication copies partitions to nodes that lack them; lowering it drops replicas. This happens step by
    step, while calls continue. Also set cluster.replication in the nodes' configuration: it applies again if all nodes
    ever lose the cluster metadata.

    \b
    Examples:
      holdfast cluster configure
      holdfast cluster configure --replication 5
    """
    from holdfast_proto import admin_pb2 as pb

    with connect(address) as there:
        if replication is not None and is_preview():
            now = there.cluster_status().replication
            would(f"keep each partition on {replication} nodes instead of {now}", as_json, replication=now)
            return
        if replication is not None:
            there.ask(there.admin.ConfigureCluster, pb.ConfigureClusterRequest(replication=replication))
            done = f"replication is {replication}, and all partitions have followed"
            if (there_are := active_nodes(there.cluster_status())) < replication:
                done = f"replication is {replication}, but only {there_are} can keep partitions now: start more nodes"
            follow(there, not_kept_by(replication), done=done, timeout_s=timeout_s, as_json=as_json)
            return
        status = there.cluster_status()  # for whoever may only look
        if as_json:
            print_json({"replication": status.replication})
        else:
            print_fields([("replication", str(status.replication))])


@cluster.command(short_help="Run a cluster on this machine.")
@click.option("--nodes", type=click.IntRange(1, 9), default=3, show_default=True, help="Number of nodes.")
@click.option(
    "--data-dir", metavar="DIRECTORY", default=DATA_DIR, show_default=True, help="Data and logs of all nodes."
)
@click.option(
    "--port-base", type=click.IntRange(1, 65_000), default=8080, show_default=True,
    help="The first node listens on N (HTTP), N+1 (gRPC), N+2 (admin); the next on N+10 and so on.",
)  # fmt: skip
@click.option("--set", "settings", multiple=True, metavar="SECTION.NAME=VALUE", help="Any setting; repeatable.")
def up(nodes: int, data_dir: str, port_base: int, settings: tuple[str, ...]) -> None:
    """Run a cluster on this machine, one process per node, and show its state until Ctrl-C.

    For development. A node that exits, or that you kill to see what happens, is restarted after a few seconds. The data
    is kept: run the same command again to continue with it.

    \b
    Examples:
      holdfast cluster up
      holdfast cluster up --nodes 5 --port-base 9000 --set node.partitions=8
    """
    import signal
    import threading
    from pathlib import Path

    from holdfast_cluster.cli.cluster.local import LocalCluster, NodeRefused

    directory = Path(data_dir)
    directory.mkdir(parents=True, exist_ok=True)
    (directory / ".gitignore").write_text("*\n")
    stop = threading.Event()
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda *_: stop.set())
    local = LocalCluster(directory, nodes, port_base, settings)
    first = f"http://127.0.0.1:{port_base} (calls), 127.0.0.1:{port_base + 1} (gRPC)"
    click.echo(f"{nodes} nodes, the first on {first}; data and logs in {directory}; Ctrl-C stops them", err=True)
    try:
        local.start()
        _show(local, stop)
    except NodeRefused as refusal:
        raise CommandFailed(str(refusal), FAILED) from refusal
    finally:
        click.echo("stopping the nodes, one after the other", err=True)
        local.stop()


def _show(local: LocalCluster, stop: threading.Event) -> None:
    from contextlib import ExitStack

    from holdfast_cluster.cli.cluster.top import LiveCluster

    with ExitStack() as stack:
        connections = [stack.enter_context(connect(node.grpc)) for node in local.nodes]
        live = stack.enter_context(LiveCluster(full_screen=False))
        while not stop.is_set():
            above = local.look()
            live.show(_ask_any(connections), above)
            stop.wait(LOOK_SECONDS)


def _ask_any(connections: Sequence[Connection]) -> pb.ClusterStatus | None:

    for node in connections:
        try:
            status = node.cluster_status()
        except CommandFailed:
            continue  # the next one may answer
        return status
    return None


CHANGE_SECONDS = 0.5
"""Between two looks at a change that is under way."""


def set_state(node: Connection, name: str, state: int, *, force: bool = False) -> None:
    from holdfast_proto import admin_pb2 as pb

    request = pb.SetNodeStateRequest(node=name, state=state, force=force)  # type: ignore[arg-type]
    node.ask(node.admin.SetNodeState, request)


def follow(
    node: Connection, left: Callable[[pb.ClusterStatus], str], *, done: str, timeout_s: float | None, as_json: bool
) -> None:
    """Until ``left`` finds nothing any more; it says what is still to do. Without ``timeout_s`` as long as it takes,
    with 0 not at all. Raises CommandFailed."""

    deadline = time.monotonic() + timeout_s if timeout_s is not None else None
    with Progress() as progress:
        while words := left(status := node.cluster_status()):
            if timeout_s == 0:
                done = f"{words}; it continues, `holdfast cluster status` shows it"
                break
            if deadline is not None and time.monotonic() > deadline:
                raise CommandFailed(f"{words}; it continues, `holdfast cluster status` shows it", UNAVAILABLE)
            progress.show(words)
            time.sleep(CHANGE_SECONDS)
    if as_json:
        print_json(document_of(status))
    else:
        click.echo(advice(done))


def still_kept(name: str) -> Callable[[pb.ClusterStatus], str]:
    def left(status: pb.ClusterStatus) -> str:
        kept = next((node.keeps for node in status.nodes if node.name == name), 0)
        return f"{name} still keeps {kept} of {len(status.partitions)} partitions" if kept else ""

    return left


def active_nodes(status: pb.ClusterStatus) -> int:
    from holdfast_proto import admin_pb2 as pb

    return sum(node.state == pb.ClusterNode.ACTIVE for node in status.nodes)


def not_kept_by(nodes: int) -> Callable[[pb.ClusterStatus], str]:
    """By all, when there are fewer."""

    def left(status: pb.ClusterStatus) -> str:
        wanted = min(nodes, active_nodes(status))
        kept = [
            sum(replica.voter for replica in each.replicas) == len(each.replicas) == wanted
            for each in status.partitions
        ]
        if status.replication == nodes and all(kept):
            return ""
        return f"{sum(kept)} of {len(kept)} partitions are kept by {wanted} nodes"

    return left


def not_led_by(partition: int, name: str) -> Callable[[pb.ClusterStatus], str]:
    def left(status: pb.ClusterStatus) -> str:
        found = status.partitions[partition]
        return "" if found.leader == name else _waits(found, f"{found.leader or 'nobody'} leads it")

    return left


def not_moved(partition: int, there: str, to: str) -> Callable[[pb.ClusterStatus], str]:
    def left(status: pb.ClusterStatus) -> str:
        found = status.partitions[partition]
        voters = {replica.node for replica in found.replicas if replica.voter}
        return "" if to in voters and there not in voters else _waits(found, f"{to} gets the data")

    return left


def _waits(partition: pb.Partition, otherwise: str) -> str:
    return f"partition {partition.partition}: {partition.going_on or otherwise}"
