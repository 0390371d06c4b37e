"""A node with the role ``log``: it serves public logs, health and metrics, and has no partition processors."""

from __future__ import annotations

import logging
from functools import partial

from holdfast_cluster.admin.listener import LIMITS as ADMIN_LIMITS
from holdfast_cluster.admin.listener import NO_LEADER, PROBES, AdminHttp, NodeStatus, role
from holdfast_cluster.core.config.config import Config
from holdfast_cluster.core.http.server import HttpServer
from holdfast_cluster.core.public_log.public_logs import PublicLogs, public_log_options
from holdfast_cluster.core.routing.router import Router
from holdfast_cluster.core.security.guards import guard_http
from holdfast_cluster.core.security.permissions import Permission
from holdfast_cluster.node import metrics_readings as readings
from holdfast_cluster.node.foundation import LAST_RESPONSES_SECONDS, Foundation
from holdfast_cluster.node.host.descriptors import Shares, open_files_max, within_share
from holdfast_cluster.node.ports.grpc_server import GrpcServer, log_service
from holdfast_cluster.node.troubles.write_troubles import WriteTroubles

logger = logging.getLogger(__name__)


class LogServer:
    """A running log-only node, created by `LogServer.start`."""

    def __init__(self, base: Foundation) -> None:
        config, security = base.config, base.security
        self.base = base
        self.name = config.node.name
        self.fatal = base.fatal
        logs = PublicLogs(base.log, config.log.public_logs, public_log_options(config))
        remote = None if base.fabric is None else base.fabric.requests(Router(0, alone=False), base.addresses)
        self.grpc = GrpcServer(log_service(base.log_servicer(logs, remote)), tokens=security.tokens)
        base.troubles.add(WriteTroubles(base.log, logs).find)
        collectors = readings.Collectors()
        status = NodeStatus(
            name=self.name,
            cluster=config.node.cluster,
            security=security,
            fatal=base.fatal,
            ingress_url=lambda: None,
            readiness=partial(_readiness, logs),
            troubles=base.troubles,
            readings=collectors.read,
            outdated_peers=base.outdated_peers,
        )
        serve_admin = guard_http(AdminHttp(status), security.tokens, Permission.READ, *PROBES)
        self.admin = HttpServer("admin", serve_admin, within_share(ADMIN_LIMITS, Shares.of(open_files_max()).admin))
        collectors.add(
            partial(readings.of_status, status),
            partial(readings.of_troubles, base.troubles.find),
            partial(readings.of_http, self.admin),
            partial(readings.of_log, base.log, logs),
        )

    @classmethod
    async def start(cls, config: Config) -> LogServer:
        """Start a node and return once it serves requests.

        Raises LogError (DirectoryInUse, WrongDirectory, ...) or OSError, after releasing everything that it opened.
        """
        base = await Foundation.open(config, partitions=0)
        try:
            server = cls(base)
        except BaseException:
            await base.close()
            raise
        try:
            await server._start()
        except BaseException:
            await server.stop()
            raise
        return server

    async def _start(self) -> None:
        base = self.base
        if base.security.provider is not None:
            await base.security.provider.start(base.directory)
        await base.listen("grpc", self.grpc.start)
        await base.listen("admin", self.admin.start)
        if base.fabric is not None:
            base.fabric.start(base.log)
        await base.log.start()
        await self.grpc.set_ready(True)

    def announce(self) -> None:
        """Log that the node is ready, with its addresses."""
        node, logs = self.base.config.node, self.base.config.log.public_logs
        logger.info(
            "node %s of cluster %s is ready: %d public logs in %s", node.name, node.cluster, logs, node.data_dir
        )
        logger.info("gRPC %s, admin %s", self.base.addresses.of("grpc"), self.base.addresses.url("admin"))

    async def stop(self) -> None:
        """Finish the accepted requests and close the write-ahead log."""
        if self.base.security.provider is not None:
            self.base.security.provider.close()
        await self.grpc.close(self.base.config.node.stop_grace_ms / 1000 + LAST_RESPONSES_SECONDS)
        await self.base.close()
        await self.admin.close(0)


def _readiness(logs: PublicLogs) -> tuple[bool, dict[str, str]]:
    """Return whether every public log has a leader, and this node's role in each."""
    known = {f"log-{log.number}": role(log.serves, log.leader) for log in logs}
    return bool(known) and NO_LEADER not in known.values(), known
