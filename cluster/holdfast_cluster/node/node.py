"""A node: one process with one event loop. All its components are wired together here and nowhere else.

::

    data directory            components, in the order in which they start; they stop in reverse
                                Fabric              connections to other nodes
      lock, identity.json       LogNode             the write-ahead log and the Raft groups
      journal/                  LmdbStore           tables, one store per partition, one thread for write-backs
      partitions/N/             EndpointSessions    connections to the apps
                                PartitionProcessor  one per partition, with leader duties while it leads
                                HttpServer, GrpcServer, admin  respond with 503 until every partition has a leader

The event loop's thread owns all state. Worker threads only write to the disk.
"""

from __future__ import annotations

import asyncio
import logging
import os
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from holdfast_cluster.admin.access.session_sharing import SHARE_SESSIONS, SessionSharing
from holdfast_cluster.admin.access.signing_key import SIGNING_KEY, SigningKey
from holdfast_cluster.admin.audit_tokens import TokenAudit
from holdfast_cluster.admin.cluster.backup import BackupAdmin, ask_archive_name, ask_other_backups
from holdfast_cluster.admin.cluster.maintenance import ReplicaMaintenance
from holdfast_cluster.admin.cluster.membership import ClusterAdmin
from holdfast_cluster.admin.deployments.registry import DeploymentAdmin
from holdfast_cluster.admin.deployments.version_keeper import SERVED_VERSIONS, VersionKeeper
from holdfast_cluster.admin.deployments.workers import list_workers
from holdfast_cluster.admin.listener import LIMITS as ADMIN_LIMITS
from holdfast_cluster.admin.listener import PROBES, AdminHttp, role
from holdfast_cluster.admin.node_methods import Handlers
from holdfast_cluster.admin.node_requests import NodeRequests
from holdfast_cluster.admin.rest.dispatch import Rest
from holdfast_cluster.admin.servicer import AdminServicer
from holdfast_cluster.admin.sql.query import Queries
from holdfast_cluster.admin.ui.pages import Pages
from holdfast_cluster.admin.ui.sign_in import SignIn
from holdfast_cluster.admin.workers.grpc_api import WorkersServicer
from holdfast_cluster.admin.workers.relay import Relay
from holdfast_cluster.core.backup.node_backup import NodeBackup
from holdfast_cluster.core.config.config import GRPC_PORT, Config
from holdfast_cluster.core.config.origins import parse_origins
from holdfast_cluster.core.coordination.coordination import Coordination
from holdfast_cluster.core.coordination.metadata import NodeState
from holdfast_cluster.core.http.message import HttpLimits
from holdfast_cluster.core.http.server import HttpServer
from holdfast_cluster.core.ingress.browsers import AllowedOrigins, SignedStreams
from holdfast_cluster.core.ingress.grpc_api import GrpcIngress
from holdfast_cluster.core.ingress.http_api import IngressHttp
from holdfast_cluster.core.ingress.ingress import Ingress, IngressOptions
from holdfast_cluster.core.ingress.spans import open_traces
from holdfast_cluster.core.ingress.stream_urls import Signer, StreamUrls
from holdfast_cluster.core.metrics.attention import Attention
from holdfast_cluster.core.metrics.catalog import Reading
from holdfast_cluster.core.metrics.history import History
from holdfast_cluster.core.placement.reconciler import PartitionHost, Reconciler, ReconcilerOptions, leader_of_log
from holdfast_cluster.core.public_log.grpc_api import LogServicer
from holdfast_cluster.core.public_log.public_logs import PublicLogs, public_log_options
from holdfast_cluster.core.routing.admission import Admission, AdmissionOptions
from holdfast_cluster.core.routing.catalog_cache import CatalogCache
from holdfast_cluster.core.routing.remote_node import RemoteNodes
from holdfast_cluster.core.routing.router import Router
from holdfast_cluster.core.security.guards import guard_http
from holdfast_cluster.core.security.permissions import Permission
from holdfast_cluster.core.security.security import open_security
from holdfast_cluster.core.security.sessions import Sessions
from holdfast_cluster.node.fabric import Fabric, coordinate, history_of, open_fabric, open_log
from holdfast_cluster.node.format_upgrade import FormatUpgrade
from holdfast_cluster.node.grpc_server import GrpcServer, admin_service, ingress_service, log_service, workers_service
from holdfast_cluster.node.metrics_readings import read_node
from holdfast_cluster.node.processes.log_proxy import LogProxy
from holdfast_cluster.node.processes.sibling_status import SiblingStatus
from holdfast_cluster.node.processes.supervised import SupervisedProcess
from holdfast_cluster.node.start_failure import cannot_listen
from holdfast_cluster.node.ui_audit import AuditedIngress
from holdfast_cluster.node.write_problems import WriteProblems
from holdfast_log.node.log_node import LogNode
from holdfast_log.runtime.tls import Tls
from holdfast_log.types import server_of
from holdfast_partition_processor.catalog.catalog import Catalog, Settings
from holdfast_partition_processor.endpoints.discovery import discover
from holdfast_partition_processor.endpoints.grpc.session import SessionOptions
from holdfast_partition_processor.endpoints.grpc.sessions import EndpointSessions
from holdfast_partition_processor.endpoints.http.endpoints import HttpEndpoints, HttpEnvironment
from holdfast_partition_processor.endpoints.watch import EndpointWatch
from holdfast_partition_processor.invoker.app_capacity import AppCapacity
from holdfast_partition_processor.invoker.invoker import Invoker
from holdfast_partition_processor.invoker.leader_term import LeaderTerm
from holdfast_partition_processor.invoker.options import InvokerOptions
from holdfast_partition_processor.leader.clock import SteadyClock
from holdfast_partition_processor.leader.leadership import LeaderDuties, LeaderHost
from holdfast_partition_processor.leader.mover import Mover
from holdfast_partition_processor.leader.pace import Pace
from holdfast_partition_processor.leader.processor import PartitionProcessor, ProcessorOptions
from holdfast_partition_processor.leader.retry_on_reconnect import RetryOnReconnect
from holdfast_partition_processor.leader.stalled import StalledInvocations
from holdfast_partition_processor.machine.deployments import CATALOG_PARTITION, CatalogRows
from holdfast_partition_processor.model.command import Invoke
from holdfast_partition_processor.model.counts import AttemptCounts
from holdfast_partition_processor.model.history import HISTORY_START
from holdfast_partition_processor.model.release import WORKER_ROSTER_FORMAT
from holdfast_partition_processor.model.tables import META
from holdfast_partition_processor.tables.store import LmdbStore, StoreOptions
from holdfast_partition_processor.tables.write_back import WriteBackOptions
from holdfast_proto.namespaces import namespace_of
from holdfast_proto.session import Limits
from holdfast_proto.text import format_address

if TYPE_CHECKING:
    from holdfast_cluster.core.tracing.exporter import Exporter

logger = logging.getLogger(__name__)

IDLE_CONNECTION_GRACE_SECONDS = 1.0
"""Time for which a stopping node of a cluster leaves idle connections open; see `HttpServer.close`."""
LAST_RESPONSES_SECONDS = 1.0
"""Extra time after the stop grace period, to send the responses that report that the node is stopping."""
STOP_POLL_SECONDS = 0.02

_LOCAL_HOSTS = ("", "0.0.0.0", "::", "127.0.0.1", "::1")
"""Listen addresses at which the node is reachable through localhost."""


_ELAPSED = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
"""A monotonic clock that keeps running while the machine sleeps, if the system has one."""


def _elapsed_ms() -> float:
    return time.clock_gettime(_ELAPSED) * 1_000


clock_ms = SteadyClock(lambda: time.time_ns() // 1_000_000, _elapsed_ms)


class Node:
    """A running node, created by `Node.start`.

    ``fatal`` resolves to the error if the node can't continue. The process must then exit without `stop`, because the
    disk's state can't be trusted.
    """

    def __init__(self, config: Config, process: SupervisedProcess | None = None) -> None:
        self.config = config
        self._process = process
        self._layout = None if process is None else process.layout
        self.security = open_security(config)
        self.name = config.node.name
        self.cluster = config.node.cluster
        self.started_at_ms = clock_ms()
        self.processors: dict[int, PartitionProcessor] = {}
        self.invokers: dict[int, Invoker] = {}
        """The invoker of each partition that this node leads, or the last one if it no longer does."""
        self.fatal: asyncio.Future[BaseException] = asyncio.get_running_loop().create_future()
        self.log: LogNode | None = None
        self.metadata: Coordination | None = None
        self.stalled: dict[int, StalledInvocations] = {}
        """The stalled invocations of each partition that this node leads or has led."""
        self.movers: dict[int, Mover] = {}
        """Likewise. They know the stranded invocations."""
        self._pace_of_moves = Pace()
        self.attempts = AttemptCounts()
        self.history = History()
        self._fabric: Fabric | None = None
        self._format_upgrade = FormatUpgrade(self.processors)
        self._remote: RemoteNodes | None = None
        self.reconciler: Reconciler | None = None
        self._store_thread = ThreadPoolExecutor(1, thread_name_prefix="tables")
        self._changed = asyncio.Event()
        self._watch: asyncio.Task[None] | None = None
        self.others: NodeRequests | None = None
        self.relay: Relay | None = None
        self.public_logs = PublicLogs(public_log_options(config))
        self._write_problems = WriteProblems(self.public_logs)

        # Each stage is built from those before it.
        self._build_routing(config)
        self._build_endpoints(config)
        signing_key = SigningKey(self.router, self.processors)
        ingress_http = self._build_ingress(config, signing_key)
        self._build_administration(config)
        self._build_grpc_server()
        self._build_admin_server(config, ingress_http, signing_key)
        self.administration.internal_methods |= self._internal_methods(signing_key)

    def _build_routing(self, config: Config) -> None:
        self.admission = Admission(self._backlog_ahead, _admission_options(config), self._is_at_backlog_quota)
        self.router = Router(config.node.partitions, alone=config.cluster.alone, admission=self.admission)
        self.deployments = CatalogCache(self.router, _defaults(config))
        self.deployments.on_change.append(self._notify_processors)
        self.router.on_refreshed = self._on_leaders_changed

    def _build_endpoints(self, config: Config) -> None:
        tls = self.security.endpoint_context
        log_level = logging.getLevelNamesMapping().get(config.invoker.log_level.upper(), 0)
        self.http_endpoints = HttpEndpoints(
            HttpEnvironment(
                cluster=self.cluster,
                identity=self.security.identity,
                tls=tls,
                attempt_memory_bytes=config.invoker.attempt_memory_max_bytes,
                frame_memory_bytes=config.invoker.memory_max_bytes,
                log_level=log_level,
            )
        )
        self.sessions = EndpointSessions(
            self.name, SessionOptions(Limits(log_level=log_level, invitations=True), tls=tls)
        )
        self._app_capacity = AppCapacity(self.sessions)
        self.endpoints = EndpointWatch(self.sessions, self.http_endpoints)

    def _build_ingress(self, config: Config, signing_key: SigningKey) -> IngressHttp:
        """Return the HTTP API without its guards, since the web UI adds its own."""
        self.traces: Exporter | None
        self.traces, tracing = open_traces(os.environ, self.name, self.cluster)
        self.ingress = Ingress(
            self.router, lambda: self.deployments.catalog, clock_ms, _ingress_options(config),
            catch_up=self.deployments.catch_up, tracing=tracing, behind=self._cluster_behind, deny=self.security.deny,
        )  # fmt: skip
        tokens = self.security.tokens
        signer = None if tokens is None else Signer(tokens, signing_key.get)
        stream_urls = StreamUrls(self.ingress, lambda: self.ingress_url, signer)
        ingress_http = IngressHttp(self.ingress, stream_urls)
        serve_calls = guard_http(ingress_http, tokens, Permission.CALL, checks_services=True)
        serve_ingress = serve_calls if tokens is None else SignedStreams(serve_calls, ingress_http)
        if (origins := parse_origins(config.ingress.allowed_origins)) is not None:
            serve_ingress = AllowedOrigins(serve_ingress, origins)
        self.http = HttpServer("ingress", serve_ingress, _http_limits(config))
        self.grpc_ingress = GrpcIngress(self.ingress, stream_urls, self._history)
        return ingress_http

    def _build_administration(self, config: Config) -> None:
        self.attention = Attention(self)  # With it, the node is a complete `AdminNode`.
        self.deployment_admin = DeploymentAdmin(
            self,
            discover=partial(discover, tls=self.security.endpoint_context),
            http=self.http_endpoints,
            clock_ms=clock_ms,
        )
        self.maintenance = ReplicaMaintenance(self)
        self.backup: NodeBackup | None = None
        if config.backup.url:
            self.backup = NodeBackup(
                config, self.processors, clock_ms=clock_ms, archive_name=partial(ask_archive_name, self.router),
                deployments=lambda: self.catalog.deployments,
                ask_others=lambda inquiry: ask_other_backups(self, inquiry),
            )  # fmt: skip
        self.backup_admin = BackupAdmin(self, self.backup, config.log.public_logs)
        self._versions = VersionKeeper(self, self.deployment_admin, config.workers, clock_ms)
        cluster = ClusterAdmin(self)
        self.queries = Queries(self, cluster.status, partial(list_workers, self), config.invoker.protocol_max)
        self.administration = AdminServicer(
            self, config, self.security.deny, cluster=cluster, query=self.queries.answer
        )
        self._token_audit = TokenAudit(self.security.tokens, self.administration.audit, Path(config.node.data_dir))

    def _build_grpc_server(self) -> None:
        tokens, administration, layout = self.security.tokens, self.administration, self._layout
        self._workers = WorkersServicer(self, tokens, administration.audit)
        log_servicer = LogServicer(self.public_logs, self._grpc_address, self._history)
        self._log_proxy = None if layout is None or layout.is_first else LogProxy(layout.public_logs_address)
        logs = log_service(log_servicer) if self._log_proxy is None else self._log_proxy.service
        services = ingress_service(self.grpc_ingress), admin_service(administration), logs
        self.grpc = GrpcServer(
            *services,
            workers_service(self._workers),
            tokens=tokens,
            shared=layout is not None,
            audit=administration.audit,
        )

    def _build_admin_server(self, config: Config, ingress_http: IngressHttp, signing_key: SigningKey) -> None:
        tokens, administration = self.security.tokens, self.administration
        self._siblings = None if self._process is None else SiblingStatus(self, self._process)
        rest = Rest(administration, self.queries)
        admin_http = AdminHttp(self, rest, self._siblings)
        serve_admin = guard_http(admin_http, tokens, rest.permission, *PROBES, checks_services=True)
        secure = self.security.clients is not None
        ui_calls = ingress_http if tokens is None else AuditedIngress(ingress_http, self.ingress, administration.audit)
        serve_ui_calls = guard_http(ui_calls, tokens, Permission.CALL, checks_services=True)
        ui_sessions = None if tokens is None else Sessions(tokens, config.security)
        self._session_sharing: SessionSharing | None = None
        if ui_sessions is not None:
            self._session_sharing = SessionSharing(ui_sessions, self.router, signing_key, Path(config.node.data_dir))
        sign_in = SignIn(
            ui_sessions,
            self.security.provider,
            secure=secure,
            grpc_port=lambda: self.grpc.port,
            namespaces=lambda: self.catalog.namespace_names,
        )
        pages = Pages(serve_admin, serve_ui_calls, sign_in)
        self.admin = HttpServer("admin", pages, ADMIN_LIMITS)

    def _internal_methods(self, signing_key: SigningKey) -> Handlers:
        """Return the handlers of the methods between nodes that the admin service does not implement itself."""
        return {
            **SIGNING_KEY.served_by(signing_key.serve),
            **SERVED_VERSIONS.served_by(self._versions.serve),
            **self.queries.internal_methods,
            **self._workers.internal_methods,
            **({} if self._siblings is None else self._siblings.internal_methods),
            **({} if self._session_sharing is None else SHARE_SESSIONS.served_by(self._session_sharing.serve)),
        }

    @classmethod
    async def start(cls, config: Config, process: SupervisedProcess | None = None) -> Node:
        """Start a node and return once it serves requests. ``process`` is given if its server has several processes.

        Raises LogError (DirectoryInUse, WrongDirectory, ...), StoreError or OSError, after releasing everything that it
        opened.
        """
        node = cls(config, process)
        try:
            await node._open()
            await node._listen()
            await node._lead()
        except BaseException:
            await node.stop()
            raise
        return node

    @property
    def catalog(self) -> Catalog:
        return self.deployments.catalog

    @property
    def may_have_namespaces(self) -> bool:
        """Whether there may be more than the default namespace. False counts only with `confirm_catalog`."""
        can_confirm = self.deployments.is_loaded and self.router.is_led(CATALOG_PARTITION)
        return bool(self.catalog.namespace_names) or not can_confirm

    async def confirm_catalog(self) -> bool:
        return await self.deployments.confirm()

    def readiness(self) -> tuple[bool, dict[str, str]]:
        """Return whether the node is ready, and its role in each partition.

        Rolling restarts rely on this, so a node that can't vote yet is not ready: stopping the next one might lose the
        majority.
        """
        if self.log is None:
            return False, {}
        recovered = {number: self.log.group(number).recovered for number in self.processors}
        return self.router.ready and all(recovered.values()), {
            str(number): str(processor.failure)
            if processor.failure
            else role(processor.is_leading, processor.leader, recovered=recovered[number])
            for number, processor in self.processors.items()
        }

    def write_problems(self) -> list[str]:
        return self._write_problems.find(self.log, self.processors.values())

    @property
    def ingress_url(self) -> str:
        """The URL of this node's HTTP ingress."""
        host = self.config.listen.host
        return f"{self.security.scheme}://{'localhost' if host in _LOCAL_HOSTS else host}:{self.http.port}/"

    @property
    def cli_address(self) -> str:
        """The ``--address`` that CLI commands need to reach this node; empty if the default works."""
        host, port = self.config.listen.host, self.grpc.port
        return (
            ""
            if host in _LOCAL_HOSTS and port == GRPC_PORT
            else format_address("127.0.0.1" if host in _LOCAL_HOSTS else host, port)
        )

    def readings(self) -> list[Reading]:
        """Return the current value of every metric."""
        return read_node(self)

    def announce(self) -> None:
        """Log that the node is ready, with its addresses."""
        host, partitions = self.config.listen.host, len(self.processors)
        logger.info("node %s of cluster %s is ready: %d partitions in %s", self.name, self.cluster, partitions,
                    self.config.node.data_dir)  # fmt: skip
        if self._layout is None or self._layout.is_first:
            logger.info(
            "HTTP ingress %s://%s, gRPC %s, admin %s://%s", self.security.scheme, format_address(host, self.http.port),
            format_address(host, self.grpc.port), self.security.scheme, format_address(host, self.admin.port),
        )  # fmt: skip
        for number, processor in self.processors.items():
            if processor.failure is not None:
                logger.error("partition %d does not work: %s", number, processor.failure)

    # ------------------------------------------------------------ starting

    async def _open(self) -> None:
        """Open the connections to other nodes, the log, and the tables of the hosted partitions."""
        config = self.config
        self._fabric = fabric = await open_fabric(config, self.security.nodes)
        self.log = log = await open_log(config, config.node.partitions, fabric, has_siblings=self._layout is not None)
        log.on_fatal = self._fail
        await self.administration.audit_table.open(Path(config.node.data_dir))
        if self.security.provider is not None:
            await self.security.provider.start(Path(config.node.data_dir))
        if self._session_sharing is not None:
            await self._session_sharing.open()
        self.public_logs.open(log, config.log.public_logs)
        for partition in log.hosted:
            if partition < config.node.partitions:  # the others are public logs
                await self._open_processor(partition, log)
        await self._token_audit.open()

    async def _open_processor(self, partition: int, log: LogNode) -> PartitionProcessor:
        """Open the tables and the processor of a hosted partition. Raises StoreError.

        The caller then starts the processor, and after it the group.
        """
        config = self.config
        options = StoreOptions(overlay_bytes_max=config.tables.pending_max_bytes)
        store = await asyncio.to_thread(
            LmdbStore.open, self._tables(partition), partition=partition, options=options, executor=self._store_thread
        )
        store.check_space_later()
        write_back = WriteBackOptions(seconds=config.tables.checkpoint_interval_ms / 1000)
        self.processors[partition] = processor = PartitionProcessor(
            log.group(partition),
            store,
            partitions=config.node.partitions,
            clock_ms=clock_ms,
            duties=self._duties,
            on_deployments=self._set_deployments,
            on_fatal=self._fail,
            on_leader=self._leadership_changed,
            behind=partial(self._behind, log),
            options=ProcessorOptions(write_back=write_back),
        )
        processor.counts.on_ended = self.history.count
        self.router.host(processor)
        return processor

    def _leadership_changed(self) -> None:
        self.router.changed()
        self.administration.jobs.wake()
        self.administration.erasures.wake()
        if self._fabric is not None:
            self._format_upgrade.leadership_changed()

    def _cluster_behind(self, entry_format: int) -> list[str]:
        """Like `_behind`, but a member that is down does not count once a partition here has recorded the format."""
        if self.log is None or any(each.has_format(entry_format) for each in self.processors.values()):
            return []
        return self._behind(self.log, entry_format)

    def _behind(self, log: LogNode, entry_format: int) -> list[str]:
        """Return the cluster members that may be unable to read entries of this format."""
        if self._fabric is None:
            return []
        if self.metadata is None:
            return ["another node"]  # The members are not known yet.
        known = (self.metadata.view if self.metadata.view.founded else self.metadata.expected).nodes
        if not known:
            return ["another node"]
        # All processes of a server run the same release.
        servers = {server_of(row.name) for row in known.values() if row.state is not NodeState.REMOVED}
        return [name for name in sorted(servers - {server_of(self.name)}) if log.format_of(name) < entry_format]

    def _tables(self, partition: int) -> Path:
        return Path(self.config.node.data_dir) / "partitions" / str(partition)

    async def _close_processor(self, partition: int) -> None:
        """Stop leading, write back the last changes and close the tables, which stay on disk."""
        self.router.leave(partition)
        await self.processors.pop(partition).close()

    async def _listen(self) -> None:
        """Open the client ports. Several processes share HTTP and gRPC, and the first one serves the admin port."""
        listen, layout = self.config.listen, self._layout
        listeners: list[tuple[str, Callable[[str, int, Tls | None], Awaitable[None]], int, str]] = [
            ("HTTP ingress", partial(self.http.start, shared=layout is not None), listen.http, "listen.http_port"),
            ("gRPC listener", self.grpc.start, listen.grpc, "listen.grpc_port"),
            ("admin listener", self.admin.start, listen.admin, "listen.admin_port"),
        ]
        if layout is not None and layout.is_first:
            self.grpc.add_local_address(layout.public_logs_address)
        elif layout is not None:
            self.http.port, self.grpc.port, self.admin.port = listen.http, listen.grpc, listen.admin
            listeners = [] if layout.is_retiring else listeners[:2]
        for what, start, port, setting in listeners:
            try:
                await start(listen.host, port, self.security.clients)
            except OSError as error:
                raise cannot_listen(what, setting, listen.host, port, error) from error

    async def _lead(self) -> None:
        """Start the processors, the coordination and the log, and wait until every partition has a leader or has
        failed.
        """
        assert self.log is not None, "_open comes first"
        self.deployments.when_loaded(self.sessions.catalog_loaded)  # first, so that no attempt starts before it
        for processor in self.processors.values():
            processor.start()
        if self._fabric is not None:
            self._remote = self._fabric.requests(self.router, self.grpc.port, self.deployments)
            self.others = NodeRequests(self._fabric.links, self._answer_node)
            format_of = self.log.format_of
            self.relay = Relay(self._fabric.links, self.sessions, lambda node: format_of(node) >= WORKER_ROSTER_FORMAT)
        self.deployments.start()
        self.metadata = coordinate(
            config=self.config, fabric=self._fabric, http=self.http.port, grpc=self.grpc.port, admin=self.admin.port,
            clock_ms=clock_ms, fail=self._fail, layout=self._layout,
        )  # fmt: skip
        if self._fabric is not None:
            self._fabric.start(self.log)
        if self.backup is not None:
            self.backup.start(self.log)
        if self._process is not None:
            self._process.start(self.log, self.metadata, partial(self._behind, self.log))
        await self.log.start()
        if self._fabric is not None:
            self.reconciler = self._reconcile(self.log, self.metadata)
        if self._session_sharing is not None:
            self._session_sharing.start()
        while not all(
            self.router.is_led(number) or self._has_failed(number) for number in range(self.router.partitions)
        ):
            if self.fatal.done():
                raise self.fatal.result()
            self._changed.clear()
            await self._changed.wait()
        await self.grpc.set_ready(self.router.ready)
        self._watch = asyncio.get_running_loop().create_task(self._update_health())
        self.attention.start()
        self.administration.blockages.start()
        self._versions.start()

    def _reconcile(self, log: LogNode, metadata: Coordination) -> Reconciler:
        """Start the reconciler, which may add partitions to this node and remove them."""
        self.public_logs.leader_elsewhere = lambda number: leader_of_log(metadata.view, number)
        host = PartitionHost(
            log,
            self.processors,
            self.public_logs,
            tables=self._tables,
            open_processor=lambda partition: self._open_processor(partition, log),
            close_processor=self._close_processor,
        )
        options = ReconcilerOptions(replace_after_ms=self.config.cluster.replace_after_ms)
        reconciler = Reconciler(self.name, log, host, metadata, clock_ms=clock_ms, options=options)
        reconciler.start()
        return reconciler

    async def _update_health(self) -> None:
        """Keep the gRPC health status in step with the router's readiness."""
        ready = self.router.ready
        while True:
            self._changed.clear()
            if self.router.ready is not ready:
                ready = self.router.ready
                await self.grpc.set_ready(ready)
            await self._changed.wait()

    def _on_leaders_changed(self) -> None:
        self._changed.set()
        self.deployments.load()

    def _has_failed(self, partition: int) -> bool:
        processor = self.processors.get(partition)
        return processor is not None and processor.failure is not None

    async def _answer_node(self, method: str, request: bytes) -> bytes:
        """Serve an admin request that a peer addressed to this node rather than to a leader. Raises AdminError."""
        known = self.administration.internal_methods.get(method)
        return await (self.maintenance.serve_local(method, request) if known is None else known(request))

    def _history(self) -> str:
        return history_of(self.config, self._fabric)

    def _grpc_address(self, node: str) -> str:
        return "" if self._remote is None else self._remote.grpc_address(node)

    def _duties(self, processor: PartitionProcessor) -> LeaderDuties:
        """Create the components that run only while this node leads the processor's partition."""
        return LeaderDuties(
            processor,
            invoker=partial(self._invoker, processor),
            courier=self.router.deliver,
            stalled=self._stalled,
            mover=partial(self._mover, processor),
            timers_in_memory=self.config.tables.timers_in_memory,
            catalog=lambda: self.catalog,
            when_catalog_loaded=self.deployments.when_loaded,
        )

    def _stalled(self, processor: PartitionProcessor) -> StalledInvocations:
        """Create the tracker of a led partition's paused and failing invocations."""
        reconnects = RetryOnReconnect(processor, lambda: self.catalog, self.endpoints)
        self.stalled[processor.partition] = stalled = StalledInvocations(processor.storage, reconnects)
        return stalled

    def _mover(self, processor: PartitionProcessor, host: LeaderHost) -> Mover:
        mover = Mover(processor, host, self.sessions, lambda: self.catalog, self._pace_of_moves)
        self.movers[processor.partition] = mover
        return mover

    def _invoker(self, processor: PartitionProcessor, host: LeaderHost) -> Invoker:
        config, partition = self.config.invoker, processor.partition
        history_start_ms = processor.storage.get(META, b"", HISTORY_START) or 0
        options = InvokerOptions(
            concurrent_attempts_max=config.concurrent_attempts_max,
            eager_state_bytes_max=config.eager_state_max_bytes,
            journal_bytes_max=config.journal_max_bytes,
            protocol_max=config.protocol_max,
        )
        invoker = Invoker(
            host, self.sessions, lambda: self.deployments.catalog, options, counts=self.attempts,
            http=self.http_endpoints, spans=self.traces, capacity=self._app_capacity,
            catch_up=self.deployments.catch_up, term=LeaderTerm(partition, history_start_ms, processor.term),
        )  # fmt: skip
        self.invokers[partition] = invoker
        return invoker

    def _backlog_ahead(self, partition: int, command: Invoke) -> int:
        invoker = self.invokers.get(partition)
        return 0 if invoker is None else invoker.backlog_ahead(command)

    def _is_at_backlog_quota(self, partition: int, command: Invoke) -> bool:
        if not self.catalog.namespaces or (invoker := self.invokers.get(partition)) is None:
            return False
        namespace = namespace_of(command.target.service)
        quota = self.catalog.namespace(namespace).quotas.backlog
        return 0 < quota <= invoker.namespace_backlog(namespace) + self.stalled[partition].waiting.count(namespace)

    def _set_deployments(self, rows: CatalogRows) -> None:
        self.deployments.update(self.processors[CATALOG_PARTITION].deployments_index, rows)

    def _notify_processors(self) -> None:
        for processor in self.processors.values():
            processor.catalog_changed()
        asyncio.get_running_loop().call_soon(self._notify_sessions)  # Later, since it proposes commands.

    def _notify_sessions(self) -> None:
        self.sessions.catalog_changed({deployment.address for deployment in self.catalog.deployments.values()})

    async def spread_catalog(self) -> None:
        """Wait, for a limited time, until the other nodes have this node's version of the catalog."""
        if self._remote is not None:
            await self._remote.spread_catalog(self.deployments.index)

    def _fail(self, error: BaseException) -> None:
        self._changed.set()
        if not self.fatal.done():
            self.fatal.set_result(error)

    # ------------------------------------------------------------ stopping

    async def stop(self) -> None:
        """Finish the requests that can still finish, write back the tables and close the write-ahead log."""
        if self._watch is not None:
            self._watch.cancel()
        self.attention.close()
        self.administration.blockages.close()
        if self.security.provider is not None:
            self.security.provider.close()
        if self._session_sharing is not None:
            await self._session_sharing.close()
        await self._versions.close()
        await self.administration.jobs.close()
        await self.administration.erasures.close()
        self._format_upgrade.close()
        self.deployments.close()
        if self.reconciler is not None:
            await self.reconciler.close()
        if self.log is not None:
            self.log.retire()
        self.sessions.begin_stop()
        grace = self.config.node.stop_grace_ms / 1000
        timer = asyncio.get_running_loop().call_later(grace, self.ingress.close)
        await asyncio.gather(
            self.http.close(
                grace + LAST_RESPONSES_SECONDS, 0.0 if self.router.alone else IDLE_CONNECTION_GRACE_SECONDS
            ),
            self.grpc.close(grace + LAST_RESPONSES_SECONDS),
            self._disconnect_workers(),
        )
        timer.cancel()
        self.ingress.close()
        await self._token_audit.close()
        await self.administration.audit_table.close()
        if self.backup is not None:
            await self.backup.close()
        if self._log_proxy is not None:
            await self._log_proxy.close()
        if self._process is not None:
            await self._process.wait_for_siblings(grace + LAST_RESPONSES_SECONDS + IDLE_CONNECTION_GRACE_SECONDS)
        await asyncio.gather(*(processor.close() for processor in self.processors.values()))
        if self.traces is not None:
            await asyncio.to_thread(self.traces.close)
        self.endpoints.close()
        await self.sessions.close()
        await self.http_endpoints.close()
        if self.metadata is not None:
            await self.metadata.close()
        if self._fabric is not None:
            await self._fabric.links.close()
        if self.log is not None:
            await self.log.close()
        await self.admin.close(0)
        self.queries.close()
        self._store_thread.shutdown(wait=False)

    async def _disconnect_workers(self) -> None:
        """End the workers' calls, which the gRPC server waits for, once no request needs them."""
        while self.ingress.outstanding:  # noqa: ASYNC110 - the grace period ends this wait
            await asyncio.sleep(STOP_POLL_SECONDS)
        self._workers.close()


def _defaults(config: Config) -> Settings:
    return Settings(**msgspec.structs.asdict(config.services))


def _ingress_options(config: Config) -> IngressOptions:
    ingress = config.ingress
    return IngressOptions(
        request_seconds_max=ingress.request_timeout_ms / 1000,
        requests_outstanding_max=ingress.requests_outstanding_max,
        body_bytes_max=ingress.body_max_bytes,
        stream_requests_max=ingress.stream_requests_max,
    )


def _admission_options(config: Config) -> AdmissionOptions:
    """Let one service's held requests take at most a quarter of the outstanding ones, so that others find a place."""
    ingress = config.ingress
    return AdmissionOptions(backlog_max=ingress.backlog_max, held_max=max(1, ingress.requests_outstanding_max // 4))


def _http_limits(config: Config) -> HttpLimits:
    ingress = config.ingress
    return HttpLimits(
        header_bytes_max=ingress.header_max_bytes,
        header_count_max=ingress.header_count_max,
        body_bytes_max=ingress.body_max_bytes,
        connections_max=ingress.connections_max,
        head_seconds_max=ingress.head_timeout_ms / 1000,
        body_seconds_max=ingress.body_timeout_ms / 1000,
        idle_seconds_max=ingress.idle_timeout_ms / 1000,
    )
