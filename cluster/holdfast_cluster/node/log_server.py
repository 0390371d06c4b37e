"""A node with the role ``log``: it serves public logs, health and metrics, and has no partition processors."""

from __future__ import annotations

import asyncio
import logging
from pathlib import Path

from holdfast_cluster.admin.listener import LIMITS as ADMIN_LIMITS
from holdfast_cluster.admin.listener import NO_LEADER, PROBES, AdminHttp, role
from holdfast_cluster.core.config.config import Config
from holdfast_cluster.core.http.server import HttpServer
from holdfast_cluster.core.metrics.catalog import Reading
from holdfast_cluster.core.public_log.grpc_api import LogServicer
from holdfast_cluster.core.public_log.public_logs import PublicLogs, public_log_options
from holdfast_cluster.core.routing.remote_node import RemoteNodes
from holdfast_cluster.core.routing.router import Router
from holdfast_cluster.core.security.guards import guard_http
from holdfast_cluster.core.security.permissions import Permission
from holdfast_cluster.core.security.security import open_security
from holdfast_cluster.node.fabric import Fabric, history_of, open_fabric, open_log
from holdfast_cluster.node.grpc_server import GrpcServer, log_service
from holdfast_cluster.node.metrics_readings import read_log_server
from holdfast_cluster.node.start_failure import cannot_listen
from holdfast_cluster.node.write_problems import WriteProblems
from holdfast_log.node.log_node import LogNode
from holdfast_proto.text import format_address

logger = logging.getLogger(__name__)

LAST_RESPONSES_SECONDS = 1.0
"""Extra time after the stop grace period, to send the responses that report that the node is stopping."""


class LogServer:
    """A running log-only node, created by `LogServer.start`. ``fatal`` has the same meaning as in `Node`."""

    def __init__(self, config: Config) -> None:
        self.config = config
        self.name = config.node.name
        self.cluster = config.node.cluster
        self.public_logs = PublicLogs(public_log_options(config))
        self._write_problems = WriteProblems(self.public_logs)
        servicer = LogServicer(self.public_logs, self._grpc_address, lambda: history_of(config, self._fabric))
        self.security = open_security(config)
        self.grpc = GrpcServer(log_service(servicer), tokens=self.security.tokens)
        serve_admin = guard_http(AdminHttp(self), self.security.tokens, Permission.READ, *PROBES)
        self.admin = HttpServer("admin", serve_admin, ADMIN_LIMITS)
        self.fatal: asyncio.Future[BaseException] = asyncio.get_running_loop().create_future()
        self._fabric: Fabric | None = None
        self._remote: RemoteNodes | None = None
        self.log: LogNode | None = None

    @classmethod
    async def start(cls, config: Config) -> LogServer:
        """Start a node and return once it serves requests.

        Raises LogError (DirectoryInUse, WrongDirectory, ...) or OSError, after releasing everything that it opened.
        """
        server = cls(config)
        try:
            await server._start()
        except BaseException:
            await server.stop()
            raise
        return server

    async def _start(self) -> None:
        config, listen = self.config, self.config.listen
        self._fabric = fabric = await open_fabric(config, self.security.nodes)
        self.log = log = await open_log(config, 0, fabric)
        log.on_fatal = self._fail
        if self.security.provider is not None:
            await self.security.provider.start(Path(config.node.data_dir))
        self.public_logs.open(log, config.log.public_logs)
        for what, server, port, setting in (
            ("gRPC listener", self.grpc, listen.grpc, "listen.grpc_port"),
            ("admin listener", self.admin, listen.admin, "listen.admin_port"),
        ):
            try:
                await server.start(listen.host, port, self.security.clients)
            except OSError as error:
                raise cannot_listen(what, setting, listen.host, port, error) from error
        if fabric is not None:
            self._remote = fabric.requests(Router(0, alone=False), self.grpc.port)
            fabric.start(log)
        await log.start()
        await self.grpc.set_ready(True)

    def _grpc_address(self, node: str) -> str:
        return "" if self._remote is None else self._remote.grpc_address(node)

    def readiness(self) -> tuple[bool, dict[str, str]]:
        """Return whether every public log has a leader, and this node's role in each."""
        known = {f"log-{log.number}": role(log.serves, log.leader) for log in self.public_logs}
        return bool(known) and NO_LEADER not in known.values(), known

    def write_problems(self) -> list[str]:
        return self._write_problems.find(self.log)

    ingress_url = None

    def readings(self) -> list[Reading]:
        return read_log_server(self)

    def announce(self) -> None:
        """Log that the node is ready, with its addresses."""
        config, logs = self.config, self.config.log.public_logs
        logger.info("node %s of cluster %s is ready: %d public logs in %s", self.name, self.cluster, logs,
                    config.node.data_dir)  # fmt: skip
        host = config.listen.host
        admin = f"{self.security.scheme}://{format_address(host, self.admin.port)}"
        logger.info("gRPC %s, admin %s", format_address(host, self.grpc.port), admin)

    def _fail(self, error: BaseException) -> None:
        if not self.fatal.done():
            self.fatal.set_result(error)

    async def stop(self) -> None:
        """Finish the accepted requests and close the write-ahead log."""
        if self.security.provider is not None:
            self.security.provider.close()
        await self.grpc.close(self.config.node.stop_grace_ms / 1000 + LAST_RESPONSES_SECONDS)
        if self._fabric is not None:
            await self._fabric.links.close()
        if self.log is not None:
            await self.log.close()
        await self.admin.close(0)
