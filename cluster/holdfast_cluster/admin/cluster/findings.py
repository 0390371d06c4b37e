"""Derives the troubles of nodes and partitions from a cluster's status, and notes about the changes in progress.

A *finding* is a line that `holdfast cluster status` prints: a trouble or a note. A partition's ``going_on`` describes
the placement change in progress, if any.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence

from holdfast_cluster.core.troubles.idle_nodes import idle_nodes_note
from holdfast_log.types import server_of
from holdfast_proto import admin_pb2 as pb

LAG_ENTRIES_MIN = 1_000
"""A smaller lag is normal under load, and is not reported."""
LISTED_MAX = 8
CLUSTER = "cluster"
"""The subject of the troubles that concern no single node."""

Observation = pb.Trouble | str
"""A trouble or a note."""


def observations(
    status: pb.ClusterStatus,
    *,
    now_ms: int,
    replace_after_ms: int,
    seen_by: Mapping[str, str],
    joining: Sequence[str] = (),
    outdated: Mapping[str, str] = {},
    is_alone: bool = False,
) -> list[Observation]:
    """Return what there is to say about nodes and partitions.

    Args:
        replace_after_ms: How long a node must be silent before its replicas are rebuilt on other nodes.
        seen_by: For each node that is not connected to the controller, a node that it is connected to.
        joining: The nodes that are connected but are not members yet.
        outdated: The refusal of each node that runs too old a release.
        is_alone: Whether this is a single node, which serves requests before it has elected itself as the coordinator.
    """
    removed = {node.name for node in status.nodes if node.state == pb.ClusterNode.REMOVED}
    return [
        *_coordination(status, is_alone),
        *(each for node in status.nodes for each in _node(status, node, now_ms, replace_after_ms, outdated)),
        *(_disconnected_from_controller(status, node, by) for node, by in seen_by.items() if node not in removed),
        *(
            _trouble(pb.Trouble.NODE_DISCONNECTED, f"{node} is connected but has not joined yet", node)
            for node in joining
        ),
        *_partitions(status),
        *_replication(status),
        *filter(None, [idle_nodes_note(status)]),
    ]


def outage_of(troubles: Sequence[pb.Trouble], status: pb.ClusterStatus) -> pb.Trouble | None:
    """Return one trouble without details if a partition lacks a leader, or a majority that can store new work."""
    starts = [each.since_ms for each in troubles if each.kind == pb.Trouble.NO_LEADER]
    disks = (each for each in troubles if each.kind in (pb.Trouble.DISK_FULL, pb.Trouble.DISK_HUNG))
    unable = {server_of(each.subject): each.since_ms for each in disks}
    for partition in status.partitions:
        voters = [each for each in partition.replicas if each.voter]
        lost = [unable[server_of(each.node)] for each in voters if server_of(each.node) in unable]
        able = sum(each.alive and server_of(each.node) not in unable for each in voters)
        if lost and 2 * able <= len(voters):
            starts.append(max(lost))
    return pb.Trouble(kind=pb.Trouble.CLUSTER_UNAVAILABLE, subject=CLUSTER, since_ms=min(starts)) if starts else None


def explain_founding_wait(troubles: Iterable[pb.Trouble], status: pb.ClusterStatus) -> None:
    """Name nodes that wait beside a backup as the cause of missing leaders, unless a node that is down may be."""
    is_any_down = any(not node.alive and node.state != pb.ClusterNode.REMOVED for node in status.nodes)
    if is_any_down or any(partition.leader for partition in status.partitions):
        return
    for trouble in troubles:
        if trouble.kind == pb.Trouble.NO_LEADER:
            trouble.reason = "no partition has a leader, and calls are refused, while empty nodes wait for a restore"
            trouble.circumstance = pb.Trouble.AWAITS_RESTORE


def finding_of(trouble: pb.Trouble) -> pb.Finding:
    message = f"{trouble.summary}; {trouble.remedy}"
    return pb.Finding(severity=trouble.severity, message=message, kind=trouble.kind, subject=trouble.subject)


def _trouble(kind: pb.Trouble.Kind.ValueType, reason: str, subject: str = CLUSTER, since_ms: int = 0) -> pb.Trouble:
    return pb.Trouble(kind=kind, subject=subject, reason=reason, since_ms=since_ms)


def _coordination(status: pb.ClusterStatus, is_alone: bool) -> Iterator[Observation]:
    if not status.controller:
        calls = "calls work, but " if _has_leaders(status) else ""
        what = f"no node coordinates the cluster at present: {calls}no partition is moved or rebuilt"
        yield what if is_alone else _trouble(pb.Trouble.NO_COORDINATOR, what)


def _disconnected_from_controller(status: pb.ClusterStatus, node: str, seen_by: str) -> pb.Trouble:
    what = f"{node} is not connected with {status.controller or 'the node'}, which coordinates, but with {seen_by}"
    return _trouble(pb.Trouble.NODE_DISCONNECTED, what, node)


def _node(
    status: pb.ClusterStatus, node: pb.ClusterNode, now_ms: int, replace_after_ms: int, outdated: Mapping[str, str]
) -> Iterator[Observation]:
    hosted = [
        partition for partition in status.partitions if any(each.node == node.name for each in partition.replicas)
    ]
    if node.state == pb.ClusterNode.REMOVED:
        return
    if why := outdated.get(node.name):
        yield pb.Trouble(kind=pb.Trouble.NODE_DOWN, circumstance=pb.Trouble.OLD_RELEASE, subject=node.name, reason=why)
    elif is_expected(node):
        yield f"{node.name} may join: it has not been up yet"
    elif not (node.alive or node.admin_address) and _is_reached(node, hosted):
        yield f"{node.name} is starting"
    elif not node.alive and node.state == pb.ClusterNode.DRAINING and not hosted and _has_leaders(status):
        yield f"{node.name} is drained and has stopped: `holdfast cluster remove {server_of(node.name)}` removes it"
    elif not (node.alive or node.since_ms):
        yield _trouble(pb.Trouble.NODE_DOWN, f"{node.name} can't be reached", node.name)
    elif not node.alive:
        what = _silent_node(node, hosted, now_ms, replace_after_ms, _other_active_machines(status, node))
        yield _trouble(pb.Trouble.NODE_DOWN, what, node.name, node.since_ms)
    elif node.state == pb.ClusterNode.DRAINING and hosted:
        left = f"{_count(len(hosted), 'partition')} of {len(status.partitions)}"
        yield f"{node.name} is being drained: it still hosts {left}"
    elif node.state == pb.ClusterNode.DRAINING and _is_drained_server(status, node.name):
        yield f"{node.name} is drained and has no partitions left: stop it, then `holdfast cluster remove {node.name}`"


def is_expected(node: pb.ClusterNode) -> bool:
    """Return whether an operator has added the node, and it has never been up."""
    return not (node.alive or node.fabric_address or node.since_ms)


def _has_leaders(status: pb.ClusterStatus) -> bool:
    return all(partition.leader for partition in status.partitions)


def _is_drained_server(status: pb.ClusterStatus, name: str) -> bool:
    hosts = {server_of(replica.node) for partition in status.partitions for replica in partition.replicas}
    return name == server_of(name) and name not in hosts


def _is_reached(node: pb.ClusterNode, hosted: Sequence[pb.Partition]) -> bool:
    """Return whether a leader reaches the node. A founder's replicas work before it publishes its addresses."""
    return any(each.node == node.name and each.alive for partition in hosted for each in partition.replicas)


def _silent_node(
    node: pb.ClusterNode, hosted: Sequence[pb.Partition], now_ms: int, replace_after_ms: int, others: int
) -> str:
    silent_ms = max(0, now_ms - node.since_ms)
    message = f"{node.name} has been silent for {_seconds(silent_ms)}"
    if not hosted:
        return message
    # The controller and the leaders notice a node's loss or return at different times, so its own replica never counts.
    alive = min(
        sum(each.voter and each.alive and each.node != node.name for each in partition.replicas) for partition in hosted
    )
    voters = min(sum(each.voter for each in partition.replicas) for partition in hosted)
    verb = "continues" if len(hosted) == 1 else "continue"
    message += f"; its {_count(len(hosted), 'partition')} {verb} with {alive} of {voters} replicas"
    if others < voters:
        message += "; there is no other node to rebuild them on"
    elif silent_ms < replace_after_ms:
        message += f"; they are rebuilt elsewhere in {_seconds(replace_after_ms - silent_ms)}"
    else:
        message += "; they are being rebuilt elsewhere"
    return message


def count_active_machines(nodes: Iterable[pb.ClusterNode]) -> int:
    """Return how many replicas of a partition these nodes can hold."""
    return len({node.machine for node in nodes if node.state == pb.ClusterNode.ACTIVE})


def _other_active_machines(status: pb.ClusterStatus, node: pb.ClusterNode) -> int:
    return count_active_machines(other for other in status.nodes if other.alive and other.name != node.name)


def _partitions(status: pb.ClusterStatus) -> Iterator[Observation]:
    silent = [node.name for node in status.nodes if not node.alive and node.state != pb.ClusterNode.REMOVED]
    leaderless = [partition.partition for partition in status.partitions if not partition.leader]
    if leaderless:
        if len(silent) == 1:
            why = f"; they continue when {silent[0]} is back"
        elif silent:
            why = f"; they continue when enough of {_names(silent)} are back"
        else:  # Only the controller detects silent nodes.
            why = "; one is being elected" if status.controller else ""
        what = (
            f"partition {leaderless[0]} has"
            if len(leaderless) == 1
            else f"partitions {_names(map(str, leaderless))} have"
        )
        yield _trouble(pb.Trouble.NO_LEADER, f"{what} no leader, calls wait or are refused{why}")
    for partition in status.partitions:
        if partition.going_on:
            yield f"partition {partition.partition}: {partition.going_on}"
            continue
        for replica in partition.replicas:
            if replica.alive and replica.lag >= LAG_ENTRIES_MIN:
                behind = f"{replica.node} lacks {replica.lag:,} entries and is catching up"
                yield f"partition {partition.partition}: {behind}"


def _replication(status: pb.ClusterStatus) -> Iterator[Observation]:
    active = count_active_machines(status.nodes)
    servers = {server_of(node.name) for node in status.nodes if node.state == pb.ClusterNode.ACTIVE}
    if len(servers) > 1 and active < status.replication:
        what = (
            f"partitions are replicated on {_count(active, 'machine')}, not on {status.replication}: there are no more"
        )
        yield _trouble(pb.Trouble.UNDER_REPLICATED, what)
    wanted = min(status.replication, active)
    underreplicated = [
        str(partition.partition)
        for partition in status.partitions
        if partition.leader and not partition.going_on and sum(each.voter for each in partition.replicas) < wanted
    ]
    if underreplicated:
        which = (
            f"partition {underreplicated[0]} has"
            if len(underreplicated) == 1
            else f"partitions {_names(underreplicated)} have"
        )
        yield _trouble(
            pb.Trouble.UNDER_REPLICATED, f"{which} fewer than {wanted} replicas, and none is being added yet"
        )


def _seconds(milliseconds: int) -> str:
    seconds = milliseconds // 1_000
    return f"{seconds} s" if seconds < 600 else f"{seconds // 60} minutes"


def _count(number: int, what: str) -> str:
    return f"{number} {what}" if number == 1 else f"{number} {what}s"


def _names(names: Iterable[str]) -> str:
    listed = list(names)
    more = len(listed) - LISTED_MAX
    return ", ".join(listed[:LISTED_MAX]) + (f" and {more} more" if more > 0 else "")
