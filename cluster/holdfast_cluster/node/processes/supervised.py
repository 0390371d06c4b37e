"""The duties of a node that is one of a server's several processes (see `layout`).

Every process reports to the supervisor. Process 0 *expands* the server: it reports when the other processes may start.
A process *retires* after ``node.processes`` was lowered: it hands over its replicas, leaves the cluster and exits.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from contextlib import suppress

from holdfast_cluster.core.coordination.coordination import Coordination
from holdfast_cluster.core.coordination.metadata import NodeState
from holdfast_cluster.node.processes.layout import ProcessLayout, Report
from holdfast_log.node.log_node import LogNode

logger = logging.getLogger(__name__)

HEARTBEAT_SECONDS = 1.0
POLL_SECONDS = 0.5


class SupervisedProcess:
    def __init__(self, layout: ProcessLayout, supervisor: socket.socket) -> None:
        self.layout = layout
        self.has_retired = False
        """Whether this process has left the cluster, after which its directory may be deleted."""
        self.stop = asyncio.Event()
        """Set by a signal, or when the process has retired."""
        self._supervisor = supervisor
        self._supervisor.setblocking(False)
        self._task: asyncio.Task[None] | None = None

    def report(self, report: Report) -> None:
        """Send a report, or drop it if the supervisor is dead or has not read for minutes."""
        with suppress(BlockingIOError, ConnectionError):
            self._supervisor.send(report.value)

    def send_heartbeats(self) -> None:
        self.report(Report.HEARTBEAT)
        asyncio.get_running_loop().call_later(HEARTBEAT_SECONDS, self.send_heartbeats)

    def start(self, log: LogNode, coordination: Coordination) -> None:
        """Start the background work, once the node accepts connections from other nodes."""
        if self.layout.is_first:
            self.report(Report.EXPAND)
        elif self.layout.is_retiring:
            self._task = asyncio.create_task(self._retire(log, coordination))

    async def _retire(self, log: LogNode, coordination: Coordination) -> None:
        """Leave the cluster once this node hosts no replica. The coordination drains it meanwhile."""
        name = self.layout.name
        logger.info("node.processes was lowered, so process %s hands over its replicas and exits", name)
        while True:
            row = coordination.view.nodes.get(name)
            drained = row is not None and row.state is NodeState.DRAINING and not log.hosted
            if drained and await coordination.withdraw():
                self.has_retired = True
                self.stop.set()
                return
            await asyncio.sleep(POLL_SECONDS)

    async def wait_for_siblings(self, seconds_max: float) -> None:
        """While stopping, wait until the other processes have answered their clients, which may need this process."""
        if self._task is not None:
            self._task.cancel()
        self.report(Report.IDLE)
        with suppress(TimeoutError, ConnectionError):
            async with asyncio.timeout(seconds_max):
                await asyncio.get_running_loop().sock_recv(self._supervisor, 1)
