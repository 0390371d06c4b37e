"""Tells a program which invocations the cluster no longer has, so that it can delete what it keeps for them.

A 404 would not do: it is also the answer for another namespace, for a restricted token, and of another cluster.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict

from holdfast_cluster.admin.invocations.steering import decode_id
from holdfast_cluster.admin.node_core import NodeCore
from holdfast_cluster.admin.node_methods import NodeMethod, as_protobuf
from holdfast_cluster.core.routing.admin_error import InvalidRequest, Unavailable
from holdfast_log.types import LogError
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.cluster.history import HISTORY_START
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.names.identifiers import encode_invocation_id
from holdfast_proto.system.wall_clock import wall_clock_ms

IDS_MAX = 1_000
"""The ids in one request, whose rows are read on the event loop."""
FIND_GONE = NodeMethod(
    "find gone invocations", as_protobuf(pb.FindGoneInvocationsRequest), as_protobuf(pb.FindGoneInvocationsResponse)
)
"""For ids of one partition. The response has only the field ``gone``."""


async def find_gone(
    node: NodeCore, request: pb.FindGoneInvocationsRequest, backup_retention_ms: int
) -> pb.FindGoneInvocationsResponse:
    """Raises AdminError."""
    if len(request.ids) > IDS_MAX:
        raise InvalidRequest(f"a request has at most {IDS_MAX:,} ids")
    by_partition = defaultdict[int, list[str]](list)
    for text in request.ids:
        by_partition[node.router.partition_of(decode_id(text))].append(text)
    response = pb.FindGoneInvocationsResponse(backup_retention_ms=backup_retention_ms)
    for partition, ids in by_partition.items():
        found = await FIND_GONE.at_leader(node.router, partition, pb.FindGoneInvocationsRequest(ids=ids))
        response.gone.extend(found.gone)
    response.cluster_id, response.now_ms = node.deployments.cluster_id, wall_clock_ms()
    return response


async def gone_among(node: NodeCore, ids: list[bytes]) -> set[bytes]:
    """Return those of any number of invocations that the cluster no longer has. Raises AdminError."""
    gone: set[bytes] = set()
    for start in range(0, len(ids), IDS_MAX):
        request = pb.FindGoneInvocationsRequest(ids=map(encode_invocation_id, ids[start : start + IDS_MAX]))
        gone.update(decode_id(each.id) for each in (await find_gone(node, request, backup_retention_ms=0)).gone)
    return gone


async def confirmed_storage(node: NodeCore, partition: int) -> t.TableReader:
    """Return the tables of a partition that this node leads, once they have all that was acknowledged."""
    processor = node.processors[partition]
    confirmed: asyncio.Future[LogError | None] = asyncio.get_running_loop().create_future()
    try:
        processor.confirm(lambda error: None if confirmed.done() else confirmed.set_result(error))
        if (problem := await confirmed) is not None:
            raise problem
    except LogError as error:
        raise Unavailable(f"partition {processor.partition} can't be read now: {error}") from None
    return processor.storage


async def answer_gone(node: NodeCore, request: pb.FindGoneInvocationsRequest) -> pb.FindGoneInvocationsResponse:
    """Answer as a partition's leader. Raises AdminError."""
    ids = {text: decode_id(text) for text in request.ids}
    storage = await confirmed_storage(node, node.router.partition_of(next(iter(ids.values()))))
    history_start_ms = storage.get(t.META, b"", HISTORY_START) or 0
    return pb.FindGoneInvocationsResponse(
        gone=[
            pb.GoneInvocation(id=text, history_start_ms=history_start_ms)
            for text, raw in ids.items()
            if storage.get(t.INVOCATIONS, b"", t.sortable_id(raw)) is None
        ]
    )
