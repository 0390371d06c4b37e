"""Summarises the attempts that are queued in the partitions that a node leads, by service and deployment."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

from holdfast_cluster.admin.node_core import NodeCore
from holdfast_cluster.core.troubles.activity import NO_SLOT
from holdfast_partition_processor.invoker.attempt.attempt import WAITING
from holdfast_partition_processor.invoker.invoker import Invoker
from holdfast_partition_processor.model.command import Deployment
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.features.workers import version_at

NO_PROCESS = "no process of its app is connected"
NOT_REACHED = "its app can't be reached, or declines requests"


def version_of(deployment: Deployment) -> str:
    """Return the name by which operators know a deployment: its workers' version, or else its address."""
    return version_at(deployment.address) or deployment.address


def local_queues(node: NodeCore) -> list[pb.Queue]:
    parts = [*_spilled_without_process(node), *_without_process(node), *_awaiting_process(node)]
    for invoker in node.invokers.values():
        for lane in invoker.queue_readings():
            part = pb.Queue(service=lane.service, length=lane.length, oldest_at_ms=lane.oldest_ms)
            part.reason = lane.reason or NO_SLOT
            if lane.deployment is not None:
                part.deployment_id, part.version = lane.deployment.id, version_of(lane.deployment)
                if (capacity := node.sessions.capacity_at(lane.deployment.address)) is not None:
                    part.capacity, part.free_capacity = capacity
            parts.append(part)
    return merged_queues(parts)


def _spilled_without_process(node: NodeCore) -> Iterator[pb.Queue]:
    """Yield the stored queues whose app is absent. An autoscaler must see them to start the first worker."""
    for invoker in node.invokers.values():
        for queue in invoker.unreachable_queues():
            if (service := node.catalog.services.get(queue.service)) is None:
                continue
            latest = service.deployment
            if latest.http is not None or not node.sessions.processes_at(latest.address):
                yield pb.Queue(
                    service=queue.service,
                    deployment_id=latest.id,
                    version=version_of(latest),
                    length=queue.length,
                    oldest_at_ms=queue.oldest_ms,
                    reason=NO_PROCESS if latest.http is None else NOT_REACHED,
                )


def _without_process(node: NodeCore) -> Iterator[pb.Queue]:
    """Yield the invocations that back off with a timer while their service's latest deployment has no process."""
    for number, stalled in node.stalled.items():
        for (name, _), stalls in stalled.handlers.items():
            service = node.catalog.services.get(name)
            if service is None or not stalls.unreachable:
                continue
            if service.deployment.http is not None:
                since, reason = _without_attempt(stalls.unreachable, node.invokers.get(number)), NOT_REACHED
            elif not node.sessions.processes_at(service.deployment.address):
                since, reason = list(stalls.unreachable.values()), NO_PROCESS
            else:
                continue
            if since:
                yield pb.Queue(
                    service=name,
                    deployment_id=service.deployment.id,
                    version=version_of(service.deployment),
                    length=len(since),
                    oldest_at_ms=min(since),
                    reason=reason,
                )


def _awaiting_process(node: NodeCore) -> Iterator[pb.Queue]:
    """Yield the attempts that wait for a first process before they fail; `_without_process` has their retries."""
    for invoker in node.invokers.values():
        for attempt in invoker.awaiting_stream():
            row, deployment = attempt.invocation, None if attempt.resolved is None else attempt.resolved.deployment
            if deployment is None or deployment.http is not None or row.retry_count:
                continue
            if not node.sessions.processes_at(deployment.address):
                yield pb.Queue(
                    service=row.target.service,
                    deployment_id=deployment.id,
                    version=version_of(deployment),
                    length=1,
                    oldest_at_ms=row.ready_ms,
                    reason=NO_PROCESS,
                )


def _without_attempt(since_ms: Mapping[bytes, int], invoker: Invoker | None) -> list[int]:
    """Return the times of the invocations that have no attempt yet, or one that still waits for a connection."""
    return [
        at_ms
        for invocation_id, at_ms in since_ms.items()
        if invoker is None or (attempt := invoker.attempt(invocation_id)) is None or attempt.phase is WAITING
    ]


def merged_queues(parts: Iterable[pb.Queue]) -> list[pb.Queue]:
    """Add up the parts of each queue. It gets the reason of its oldest part. All nodes see the same capacity."""
    queues: dict[tuple[str, str], pb.Queue] = {}
    for part in sorted(parts, key=lambda each: each.oldest_at_ms):
        queue = queues.setdefault((part.service, part.deployment_id), part)
        if queue is not part:
            queue.length += part.length
            if part.capacity > queue.capacity:
                queue.capacity, queue.free_capacity = part.capacity, part.free_capacity
    return [queues[key] for key in sorted(queues)]
