"""Tells a sweep which scratch folders have no claim; `machine.retention.scratch` has the rules."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence

from holdfast_cluster.admin.invocations.gone import confirmed_storage
from holdfast_cluster.admin.node_core import NodeCore
from holdfast_cluster.admin.node_methods import NodeMethod, as_msgpack
from holdfast_cluster.core.backup.horizon import restore_horizon_ms
from holdfast_cluster.core.routing.admin_error import Forbidden, InvalidRequest, Refused
from holdfast_cluster.core.security.caller import Caller
from holdfast_partition_processor.machine.retention import scratch
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.names.identifiers import encode_invocation_id
from holdfast_proto.names.namespaces import display_name
from holdfast_proto.names.scratch import LOOKED_UP_MAX, parse_folder
from holdfast_proto.system.wall_clock import wall_clock_ms

SURVEY_CLAIMS = NodeMethod("survey scratch claims", as_msgpack(tuple[int, list[str]]), as_msgpack(scratch.Survey))


async def answer_survey(node: NodeCore, request: tuple[int, list[str]]) -> scratch.Survey:
    partition, folders = request
    return scratch.survey(await confirmed_storage(node, partition), folders)


async def find_claims(
    node: NodeCore, folders: list[str], caller: Caller, backup: pb.BackupStatus, backup_retention_ms: int
) -> pb.FindScratchClaimsResponse:
    """A caller that may use any namespace and names none covers all, also deleted ones. Raises AdminError."""
    covers_all = caller.reach is None and caller.namespaces is None and not caller.is_namespace_named
    namespace = "" if covers_all else display_name(caller.namespace)
    if len(folders) > LOOKED_UP_MAX:
        raise InvalidRequest(f"a request has at most {LOOKED_UP_MAX:,} folders")
    for name in folders:
        if (folder := parse_folder(name)) is None:
            raise InvalidRequest(f"{name[:200]!r} is not the name of a scratch folder")
        if namespace not in ("", display_name(folder.namespace)):
            raise Forbidden(f"{name} is not a folder of the namespace {namespace}")

    def survey_all() -> Awaitable[list[scratch.Survey]]:
        partitions = range(node.router.partitions)
        return asyncio.gather(*(SURVEY_CLAIMS.at_leader(node.router, each, (each, folders)) for each in partitions))

    look = await look_twice(folders, survey_all)
    look.cluster_id, look.namespace, look.now_ms = node.deployments.cluster_id, namespace, wall_clock_ms()
    look.horizon_ms = restore_horizon_ms(look.now_ms, backup_retention_ms, backup)
    return look


async def look_twice(
    folders: Sequence[str], survey_all: Callable[[], Awaitable[list[scratch.Survey]]]
) -> pb.FindScratchClaimsResponse:
    first, second = await survey_all(), await survey_all()
    for partition, survey in (*enumerate(first), *enumerate(second)):
        if survey.problem:
            raise Refused(f"partition {partition} {survey.problem}, so no scratch folder counts as unclaimed")
    return pb.FindScratchClaimsResponse(
        unclaimed=scratch.unclaimed(folders, first, second),
        claimants={name: encode_invocation_id(id) for each in (*first, *second) for name, id in each.claimants.items()},
        histories=sorted({each.history for each in second}),
    )
