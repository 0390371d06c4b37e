"""Decides which metadata change a node must propose by itself: its own row, and as controller liveness and voters."""

from __future__ import annotations

from collections.abc import Collection, Mapping

import msgspec

from holdfast_cluster.core.coordination.changes import (
    Adopt,
    Announce,
    Change,
    Forget,
    Found,
    SetAlive,
    SetState,
    SetVoters,
)
from holdfast_cluster.core.coordination.metadata import ClusterView, NodeRow, NodeState
from holdfast_log.types import server_of

VOTERS_MAX = 5
"""Five voters tolerate the loss of two. More would only slow each change."""
VOTERS_MIN = 3
"""Minimum number of voters if the cluster has that many nodes, lost ones included. With fewer, losing one node could
lose the metadata permanently.
"""
REPLACE_MS = 60_000
"""Silence after which a voter is replaced. There is little to hand over, so it is shorter than for partitions."""
SILENCE_MS_MIN = 2_000
"""A node that reconnects within this time is not recorded as silent."""

_DRAINING, _LOST = 1, 2  # ranks of nodes that are less suitable as voters


class Contact(msgspec.Struct, frozen=True):
    """This node's connection to another node, and the time at which it last changed."""

    connected: bool
    since_ms: int
    seen_by: str = ""
    """While disconnected, another node that is connected to it."""


def next_change(
    view: ClusterView,
    own: Announce,
    first: Found | Adopt | None,
    contacts: Mapping[str, Contact],
    *,
    controls: bool,
    now_ms: int,
    retiring: bool = False,
    siblings: Collection[str] = (),
) -> Change | None:
    """Return the change that this node should propose, if any.

    ``first`` is the change that the controller must propose while the voters have committed nothing. ``retiring``
    means that this node is a process that its server no longer needs. ``siblings`` are the server's other processes.
    """
    if controls and first is not None:
        return first
    if not view.founded:
        return None
    row = view.nodes.get(own.name)
    if row is None:
        return own
    if row.state is not NodeState.REMOVED:
        if (row.addresses, row.location) != (own.addresses, own.location):
            return own
        state = NodeState.DRAINING if retiring else view.nodes.get(server_of(own.name), row).state
        if row.state is not state:
            return SetState(own.name, state)
        if (cleanup := _drop_vanished_process(view, own.name, siblings)) is not None:
            return cleanup
    if controls:
        voters = better_voters(view, now_ms)
        if voters != view.voters:
            return SetVoters(voters, view.version)
        for row in view.nodes.values():
            contact = contacts.get(row.name)
            if contact is not None and _needs_update(row, contact, now_ms):
                return SetAlive(row.name, contact.connected, contact.since_ms, contact.seen_by)
    return None


def _drop_vanished_process(view: ClusterView, server: str, siblings: Collection[str]) -> Change | None:
    """Drain and then forget a process that ``server`` no longer has, for example after its disk was replaced."""
    for name, row in view.nodes.items():
        if name != server and server_of(name) == server and name not in siblings:
            if row.state is NodeState.ACTIVE:
                return SetState(name, NodeState.DRAINING)
            if not any(name in desired.voters for desired in view.placements.values()):
                return Forget(name)
    return None


def better_voters(view: ClusterView, now_ms: int) -> tuple[str, ...]:
    """Return the best set of voters: an odd number of stable nodes, at most VOTERS_MAX, preferring the current voters.

    A machine has at most one vote, and only a server's first process votes. A lost node retains its vote while there
    are too few others.
    """
    drawbacks = dict.fromkeys(view.voters, 0)  # founders may not have announced themselves yet
    for name, row in view.nodes.items():
        if row.state is NodeState.REMOVED or name != server_of(name) or (not row.alive and name not in view.voters):
            drawbacks.pop(name, None)
        elif not row.alive and now_ms - row.since_ms >= REPLACE_MS:
            drawbacks[name] = _LOST
        else:
            drawbacks[name] = _DRAINING if row.state is NodeState.DRAINING else 0
    best_by_machine: dict[str, str] = {}
    for name in sorted(drawbacks, key=lambda name: (drawbacks[name], name not in view.voters, name)):
        best_by_machine.setdefault(view.machine_of(name), name)
    preferred = list(best_by_machine.values())
    able = sum(drawbacks[name] != _LOST for name in preferred)
    seats = max(able, min(VOTERS_MIN, len(preferred)))
    # `(seats - 1) | 1` rounds down to an odd number.
    chosen = tuple(sorted(preferred[: min(VOTERS_MAX, (seats - 1) | 1)]))
    alive = sum(name in view.nodes and view.nodes[name].alive for name in chosen)
    return chosen if 2 * alive > len(chosen) else view.voters


def _needs_update(row: NodeRow, contact: Contact, now_ms: int) -> bool:
    if (row.alive, row.seen_by) == (contact.connected, contact.seen_by):
        return False
    return contact.connected or now_ms - contact.since_ms >= SILENCE_MS_MIN
