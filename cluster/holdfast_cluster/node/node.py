"""A node: one process with one event loop. This module builds, starts and stops its components.

Each stage is built from complete stages above it, and none refers to the `Node`::

    Foundation       keys, connections to other nodes, and the log     lock, identity.json, journal/
    Coordination     the members and the placement                     coordination/
    Apps             connections to the apps
    NodeCore         the router, the catalog, and requests to peers
    Ingress          turns the calls of clients into commands
    Administration   the admin service and its background work
    PartitionHost    the tables and the processor of each partition    partitions/N/
    Listeners        respond with 503 until every partition has a leader

Where an earlier stage needs something from a later one, both share a small object that is built first: `MethodTable`,
`ClientAddresses`, `Collectors`, or a dictionary by partition. Events reach later stages through `Subscribers`.

The event loop's thread owns all state. Worker threads only write to the disk.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Iterator, Mapping
from functools import partial
from typing import TYPE_CHECKING

import msgspec

from holdfast_cluster.admin.cluster.backup import ask_archive_name, ask_other_backups, is_fresh_start_accepted
from holdfast_cluster.admin.cluster.clocks import ClockWatch
from holdfast_cluster.admin.cluster.founding import Founding
from holdfast_cluster.admin.deployments.registry import DeploymentAdmin
from holdfast_cluster.admin.listener import NodeStatus, role
from holdfast_cluster.admin.node_core import NodeCore
from holdfast_cluster.admin.node_methods import MethodTable
from holdfast_cluster.admin.node_requests import NodeRequests
from holdfast_cluster.core.backup.node_backup import NodeBackup
from holdfast_cluster.core.config.config import Config
from holdfast_cluster.core.config.rules import parse_members
from holdfast_cluster.core.coordination.coordination import Coordination
from holdfast_cluster.core.http.server import HttpServer
from holdfast_cluster.core.ingress.ingress import Ingress, IngressOptions
from holdfast_cluster.core.ingress.requests import RELEASE_SECONDS
from holdfast_cluster.core.ingress.spans import open_traces
from holdfast_cluster.core.placement.contact_watch import ContactWatch, present_contacts
from holdfast_cluster.core.placement.contacts import Contacts
from holdfast_cluster.core.placement.reconciler import Reconciler, ReconcilerOptions, leader_of_log
from holdfast_cluster.core.public_log.public_logs import PublicLogs, public_log_options
from holdfast_cluster.core.routing.catalog_cache import CatalogCache
from holdfast_cluster.core.routing.router import Router
from holdfast_cluster.node import metrics_readings as readings
from holdfast_cluster.node.administration import Administration
from holdfast_cluster.node.apps import Apps
from holdfast_cluster.node.fabric import announcement, build_coordination
from holdfast_cluster.node.foundation import LAST_RESPONSES_SECONDS, Foundation, clock_ms
from holdfast_cluster.node.hand_over import HandOvers
from holdfast_cluster.node.listeners import IDLE_CONNECTION_GRACE_SECONDS, Listeners
from holdfast_cluster.node.partitions import PartitionHost, build_admission
from holdfast_cluster.node.peer_releases import PeerReleases
from holdfast_cluster.node.ports.grpc_server import GrpcServer
from holdfast_cluster.node.processes.supervised import SupervisedProcess
from holdfast_cluster.node.troubles.write_troubles import WriteTroubles
from holdfast_log.health.report import DiskPart, DiskPhase
from holdfast_log.node.log_node import LogNode
from holdfast_partition_processor.catalog.catalog import Settings
from holdfast_partition_processor.leader.processor import PartitionProcessor
from holdfast_partition_processor.model.cluster.release import DATED_RECORDS_FORMAT
from holdfast_partition_processor.tables.errors import StoreCorrupted
from holdfast_proto import admin_pb2 as pb

if TYPE_CHECKING:
    from holdfast_cluster.core.tracing.exporter import Exporter

logger = logging.getLogger(__name__)


class Node:
    """A running node, created by `Node.start`."""

    def __init__(self, base: Foundation, process: SupervisedProcess | None) -> None:
        config, layout = base.config, None if process is None else process.layout
        self.base = base
        self._process = process
        self.metadata = build_coordination(config, base.fabric, clock_ms=clock_ms, fail=base.fail, layout=layout)
        _watch_coordination(base.log, self.metadata)
        self.apps = apps = Apps(config, base.security)
        self.core = core = _build_core(base, self.metadata, apps)
        apps.report_outcomes(core.deployments.current)
        self.backup = _build_backup(config, core)
        self._clocks = _build_clock_watch(base, core)
        self.admission = admission = build_admission(config, core)
        admin: Administration
        self.traces: Exporter | None
        self.traces, tracing = open_traces(os.environ, core.name, core.cluster)
        self.ingress = Ingress(
            core.router,
            core.deployments.current,
            clock_ms,
            _ingress_options(config),
            catch_up=core.deployments.catch_up,
            tracing=tracing,
            deny=base.security.deny,
            is_clock_confirmed=self._clocks.is_confirmed,
            why_waiting=lambda: admin.founding.public_reason,
        )
        steps: dict[int, str] = {}
        self.administration = admin = Administration(
            base, core, apps, admission=admission, backup=self.backup, current_steps=steps
        )
        self.public_logs = logs = PublicLogs(
            base.log,
            config.log.public_logs,
            public_log_options(config),
            leader_elsewhere=partial(leader_of_log, self.metadata),
            is_upgraded=lambda: admin.upgrade.keeper.format >= DATED_RECORDS_FORMAT,
        )
        self._host = PartitionHost(
            base,
            core,
            apps,
            public_logs=logs,
            admission=admission,
            administration=admin,
            traces=self.traces,
            clock_check=self._clocks,
            ingress=self.ingress,
        )
        contacts = Contacts()
        self._contact_watch = _build_contact_watch(base, core, contacts)
        options = ReconcilerOptions(replace_after_ms=config.cluster.replace_after_ms)
        self._hand_overs = HandOvers(core, config.node.stop_grace_ms / 1000)
        self._reconciler = Reconciler(
            core.name,
            base.log,
            self._host,
            self.metadata,
            contacts=contacts,
            clock_ms=clock_ms,
            current_steps=steps,
            prepare_hand_over=self._hand_overs.prepare,
            options=options,
        )
        collectors = readings.Collectors()
        write_troubles = WriteTroubles(base.log, logs, core.processors.values())
        base.troubles.add(lambda: write_troubles.find(with_logs=not admin.founding.reason))
        base.troubles.add(partial(_stopped_partitions, core))
        self._changed = asyncio.Event()  # set when the leaders may have changed, or the node has failed
        self._releases: PeerReleases | None = None
        if base.fabric is not None and core.others is not None:
            self._releases = PeerReleases(base.fabric, core.others, on_supported=self._changed.set)
        self.status = _build_status(base, core, collectors, admin.founding, self._releases)
        self._listeners = Listeners(
            base, core, ingress=self.ingress, administration=admin, public_logs=logs, status=self.status, layout=layout
        )
        self._add_metrics(collectors)
        self._watch: asyncio.Task[None] | None = None
        core.router.refreshed.subscribe(self._changed.set)
        base.fatal.add_done_callback(lambda _: self._changed.set())

    def _add_metrics(self, collectors: readings.Collectors) -> None:
        collectors.add(
            partial(readings.of_status, self.status),
            partial(readings.of_log, self.log, self.public_logs),
            partial(readings.of_core, self.core),
            partial(readings.of_ingress, self.ingress),
            partial(readings.of_attempts, self.core, self.apps.attempts, self.administration.attention),
            partial(readings.of_admission, self.core, self.admission),
            partial(readings.of_http, self.http),
            partial(readings.of_http, self.admin),
            partial(readings.of_troubles, lambda: self.administration.troubles.latest),
            partial(readings.of_sources, self.administration.sources),
        )
        if self.backup is not None:
            collectors.add(partial(readings.of_backup, self.backup))
        if self.traces is not None:
            collectors.add(partial(readings.of_traces, self.traces))

    @property
    def name(self) -> str:
        return self.core.name

    @property
    def fatal(self) -> asyncio.Future[BaseException]:
        return self.base.fatal

    @property
    def log(self) -> LogNode:
        return self.base.log

    @property
    def router(self) -> Router:
        return self.core.router

    @property
    def processors(self) -> Mapping[int, PartitionProcessor]:
        return self.core.processors

    @property
    def deployment_admin(self) -> DeploymentAdmin:
        return self.administration.deployments

    @property
    def http(self) -> HttpServer:
        return self._listeners.http

    @property
    def grpc(self) -> GrpcServer:
        return self._listeners.grpc

    @property
    def admin(self) -> HttpServer:
        return self._listeners.admin

    def announce(self) -> None:
        """Log that the node is ready, with its addresses."""
        node, at, count = self.base.config.node, self.base.addresses, len(self.processors)
        logger.info(
            "node %s of cluster %s is ready: %d partitions in %s", node.name, node.cluster, count, node.data_dir
        )
        if self._process is None or self._process.layout.is_first:
            logger.info("HTTP ingress %s, gRPC %s, admin %s", at.url("http"), at.of("grpc"), at.url("admin"))
        for number, processor in self.processors.items():
            if processor.failure is not None:
                logger.error("partition %d does not work: %s", number, processor.failure)

    # ------------------------------------------------------------ starting

    @classmethod
    async def start(cls, config: Config, process: SupervisedProcess | None = None) -> Node:
        """Start a node and return once it serves requests. ``process`` is given if its server has several processes.

        Raises LogError (DirectoryInUse, WrongDirectory, ...), StoreError or OSError, after releasing everything that it
        opened.
        """
        base = await Foundation.open(config, partitions=config.node.partitions, has_siblings=process is not None)
        try:
            node = cls(base, process)
        except BaseException:
            await base.close()
            raise
        try:
            await node._open()
            await node._listeners.start()
            node._connect()
            await node._wait_beside_backup()
            await node._lead()
        except BaseException as error:
            if isinstance(error, StoreCorrupted):
                node._host.add_remedy(error)
            # Before Python 3.11.3, a timeout in a cancelled task raises CancelledError, which would end the stop early.
            await asyncio.create_task(node.stop())
            raise
        return node

    async def _open(self) -> None:
        """Read what the components keep in the data directory."""
        await self.administration.servicer.audit_table.open(self.base.directory)
        if (provider := self.base.security.provider) is not None:
            await provider.start(self.base.directory)
        if (sharing := self._listeners.session_sharing) is not None:
            await sharing.open()
        await self._host.open()
        await self.administration.token_audit.open()

    def _connect(self) -> None:
        """Start what needs no log: the coordination, the links, and the watches of clocks and troubles."""
        base = self.base
        self.metadata.start(announcement(base.config, base.fabric, base.addresses, clock_ms()))
        if base.fabric is not None:
            base.fabric.start(self.log)
        self._clocks.start()
        self.administration.trouble_watch.start()

    async def _wait_beside_backup(self) -> None:
        config = self.base.config
        if self.backup is None or config.founding.beside_backup != "wait" or config.cluster.join:
            return
        founders = parse_members(config.cluster.nodes).keys() - {self.name}
        waiting = asyncio.create_task(
            self.administration.founding.wait(founders, self.backup.list_archives, self.base.addresses.for_cli())
        )
        try:
            await asyncio.wait((waiting, self.fatal), return_when=asyncio.FIRST_COMPLETED)
        finally:
            waiting.cancel()
        if self.fatal.done():
            raise self.fatal.result()
        waiting.result()

    async def _lead(self) -> None:
        """Start the processors and the log, and wait until every partition has a leader or has failed."""
        deployments = self.core.deployments
        deployments.when_loaded(self.apps.sessions.catalog_loaded)  # first, so that no attempt starts before it
        for processor in self.processors.values():
            processor.start()
        deployments.start()
        if self.backup is not None:
            self.backup.start(self.log)
        if self._process is not None:
            self._process.start(self.log, self.metadata)
        await self.log.start()
        if self._contact_watch is not None:
            self._contact_watch.start()
            self._reconciler.start()
        if (sharing := self._listeners.session_sharing) is not None:
            sharing.start()
        while not self._has_started():
            if self.fatal.done():
                raise self.fatal.result()
            self._changed.clear()
            await self._changed.wait()
        await self.grpc.set_ready(self.router.wants_clients)
        self._watch = asyncio.get_running_loop().create_task(self._update_health())
        self.administration.start()

    async def _update_health(self) -> None:
        """Keep the gRPC health status in step with the router's readiness."""
        ready = self.router.wants_clients
        while True:
            self._changed.clear()
            if self.router.wants_clients is not ready:
                ready = self.router.wants_clients
                await self.grpc.set_ready(ready)
            await self._changed.wait()

    def _has_started(self) -> bool:
        if self._releases is not None and self._releases.is_in_doubt:
            return False
        return all(self.router.is_led(each) or self._has_failed(each) for each in range(self.router.partitions))

    def _has_failed(self, partition: int) -> bool:
        processor = self.processors.get(partition)
        return processor is not None and processor.failure is not None

    # ------------------------------------------------------------ stopping

    async def stop(self) -> None:
        """Finish the requests that can still finish, write back the tables and close the write-ahead log."""
        self.router.is_stopping = True
        self._host.begin_stop()
        if self._watch is not None:
            self._watch.cancel()
        if (provider := self.base.security.provider) is not None:
            provider.close()
        await self.administration.stop()
        if (sharing := self._listeners.session_sharing) is not None:
            await sharing.close()
        self.core.deployments.close()
        await self._reconciler.close()
        if self._contact_watch is not None:
            self._contact_watch.close()
        waited = await self._hand_overs.retire()  # Clients and workers are still served meanwhile.
        self.apps.sessions.begin_stop()
        grace = self.base.config.node.stop_grace_ms / 1000
        await self._listeners.drain(max(0.0, grace - waited))
        await self.administration.close_audit()
        if self.backup is not None:
            await self.backup.close()
        if self._process is not None:
            await self._process.wait_for_siblings(grace + LAST_RESPONSES_SECONDS + IDLE_CONNECTION_GRACE_SECONDS)
        if self.core.others is not None:
            self.core.others.stop_serving()
        await self._host.close_processors()
        await self._clocks.close()
        if self.traces is not None:
            await asyncio.to_thread(self.traces.close)
        await self.apps.close()
        await self.metadata.close()
        await self.base.close()
        if self._releases is not None:
            self._releases.close()
        await self.admin.close(0)
        self.administration.queries.close()
        self._host.close()


def _watch_coordination(log: LogNode, metadata: Coordination) -> None:
    disks = log.disks
    disks.watch(DiskPart.COORDINATION, metadata.current_step)
    disks.subscribe(
        lambda: metadata.disks_checked(stalled=disks.stalled_nodes(DiskPart.COORDINATION), better=disks.better_peers())
    )


def _build_core(base: Foundation, metadata: Coordination, apps: Apps) -> NodeCore:
    node, fabric, methods = base.config.node, base.fabric, MethodTable()
    if fabric is None:
        router = Router(node.partitions, lost_majority=metadata.lost_majority)
    else:
        router = Router(
            node.partitions, alone=False, announce=fabric.links.announce, lost_majority=metadata.lost_majority
        )
    judge = base.log.disks.judge
    deployments = CatalogCache(router, _defaults(base.config), lambda: judge.phase is DiskPhase.HEALTHY)
    return NodeCore(
        name=node.name,
        cluster=node.cluster,
        started_at_ms=base.started_at_ms,
        log=base.log,
        metadata=metadata,
        router=router,
        deployments=deployments,
        methods=methods,
        remote=None if fabric is None else fabric.requests(router, base.addresses, deployments),
        others=None if fabric is None else NodeRequests(fabric.links, methods.answer),
        sessions=apps.sessions,
        endpoints=apps.watch,
        outdated_peers=base.outdated_peers,
        version_health=apps.capacity.health,
        worker_streaks=apps.capacity.outcomes.of_workers,
    )


def _build_clock_watch(base: Foundation, core: NodeCore) -> ClockWatch:
    connected = None if base.fabric is None or base.config.cluster.on_unix_sockets else base.fabric.links.connected
    watch = ClockWatch(core, clock_ms, connected)
    base.troubles.add(watch.find_skew)
    return watch


def _build_contact_watch(base: Foundation, core: NodeCore, contacts: Contacts) -> ContactWatch | None:
    if base.fabric is None:
        return None
    return ContactWatch(contacts, partial(present_contacts, base.log, base.fabric.links), core.metadata, core.router)


def _build_backup(config: Config, core: NodeCore) -> NodeBackup | None:
    if not config.backup.url:
        return None
    return NodeBackup(
        config,
        core.processors,
        clock_ms=clock_ms,
        archive_name=partial(ask_archive_name, core.router),
        deployments=lambda: core.catalog.deployments,
        ask_others=partial(ask_other_backups, core),
        is_fresh_start_accepted=partial(is_fresh_start_accepted, core),
    )


def _build_status(
    base: Foundation, core: NodeCore, collectors: readings.Collectors, founding: Founding, releases: PeerReleases | None
) -> NodeStatus:
    return NodeStatus(
        name=core.name,
        cluster=core.cluster,
        security=base.security,
        fatal=base.fatal,
        ingress_url=base.addresses.ingress_url,
        readiness=partial(_readiness, core, releases),
        is_electing=partial(_is_electing, core),
        troubles=base.troubles,
        readings=collectors.read,
        outdated_peers=base.outdated_peers,
        why_waiting=lambda: founding.public_reason,
    )


def _stopped_partitions(core: NodeCore) -> Iterator[pb.Trouble]:
    for processor in core.processors.values():
        if processor.failure is not None:
            yield pb.Trouble(kind=pb.Trouble.PARTITION_STOPPED, reason=str(processor.failure))


def _is_electing(core: NodeCore) -> bool:
    """Return whether a well-connected node only waits for an election. All such nodes do, so none is better off."""
    router = core.router
    if router.alone or router.is_unreliable or not router.has_just_lost_leaders(RELEASE_SECONDS):
        return False
    return core.metadata.view.is_majority([core.name, *router.peers])


def _readiness(core: NodeCore, releases: PeerReleases | None) -> tuple[bool, dict[str, str]]:
    """Return whether the node is ready, and its role in each partition.

    Rolling restarts rely on this, so a node that can't vote yet is not ready: stopping the next one might lose the
    majority.
    """
    recovered = {number: core.log.group(number).recovered for number in core.processors}
    serves = (core.router.wants_clients or _is_electing(core)) and not core.router.is_stopping
    serves = serves and not (releases is not None and releases.is_in_doubt)
    return serves and all(recovered.values()), {
        str(number): str(processor.failure)
        if processor.failure
        else role(processor.is_leading, processor.leader, recovered=recovered[number])
        for number, processor in core.processors.items()
    }


def _defaults(config: Config) -> Settings:
    given = {name: value for name, value in msgspec.structs.asdict(config.services).items() if value is not None}
    explicit = frozenset(given.keys() & Settings().retentions_max)
    return Settings(**given, explicit_retentions=explicit, is_max_attempts_set="retry_max_attempts" in given)


def _ingress_options(config: Config) -> IngressOptions:
    ingress = config.ingress
    return IngressOptions(
        request_seconds_max=ingress.request_timeout_ms / 1000,
        requests_outstanding_max=ingress.requests_outstanding_max,
        body_bytes_max=ingress.body_max_bytes,
        stream_requests_max=ingress.stream_requests_max,
    )
