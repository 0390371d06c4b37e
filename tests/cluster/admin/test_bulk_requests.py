"""SteerInvocations: one request for many invocations, in several partitions."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from types import SimpleNamespace

import grpc

from holdfast_cluster.admin.audit import AuditLog
from holdfast_cluster.admin.invocations.steering import BATCH_SIZE, steer_many
from holdfast_cluster.core.routing.admin_error import AdminError, InvalidRequest, Unavailable
from holdfast_cluster.core.security.caller import ANYONE
from holdfast_proto import admin_pb2 as pb

DONE = pb.SteeredInvocation(outcome=pb.InvocationResponse.DONE)
IDS = [str(number) for number in range(4 * BATCH_SIZE)]

RunBatch = Callable[[int, pb.SteerInvocationsRequest], Awaitable[pb.SteerInvocationsResponse]]


def partition_of(text: str) -> int:
    if not text.isdigit():
        raise InvalidRequest(f"id: {text}")
    return int(text) % 4


async def steered(
    run_batch: RunBatch, method: str = "KillInvocation", ids: list[str] = IDS
) -> tuple[list[pb.SteeredInvocation], list[str], list[str]]:
    """Return the outcomes, the ids that were sent one at a time, and the audit entries."""
    singly: list[str] = []
    audited: list[str] = []

    async def execute(method: str, request: pb.InvocationRequest) -> pb.InvocationResponse:
        singly.append(request.id)
        if not request.id.isdigit():
            raise InvalidRequest("no id")
        return pb.InvocationResponse(outcome=pb.InvocationResponse.DONE)

    audit = SimpleNamespace(
        services_of=AuditLog().services_of,
        done=lambda about: audited.extend(about.request.ids),
        failed=lambda about, status, reason: audited.append(f"{about.request.id}: {reason}"),
    )

    request = pb.SteerInvocationsRequest(method=method, ids=ids)
    async with asyncio.timeout(10):
        answer = await steer_many(request, execute, partition_of, run_batch, audit, ANYONE)
    return list(answer.invocations), singly, audited


def raising(error: AdminError) -> RunBatch:
    async def run_batch(partition: int, request: pb.SteerInvocationsRequest) -> pb.SteerInvocationsResponse:
        raise error

    return run_batch


async def test_a_partition_without_a_leader_blocks_no_other_and_is_tried_once() -> None:
    others, partitions = asyncio.Event(), []

    async def run_batch(partition: int, request: pb.SteerInvocationsRequest) -> pb.SteerInvocationsResponse:
        partitions.append(partition)
        if partition == 0:
            await others.wait()
            raise Unavailable("no leader")
        if request.ids[-1] == IDS[-1]:
            others.set()
        return pb.SteerInvocationsResponse(invocations=[DONE] * len(request.ids))

    answers, singly, audited = await steered(run_batch, ids=IDS * 2)
    assert [each.message for each in answers] == ["no leader", "", "", ""] * 2 * BATCH_SIZE
    assert {each.status for each in answers} == {0, grpc.StatusCode.UNAVAILABLE.value[0]}
    assert partitions.count(0) == 1
    assert not singly
    assert sorted(audited) == sorted(f"{each}: no leader" if int(each) % 4 == 0 else each for each in IDS)


async def test_a_malformed_id_fails_alone() -> None:
    async def run_batch(partition: int, request: pb.SteerInvocationsRequest) -> pb.SteerInvocationsResponse:
        return pb.SteerInvocationsResponse(invocations=[DONE] * len(request.ids))

    answers, _, _ = await steered(run_batch, ids=["1", "x", "2"])
    assert [each.message for each in answers] == ["", "no id", ""]
