"""The status of a node's own partitions, and of a whole server with several processes."""

from __future__ import annotations

import asyncio
from typing import TypedDict

from holdfast_cluster.admin.cluster.membership import count_running
from holdfast_cluster.admin.node_core import NodeCore, ask_other_nodes
from holdfast_cluster.admin.node_methods import NOTHING, NodeMethod, as_protobuf
from holdfast_cluster.core.metrics.thread_usage import current_thread_usage
from holdfast_log.types import server_of
from holdfast_partition_processor.leader.processor import PartitionProcessor
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.version import VERSION

STATUS_OF_NODE = NodeMethod("StatusOfNode", NOTHING, as_protobuf(pb.StatusResponse))
"""The internal method that returns `local_status`."""
USAGE_OF_NODE = NodeMethod("UsageOfNode", NOTHING, as_protobuf(pb.NodeUsage))


class NodeResources(TypedDict):
    """The sizes are those of the volume with the data directory. They are None if the node has not measured it."""

    name: str
    release: str
    disk_bytes: int | None
    disk_free_bytes: int | None


def local_status(node: NodeCore) -> pb.StatusResponse:
    return pb.StatusResponse(
        version=VERSION,
        node=node.name,
        cluster=node.cluster,
        partitions=[_partition_status(node, number, found) for number, found in sorted(node.processors.items())],
        started_at_ms=node.started_at_ms,
    )


async def add_other_processes(status: pb.StatusResponse, node: NodeCore) -> None:
    """Extend a process's status to its server, because a client can't choose which process it reaches."""
    status.node = server_of(node.name)
    responses = await ask_other_nodes(node, STATUS_OF_NODE, request=None, server=status.node)
    for response in filter(None, responses.values()):
        status.partitions.extend(response.partitions)
    status.partitions.sort(key=lambda each: each.partition)


async def local_usage(node: NodeCore, _: None = None) -> pb.NodeUsage:
    loop, (syncs, sync_seconds) = current_thread_usage(), node.log.disks.log_totals
    volume = node.log.space.reading
    return pb.NodeUsage(
        node=node.name,
        clock_seconds=loop.clock_seconds,
        loop_cpu_seconds=loop.cpu_seconds,
        loop_delay_seconds=loop.delay_seconds,
        syncs=syncs,
        sync_seconds=sync_seconds,
        disk_bytes=0 if volume is None else volume.total_bytes,
        disk_free_bytes=0 if volume is None else volume.free_bytes,
        started_at_ms=node.started_at_ms,
    )


async def usage_of_all_nodes(node: NodeCore) -> list[pb.NodeUsage]:
    own, others = await local_usage(node), await ask_other_nodes(node, USAGE_OF_NODE, request=None)
    return [own, *(usage or pb.NodeUsage(node=name) for name, usage in others.items())]


async def releases_of_all_nodes(node: NodeCore) -> dict[str, str]:
    """Return the release of each node that answers, by its name."""
    statuses = await ask_other_nodes(node, STATUS_OF_NODE, request=None)
    return {node.name: VERSION} | {name: each.version for name, each in statuses.items() if each is not None}


async def resources_of_all_nodes(node: NodeCore) -> list[NodeResources]:
    usages, releases = await asyncio.gather(usage_of_all_nodes(node), releases_of_all_nodes(node))
    return [
        NodeResources(
            name=usage.node,
            release=releases[usage.node],
            disk_bytes=usage.disk_bytes or None,
            disk_free_bytes=usage.disk_free_bytes if usage.disk_bytes else None,
        )
        for usage in usages
        if usage.node in releases
    ]


def _partition_status(node: NodeCore, number: int, processor: PartitionProcessor) -> pb.PartitionStatus:
    return pb.PartitionStatus(
        partition=number,
        leader=processor.is_leading,
        term=processor.term,
        last_index=processor.log.last_index,
        commit_index=processor.log.commit_index,
        applied_index=processor.applied_index,
        durable_index=processor.durable_index,
        running_invocations=count_running(processor, node.invokers.get(number)),
    )
