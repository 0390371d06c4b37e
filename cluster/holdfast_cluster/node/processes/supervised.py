"""The duties of a node that is one of a server's several processes (see `layout`).

Every process reports to the supervisor. Process 0 *expands* the server: it reports when the other processes may start.
A process *retires* after ``node.processes`` was lowered: it hands over its replicas, leaves the cluster and exits.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Callable
from contextlib import suppress

from holdfast_cluster.core.coordination.coordination import Coordination
from holdfast_cluster.core.coordination.metadata import NodeState
from holdfast_cluster.node.processes.layout import ProcessLayout, Report, stored_processes
from holdfast_log.node.log_node import LogNode

logger = logging.getLogger(__name__)

PROCESSES_FORMAT = 3
"""The first format whose release supports several processes. Earlier ones would refuse their certificates, and would
place two replicas on one machine.
"""
HEARTBEAT_SECONDS = 1.0
POLL_SECONDS = 0.05
WARNING_POLLS = 200
"""Number of polls after which process 0 logs why the others have not started."""

OutdatedNodes = Callable[[int], list[str]]
"""Returns the members of the cluster that are not known to support a format."""


class SupervisedProcess:
    def __init__(self, layout: ProcessLayout, supervisor: socket.socket) -> None:
        self.layout = layout
        self.has_retired = False
        """Whether this process has left the cluster, after which its directory may be deleted."""
        self.on_retired: Callable[[], None] = lambda: None
        self._supervisor = supervisor
        self._supervisor.setblocking(False)
        self._expanded = False
        self._outdated: OutdatedNodes | None = None
        self._task: asyncio.Task[None] | None = None

    def report(self, report: Report) -> None:
        """Send a report, or drop it if the supervisor is dead or has not read for minutes."""
        with suppress(BlockingIOError, ConnectionError):
            self._supervisor.send(report.value)

    def send_heartbeats(self) -> None:
        self.report(Report.HEARTBEAT)
        asyncio.get_running_loop().call_later(HEARTBEAT_SECONDS, self.send_heartbeats)

    def start(self, log: LogNode, coordination: Coordination, outdated: OutdatedNodes) -> None:
        """Start the background work, once the node accepts connections from other nodes."""
        self._outdated = outdated
        if self.layout.is_first:
            self._expanded = bool(stored_processes(self.layout.server))
            self._task = asyncio.create_task(self._expand(outdated))
        elif self.layout.is_retiring:
            self._task = asyncio.create_task(self._retire(log, coordination))

    def may_expand(self) -> bool:
        """Return whether the other processes should be running. Only process 0 can determine this."""
        if not self._expanded and self._outdated is not None:
            self._expanded = not self._outdated(PROCESSES_FORMAT)
        return self._expanded

    async def _expand(self, outdated: OutdatedNodes) -> None:
        polls = 0
        while not self.may_expand():
            polls += 1
            if polls == WARNING_POLLS:
                logger.warning(
                    "node %s runs as one process until all nodes have connected with this release; waiting for %s",
                    self.layout.name, ", ".join(outdated(PROCESSES_FORMAT)),
                )  # fmt: skip
            await asyncio.sleep(POLL_SECONDS)
        self.report(Report.EXPAND)

    async def _retire(self, log: LogNode, coordination: Coordination) -> None:
        """Leave the cluster once this node hosts no replica. The coordination drains it meanwhile."""
        name = self.layout.name
        logger.info("node.processes was lowered, so process %s hands over its replicas and exits", name)
        while True:
            row = coordination.view.nodes.get(name)
            drained = row is not None and row.state is NodeState.DRAINING and not log.hosted
            if drained and await coordination.withdraw():
                self.has_retired = True
                self.on_retired()
                return
            await asyncio.sleep(10 * POLL_SECONDS)

    async def wait_for_siblings(self, seconds_max: float) -> None:
        """While stopping, wait until the other processes have answered their clients, which may need this process."""
        if self._task is not None:
            self._task.cancel()
        self.report(Report.IDLE)
        with suppress(TimeoutError, ConnectionError):
            async with asyncio.timeout(seconds_max):
                await asyncio.get_running_loop().sock_recv(self._supervisor, 1)
