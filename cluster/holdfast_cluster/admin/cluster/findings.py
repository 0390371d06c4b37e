"""What is wrong with a cluster, and what is done about it, in words."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence

from holdfast_cluster.metrics.problem_messages import describe_trouble, remedy
from holdfast_proto import admin_pb2 as pb

NOTE, WARNING, ERROR = pb.Finding.NOTE, pb.Finding.WARNING, pb.Finding.ERROR
LAG_ENTRIES_MIN = 1_000
"""A replica that lacks fewer is not behind, it is at work."""
LISTED_MAX = 8


def findings(
    status: pb.ClusterStatus,
    *,
    now_ms: int,
    replace_after_ms: int,
    seen_by: Mapping[str, str],
    joining: Sequence[str] = (),
) -> list[pb.Finding]:
    """The worst first. ``replace_after_ms``: when what a silent node kept is rebuilt on others. ``seen_by``: of nodes
    that are not connected with the controller, one that they are connected with. ``joining``: connected nodes that
    are not members yet."""
    found = [
        *_coordination(status),
        *(finding for node in status.nodes for finding in _node(status, node, now_ms, replace_after_ms)),
        *(_apart(status, node, by) for node, by in seen_by.items()),
        *(pb.Finding(severity=WARNING, message=f"{node} is connected but has not joined yet") for node in joining),
        *_partitions(status),
        *_replication(status),
    ]
    return sorted(found, key=lambda finding: -finding.severity)


def trouble_findings(troubles: Iterable[pb.Trouble]) -> Iterator[pb.Finding]:
    """Of the work that is done on the cluster."""
    for trouble in troubles:
        is_by_policy = trouble.kind in (pb.Trouble.SCHEDULE_SKIPPED, pb.Trouble.SCHEDULE_MISSED)
        yield pb.Finding(
            severity=NOTE if is_by_policy else WARNING, message=f"{describe_trouble(trouble)}; {remedy(trouble)}"
        )


def _coordination(status: pb.ClusterStatus) -> Iterator[pb.Finding]:
    if not status.controller:
        what = "no node coordinates the cluster at present: calls work, but no partition is moved or rebuilt"
        yield pb.Finding(severity=ERROR, message=f"{what}; most of the founding nodes must be up")


def _apart(status: pb.ClusterStatus, node: str, seen_by: str) -> pb.Finding:
    what = f"{node} is not connected with {status.controller or 'the node'}, which coordinates, but with {seen_by}"
    return pb.Finding(severity=WARNING, message=f"{what}: look at the network between the first two")


def _node(status: pb.ClusterStatus, node: pb.ClusterNode, now_ms: int, replace_after_ms: int) -> Iterator[pb.Finding]:
    kept = [partition for partition in status.partitions if any(each.node == node.name for each in partition.replicas)]
    if node.state == pb.ClusterNode.REMOVED:
        return
    if not (node.alive or node.fabric_address or node.since_ms):
        yield pb.Finding(severity=NOTE, message=f"{node.name} may join: it has not been up yet")
    elif not (node.alive or node.admin_address) and _is_reached(node, kept):
        yield pb.Finding(severity=NOTE, message=f"{node.name} is starting")
    elif not node.alive:
        yield _silent(node, kept, now_ms, replace_after_ms, _others(status, node))
    elif node.state == pb.ClusterNode.DRAINING and kept:
        left = f"{_count(len(kept), 'partition')} of {len(status.partitions)}"
        yield pb.Finding(severity=NOTE, message=f"{node.name} is being drained: it still keeps {left}")
    elif node.state == pb.ClusterNode.DRAINING:
        what = f"{node.name} is drained and has no partitions left"
        yield pb.Finding(severity=NOTE, message=f"{what}: stop it, then `holdfast cluster remove {node.name}`")


def _is_reached(node: pb.ClusterNode, kept: Sequence[pb.Partition]) -> bool:
    """Of a founder others know nothing but its name until it says where it is; meanwhile its groups are at work."""
    return any(each.node == node.name and each.alive for partition in kept for each in partition.replicas)


def _silent(
    node: pb.ClusterNode, kept: Sequence[pb.Partition], now_ms: int, replace_after_ms: int, others: int
) -> pb.Finding:
    silent_ms = max(0, now_ms - node.since_ms)
    message = f"{node.name} has been silent for {_seconds(silent_ms)}"
    if not kept:
        return pb.Finding(severity=WARNING, message=message)
    alive = min(sum(each.voter and each.alive for each in partition.replicas) for partition in kept)
    voters = min(sum(each.voter for each in partition.replicas) for partition in kept)
    go_on = "goes on" if len(kept) == 1 else "go on"
    message += f"; its {_count(len(kept), 'partition')} {go_on} with {alive} of {voters} replicas"
    if others < voters:
        message += "; there is no other node to rebuild them on"
    elif silent_ms < replace_after_ms:
        message += f"; they are rebuilt elsewhere in {_seconds(replace_after_ms - silent_ms)}"
    else:
        message += "; they are being rebuilt elsewhere"
    return pb.Finding(severity=WARNING, message=message)


def _others(status: pb.ClusterStatus, node: pb.ClusterNode) -> int:
    return sum(
        other.alive and other.state == pb.ClusterNode.ACTIVE for other in status.nodes if other.name != node.name
    )


def _partitions(status: pb.ClusterStatus) -> Iterator[pb.Finding]:
    silent = [node.name for node in status.nodes if not node.alive and node.state != pb.ClusterNode.REMOVED]
    without = [partition.partition for partition in status.partitions if not partition.leader]
    if without:
        if silent:
            why = f"; they continue when more of {_names(silent)} are back"
        else:  # without a controller nobody notices who is silent
            why = "; one is being elected" if status.controller else ""
        what = f"partition {without[0]} has" if len(without) == 1 else f"partitions {_names(map(str, without))} have"
        yield pb.Finding(severity=ERROR, message=f"{what} no leader, calls wait or are refused{why}")
    for partition in status.partitions:
        if partition.going_on:
            yield pb.Finding(severity=NOTE, message=f"partition {partition.partition}: {partition.going_on}")
            continue
        for replica in partition.replicas:
            if replica.alive and replica.lag >= LAG_ENTRIES_MIN:
                behind = f"{replica.node} lacks {replica.lag:,} entries and is catching up"
                yield pb.Finding(severity=NOTE, message=f"partition {partition.partition}: {behind}")


def _replication(status: pb.ClusterStatus) -> Iterator[pb.Finding]:
    active = sum(node.state == pb.ClusterNode.ACTIVE for node in status.nodes)
    if 1 < active < status.replication:
        what = f"partitions are kept on {active} nodes, not on {status.replication}: there are no more"
        yield pb.Finding(severity=WARNING, message=f"{what}; start another node")
    wanted = min(status.replication, active)
    short = [
        str(partition.partition)
        for partition in status.partitions
        if partition.leader and not partition.going_on and sum(each.voter for each in partition.replicas) < wanted
    ]
    if short:
        which = f"partition {short[0]} has" if len(short) == 1 else f"partitions {_names(short)} have"
        yield pb.Finding(severity=WARNING, message=f"{which} fewer than {wanted} replicas, and none is being added yet")


def _seconds(milliseconds: int) -> str:
    seconds = milliseconds // 1_000
    return f"{seconds} s" if seconds < 600 else f"{seconds // 60} minutes"


def _count(number: int, what: str) -> str:
    return f"{number} {what}" if number == 1 else f"{number} {what}s"


def _names(names: object) -> str:
    listed = [str(name) for name in names]  # type: ignore[attr-defined]
    more = len(listed) - LISTED_MAX
    return ", ".join(listed[:LISTED_MAX]) + (f" and {more} more" if more > 0 else "")
