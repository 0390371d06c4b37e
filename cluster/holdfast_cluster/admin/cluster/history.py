"""Adds up the recent history of all nodes, and determines what it lacks."""

from __future__ import annotations

import asyncio
import time
from typing import NamedTuple

from holdfast_cluster.admin.cluster.node_status import STATUS_OF_NODE
from holdfast_cluster.admin.node_core import NodeCore, ask_other_nodes
from holdfast_cluster.admin.node_methods import NodeMethod, as_json, as_msgpack
from holdfast_cluster.core.metrics.history import RINGS, Point, Slots, merged
from holdfast_cluster.core.routing.admin_error import InvalidRequest
from holdfast_cluster.core.security.caller import Caller
from holdfast_proto.names.namespaces import local_name

HISTORY_OF_NODE = NodeMethod("HistoryOfNode", as_json(int), as_msgpack(Slots))


class ClusterHistory(NamedTuple):
    step_ms: int
    points: list[Point]
    handlers: dict[str, Point]
    missing_nodes: list[str]
    """The nodes that may have run within the period, and did not answer."""
    counted_since_ms: dict[str, int]
    """The nodes that have started within the period, with that time."""


async def cluster_history(node: NodeCore, minutes: int, caller: Caller) -> ClusterHistory:
    """Raises InvalidRequest."""
    if minutes not in RINGS:
        raise InvalidRequest(f"minutes must be one of {', '.join(map(str, RINGS))}, got {minutes}")
    rings, statuses = await asyncio.gather(
        ask_other_nodes(node, HISTORY_OF_NODE, minutes),
        ask_other_nodes(node, STATUS_OF_NODE, request=None),
    )
    counted, started_ms = [node.history.slots(minutes)], {node.name: node.started_at_ms}
    for name, ring in rings.items():
        if ring is not None and (status := statuses.get(name)) is not None:
            counted.append(ring)
            started_ms[name] = status.started_at_ms
    step_ms, points, handlers = merged(minutes, counted, time.time(), caller.covers)
    first_ms, rows = points[0].at, node.metadata.view.nodes.values()
    expected = {row.name for row in rows if row.alive or row.since_ms > first_ms}
    return ClusterHistory(
        step_ms=step_ms,
        points=points,
        handlers={local_name(name): total for name, total in handlers.items()},
        missing_nodes=sorted(expected - started_ms.keys()),
        counted_since_ms={name: at_ms for name, at_ms in sorted(started_ms.items()) if at_ms > first_ms},
    )
