"""Sets up what a node of any role needs to be part of a cluster: the *fabric* (its connections to the other nodes), its
replicated log, and the coordination that tracks the members.

A *generation* distinguishes a cluster restored from a backup from its earlier self; nodes of different generations
never connect. A cluster rebuilt after the loss of a majority is the *successor* of the old one, whose nodes must stop.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path

import msgspec

from holdfast_cluster.core.config.addresses import ClientAddresses
from holdfast_cluster.core.config.config import Config, NodeConfig
from holdfast_cluster.core.config.rules import parse_members
from holdfast_cluster.core.coordination.changes import Announce, Found
from holdfast_cluster.core.coordination.coordination import Coordination
from holdfast_cluster.core.coordination.metadata import Addresses, NodeState, format_location
from holdfast_cluster.core.routing.catalog_cache import CatalogCache
from holdfast_cluster.core.routing.links import Channel, Links
from holdfast_cluster.core.routing.remote_node import RemoteNodes
from holdfast_cluster.core.routing.router import Router
from holdfast_cluster.node.host.descriptors import Shares, open_files_max
from holdfast_cluster.node.host.start_failure import cannot_listen
from holdfast_cluster.node.peer_addresses import PeerAddresses
from holdfast_cluster.node.processes.layout import ProcessLayout
from holdfast_log.network.hello import Hello
from holdfast_log.network.transport import AddressSource
from holdfast_log.network.transport_grpc import GrpcTransport
from holdfast_log.network.transport_network import NetworkTransport
from holdfast_log.network.transport_tcp import TcpTransport
from holdfast_log.network.transport_unix import UnixTransport
from holdfast_log.node.log_node import LogNode
from holdfast_log.node.options import LogOptions
from holdfast_log.node.succession import (
    ClusterReplaced,
    ClusterRestored,
    read_generation,
    read_predecessors,
    write_generation,
    write_successor,
)
from holdfast_log.raft.membership import Configuration
from holdfast_log.runtime.disk import FileDisk
from holdfast_log.runtime.tls import Tls
from holdfast_log.types import LogError, server_of
from holdfast_log.wal.identity import NodeIdentity
from holdfast_partition_processor.model.cluster.upgrade import start_mark
from holdfast_partition_processor.model.command import FORMAT_VERSION, PEER_FORMAT_MIN

SPACE_CHECK_SECONDS = 1.0
"""How soon a node notices that another program has filled or freed its volume."""


class Fabric(msgspec.Struct, frozen=True):
    """The connections to other nodes: ``transport`` for the Raft groups, closed with the log, and ``links`` for the
    rest.
    """

    transport: NetworkTransport
    links: Links

    def requests(self, router: Router, addresses: ClientAddresses, catalog: CatalogCache | None = None) -> RemoteNodes:
        """Enable the forwarding of requests between this node and the others."""
        host = self.transport.address.rpartition(":")[0]
        return RemoteNodes(self.links, router, lambda: f"{host}:{addresses.port('grpc')}", catalog)

    def start(self, log: LogNode) -> None:
        """Connect the links. Register all receivers first, because peers send their first message only once."""
        self.links.start(log.wal.incarnation)

    def connect(self, node: str, address: str, source: AddressSource) -> None:
        self.transport.connect(node, address, source)
        self.links.connect(node, address, source)

    def forget(self, node: str) -> None:
        self.transport.forget(node)
        self.links.forget(node)

    async def close(self) -> None:
        await self.links.close()
        await self.transport.close()


def history_of(config: Config, fabric: Fabric | None) -> str:
    """Return the name by which clients tell this cluster from what it was before a restore or a recovery.

    A restore changes the generation, and a recovery the cluster's name. An empty node adopts its generation from the
    others, so the result is valid only while the node reaches a leader. Raises WrongDirectory or OSError.
    """
    generation = read_generation(FileDisk(), config.node.data_dir) if fabric is None else fabric.transport.generation
    return f"{config.node.cluster}/{generation}"


async def open_fabric(config: Config, tls: Tls | None) -> Fabric | None:
    """Listen for other nodes, which are dialled once the log starts. Return None for a single node.

    Raises WrongDirectory or OSError.
    """
    founders, name = parse_members(config.cluster.nodes), config.node.name
    if config.cluster.alone:
        return None
    generation = read_generation(FileDisk(), config.node.data_dir)
    transport = await _listen(config, tls)
    transport.set_generation(generation)
    transport.set_partitions(config.node.partitions)
    transport.address = config.cluster.address or founders.get(name, transport.address)
    transport.newcomer = not founders
    transport.format = FORMAT_VERSION
    transport.peer_format_min = PEER_FORMAT_MIN
    transport.replaces = read_predecessors(FileDisk(), config.node.data_dir)
    links = transport.for_links()
    links.newcomer = True  # So a node that was removed and forgotten still connects, and learns of its removal.
    fabric = Fabric(transport, Links(links, name))
    for other, address in (founders or parse_members(config.cluster.join)).items():
        if other != name:
            fabric.connect(other, address, AddressSource.SETTINGS)
    return fabric


async def _listen(config: Config, tls: Tls | None) -> NetworkTransport:
    listen, node = config.listen, config.node
    transport: NetworkTransport
    if config.cluster.on_unix_sockets:
        transport = UnixTransport(node.cluster, node.name)
        await transport.listen(config.cluster.address)
        return transport
    kind: type[NetworkTransport] = TcpTransport if listen.fabric_transport == "tcp" else GrpcTransport
    transport = kind(node.cluster, node.name, tls=tls)
    peers = len(parse_members(config.cluster.nodes or config.cluster.join)) * node.processes
    transport.sockets_max = Shares.of(open_files_max()).fabric + 2 * peers  # Each has one for Raft, and its link.
    try:
        await transport.listen(listen.host, listen.fabric)
    except OSError as error:
        raise cannot_listen("fabric", listen.host, listen.fabric, error) from error
    return transport


async def open_log(
    config: Config,
    partitions: int,
    fabric: Fabric | None,
    *,
    has_siblings: bool,
    on_fatal: Callable[[BaseException], None],
) -> LogNode:
    """Open the log, with a group for each partition and each public log. Raises LogError or OSError.

    The groups start on all of `cluster.nodes`; a node that joins gets its share later. ``fabric`` is closed on failure.
    """
    founders = parse_members(config.cluster.nodes or config.cluster.join)
    configuration = Configuration.of(founders or [config.node.name])
    others = tuple(sorted(founders.keys() - {config.node.name}))
    try:
        log = await LogNode.open(
            Path(config.node.data_dir),
            identity=NodeIdentity(
                config.node.cluster, config.node.name, others, has_siblings, config.cluster.on_unix_sockets
            ),
            partitions=partitions,
            public_logs=config.log.public_logs,
            options=LogOptions(
                segment_bytes=config.log.segment_size_bytes,
                space_check_seconds=SPACE_CHECK_SECONDS,
                start_mark=start_mark(FORMAT_VERSION),
            ),
            transport=None if fabric is None else fabric.transport,
            members=lambda group: configuration,
            on_fatal=on_fatal,
        )
    except BaseException:
        if fabric is not None:
            await fabric.close()
        raise
    if fabric is not None:
        fabric.transport.on_replaced = partial(_stop_replaced_node, log, config.node.data_dir)
        fabric.transport.on_later_generation = partial(_join_generation, log, fabric.transport, config.node)
    return log


def _join_generation(log: LogNode, transport: NetworkTransport, node: NodeConfig, theirs: Hello) -> None:
    """Join a restored cluster if this node has no entries, and otherwise stop.

    A node that has a leader continues unconnected, so that the rehearsal of a restore can't stop a running cluster.
    A node that has missed a repartitioning stops before it connects, or several of them could outvote the right number.
    """
    directory, generation = node.data_dir, theirs.generation
    replicas = [log.group(number) for number in log.hosted]
    is_empty = not any(replica.last_index for replica in replicas)
    if is_empty and theirs.partitions != node.partitions:
        what = f"the cluster has {theirs.partitions} partitions, this node is configured for {node.partitions}"
        log.fail(WrongCluster(f"{what}: set node.partitions to {theirs.partitions}, and empty {directory} again"))
    elif is_empty:
        try:
            write_generation(FileDisk(), directory, generation)
        except OSError as error:
            log.fail(error)
        else:
            transport.set_generation(generation)
    elif all(replica.leader is None for replica in replicas):
        log.fail(ClusterRestored(directory))


def _stop_replaced_node(log: LogNode, directory: str, successor: str) -> None:
    try:
        write_successor(FileDisk(), directory, successor)
    finally:
        log.fail(ClusterReplaced(directory, successor))


# ---------------------------------------------------------------- coordination


class WrongCluster(LogError):
    """This node can't take part in the cluster that it found."""


def build_coordination(
    config: Config,
    fabric: Fabric | None,
    *,
    clock_ms: Callable[[], int],
    fail: Callable[[BaseException], None],
    layout: ProcessLayout | None,
) -> Coordination:
    """Return a coordination that connects to every announced node. ``fail`` receives errors that stop the node."""
    name, founders = config.node.name, parse_members(config.cluster.nodes)
    coordination = Coordination(
        name,
        list(founders) or ([] if config.cluster.join else [name]),
        Found(clock_ms(), config.node.partitions, config.cluster.replication, founders=founders),
        links=None if fabric is None else fabric.links,
        disk=FileDisk(),
        directory=f"{config.node.data_dir}/coordination",
        clock_ms=clock_ms,
        guarded=config.security.node_certificate != "",
        retiring=layout is not None and layout.is_retiring,
        siblings=() if layout is None else layout.siblings,
    )
    if fabric is not None:
        fabric.transport.refusal = coordination.refusal
        introduce = partial(fabric.connect, source=AddressSource.HELLO)
        fabric.links.listen(Channel.ADDRESSES, PeerAddresses(fabric.links, coordination, introduce))
        known: set[str] = set()
        coordination.subscribe(lambda: _connect(fabric, coordination, known))
    coordination.subscribe(lambda: _check(config, coordination, fail))
    return coordination


def announcement(config: Config, fabric: Fabric | None, clients: ClientAddresses, now_ms: int) -> Announce:
    """Return what this node tells the cluster about itself, once its listeners are bound."""
    own = "" if fabric is None or config.cluster.on_unix_sockets else fabric.transport.address
    host = own.rpartition(":")[0]
    addresses = Addresses(own, clients.of("http", host), clients.of("grpc", host), clients.of("admin", host))
    return Announce(config.node.name, addresses, format_location(config.cluster.zone, config.cluster.machine), now_ms)


def _connect(fabric: Fabric, coordination: Coordination, known: set[str]) -> None:
    """Connect to the members and forget removed nodes. Repeating this has no effect.

    ``known`` holds the additional processes that earlier views contained. The row of one that retires is deleted.
    """
    processes = {name for name in coordination.view.nodes if name != server_of(name)}
    for name in known - processes:
        fabric.forget(name)
    known.clear()
    known.update(processes)
    for row in coordination.view.nodes.values():
        if row.name == coordination.name or not row.addresses.fabric:
            continue  # An expected node has no address yet and connects by itself.
        if row.state is NodeState.REMOVED:
            fabric.forget(row.name)
        else:
            fabric.connect(row.name, row.addresses.fabric, AddressSource.METADATA)


def _check(config: Config, coordination: Coordination, fail: Callable[[BaseException], None]) -> None:
    """Stop the node if it was removed, or if its number of partitions differs, which would route keys wrongly."""
    view, own = coordination.view, config.node.partitions
    if view.founded and view.partitions != own:
        what = f"cluster {config.node.cluster} has {view.partitions} partitions, this node is configured for {own}"
        fail(WrongCluster(f"{what}: set node.partitions to {view.partitions}"))
    row = view.nodes.get(coordination.name)
    if row is not None and row.state is NodeState.REMOVED:
        what = f"it was removed from cluster {config.node.cluster}"
        fail(WrongCluster(f"{what}; `holdfast cluster add {server_of(row.name)}` on another node takes it back"))
