"""Pauses and resumes the cluster, by sending one command to the leader of each partition.

There is no cluster-wide flag: the coordination group may lose rows, and a partition must know that it is paused before
it starts anything. So a request can succeed for some partitions only, and is then repeated.
"""

from __future__ import annotations

import asyncio

from holdfast_cluster.admin.commands import submit_command
from holdfast_cluster.admin.node_core import NodeCore
from holdfast_cluster.admin.node_methods import NodeMethod, as_protobuf
from holdfast_cluster.core.routing.admin_error import AdminError, NotPartitionLeader, Refused, Unavailable
from holdfast_log.types import NotLeader
from holdfast_partition_processor.model.action import Outcome
from holdfast_partition_processor.model.command import SetPartitionPaused
from holdfast_proto import admin_pb2 as pb

PAUSE_PARTITION = NodeMethod("PausePartition", as_protobuf(pb.PartitionRequest), as_protobuf(pb.ClusterPauseResponse))
RESUME_PARTITION = NodeMethod("ResumePartition", as_protobuf(pb.PartitionRequest), as_protobuf(pb.ClusterPauseResponse))
LEADER_SECONDS_MAX = 12.0
"""Longest wait for a partition. It is below the CLI's timeout, so that the operator learns which one failed."""


async def set_cluster_paused(node: NodeCore, *, paused: bool) -> pb.ClusterPauseResponse:
    """Pause or resume every partition. Raises Unavailable or Refused, which name the partitions that were left out."""
    response = pb.ClusterPauseResponse()
    errors: dict[int, AdminError] = {}

    async def change(partition: int) -> None:
        request = pb.PartitionRequest(partition=partition)
        try:
            if node.router.alone:
                result = await set_partition_paused(node, request, paused=paused)
            else:
                method = PAUSE_PARTITION if paused else RESUME_PARTITION
                result = await method.at_leader(node.router, partition, request, seconds_max=LEADER_SECONDS_MAX)
        except AdminError as error:
            errors[partition] = error
        else:
            response.MergeFrom(result)

    await asyncio.gather(*map(change, range(node.router.partitions)))
    if errors:
        first, verb = errors[min(errors)], "paused" if paused else "resumed"
        raise (Refused if isinstance(first, Refused) else Unavailable)(
            f"{node.router.partitions - len(errors)} of {node.router.partitions} partitions are {verb}; repeat the "
            f"request for the others ({', '.join(map(str, sorted(errors)))}): {first.message}"
        )
    response.changed.sort()
    return response


async def set_partition_paused(
    node: NodeCore, request: pb.PartitionRequest, *, paused: bool
) -> pb.ClusterPauseResponse:
    """Pause or resume a partition that this node leads. Raises AdminError."""
    partition = request.partition
    processor = node.processors.get(partition)
    if processor is None:
        raise NotPartitionLeader(NotLeader(partition, None))
    reply = await submit_command(processor, lambda number: SetPartitionPaused(paused, number))
    return pb.ClusterPauseResponse(changed=[partition] if reply.outcome is Outcome.DONE else [])
