"""Checks that a node at rest stops writing: its housekeeping must end once the work has ended."""

from __future__ import annotations

from holdfast_log.simulation.history import require
from holdfast_partition_processor.simulation.cluster import SimulatedCluster

PAUSE_SECONDS = 1.0
"""The pause in its writes that each node must reach. The probes of a disk that is in doubt leave no longer one."""
FLUSHES_MAX = 500
"""The flushes that a node may need before that pause, for its last trims and rewrites."""


class RestCheck:
    """Watches the nodes of a cluster whose work has finished, and whose faults are healed."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self._time = cluster.time
        self._writing = list(cluster.nodes)
        self._first_flushes: dict[str, int] = {}
        self._latest: dict[str, tuple[list[int], float]] = {}  # By node, its counts of writes and when they changed.

    def poll(self) -> bool:
        """Return whether every node has paused. Raises Violation."""
        now = self._time.now()
        for node in list(self._writing):
            if node.components is None:
                continue
            name, flushes = node.name, node.components.log.flushes
            added = flushes - self._first_flushes.setdefault(name, flushes)
            require(added <= FLUSHES_MAX, "rest", f"{name} has flushed its log {added} times since the work ended")
            writes = [flushes, *(processor.durable_index for processor in node.processors)]
            if name not in self._latest or self._latest[name][0] != writes:
                self._latest[name] = writes, now
            elif now - self._latest[name][1] >= PAUSE_SECONDS:
                self._writing.remove(node)
        return not self._writing
