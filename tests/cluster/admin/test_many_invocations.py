"""One request for many invocations."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import grpc

from holdfast_cluster.admin.invocations.steering import TOGETHER, steer_many
from holdfast_cluster.admin.leader_requests import EarlierRelease
from holdfast_cluster.routing.admin_error import AdminError, InvalidRequest, Unavailable
from holdfast_proto import admin_pb2 as pb

DONE = pb.SteeredInvocation(outcome=pb.InvocationResponse.DONE)
IDS = [str(number) for number in range(4 * TOGETHER)]

Together = Callable[[int, pb.SteerInvocationsRequest], Awaitable[pb.SteerInvocationsResponse]]


def partition_of(text: str) -> int:
    if not text.isdigit():
        raise InvalidRequest(f"id: {text}")
    return int(text) % 4


async def steered(
    together: Together, method: str = "KillInvocation", ids: list[str] = IDS
) -> tuple[list[pb.SteeredInvocation], list[str], list[str]]:
    """Also which were asked for one by one, and what was noted."""
    alone: list[str] = []
    noted: list[str] = []

    async def do(method: str, request: pb.InvocationRequest) -> pb.InvocationResponse:
        alone.append(request.id)
        if not request.id.isdigit():
            raise InvalidRequest("no id")
        return pb.InvocationResponse(outcome=pb.InvocationResponse.DONE)

    def note(_: str, about: pb.SteerInvocationsRequest | pb.InvocationRequest, refusal: str = "") -> None:
        noted.extend(about.ids if isinstance(about, pb.SteerInvocationsRequest) else [f"{about.id}: {refusal}"])

    request = pb.SteerInvocationsRequest(method=method, ids=ids)
    async with asyncio.timeout(10):
        answer = await steer_many(request, do, partition_of, together, note)
    return list(answer.invocations), alone, noted


def raising(error: AdminError) -> Together:
    async def together(partition: int, request: pb.SteerInvocationsRequest) -> pb.SteerInvocationsResponse:
        raise error

    return together


async def test_those_without_a_leader_hold_up_no_others_and_are_waited_for_once() -> None:
    others, asked = asyncio.Event(), []

    async def together(partition: int, request: pb.SteerInvocationsRequest) -> pb.SteerInvocationsResponse:
        asked.append(partition)
        if partition == 0:
            await others.wait()
            raise Unavailable("no leader")
        if request.ids[-1] == IDS[-1]:
            others.set()
        return pb.SteerInvocationsResponse(invocations=[DONE] * len(request.ids))

    answers, alone, noted = await steered(together, ids=IDS * 2)
    assert [each.message for each in answers] == ["no leader", "", "", ""] * 2 * TOGETHER
    assert {each.status for each in answers} == {0, grpc.StatusCode.UNAVAILABLE.value[0]}
    assert asked.count(0) == 1
    assert not alone
    assert sorted(noted) == sorted(f"{each}: no leader" if int(each) % 4 == 0 else each for each in IDS)


async def test_a_leader_of_an_earlier_release_is_asked_for_each() -> None:
    answers, alone, _ = await steered(raising(EarlierRelease(1)))
    assert answers == [DONE] * len(IDS)
    assert alone == IDS


async def test_what_is_no_id_is_told_apart() -> None:
    async def together(partition: int, request: pb.SteerInvocationsRequest) -> pb.SteerInvocationsResponse:
        return pb.SteerInvocationsResponse(invocations=[DONE] * len(request.ids))

    answers, _, _ = await steered(together, ids=["1", "x", "2"])
    assert [each.message for each in answers] == ["", "no id", ""]
