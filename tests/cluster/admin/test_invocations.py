"""Lists, details and steering of invocations, through the servicer over a real gRPC connection."""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any, cast

import grpc
import grpc.aio
import pytest

from holdfast_cluster.admin import servicer
from holdfast_cluster.admin.invocations import listing
from holdfast_cluster.admin.waits import inquiry
from holdfast_cluster.core.routing.local_leader import LocalLeader
from holdfast_cluster.core.routing.router import Router
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.command import Kill, StoredFrame
from holdfast_partition_processor.model.invocation import Status
from holdfast_proto import admin_pb2, admin_pb2_grpc
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import MessageType as M
from holdfast_proto.names.identifiers import encode_invocation_id
from tests.cluster.admin.conftest import PARTITIONS, MemoryNode, service

if TYPE_CHECKING:
    from holdfast_partition_processor.leader.processor import PartitionProcessor
    from holdfast_proto.admin_pb2_grpc import AdminAsyncStub


@asynccontextmanager
async def served(node: MemoryNode) -> AsyncGenerator[AdminAsyncStub]:
    server = grpc.aio.server()
    handlers = node.servicer().grpc_handlers()
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("holdfast.admin.v1.Admin", handlers)])
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
        yield admin_pb2_grpc.AdminStub(channel)
    await server.stop(None)


@pytest.fixture
async def admin(node: MemoryNode) -> AsyncIterator[AdminAsyncStub]:
    async with served(node) as stub:
        yield stub


async def listed(admin: AdminAsyncStub, **filters: Any) -> list[str]:
    """Return the ids of all pages, and check that no page is too long."""
    found: list[str] = []
    token = ""
    for _ in range(1_000):
        answer = await admin.ListInvocations(admin_pb2.ListInvocationsRequest(**filters, page_token=token))
        assert len(answer.invocations) <= filters.get("page_size", listing.PAGE_DEFAULT)
        found += [item.id for item in answer.invocations]
        token = answer.next_page_token
        if not token:
            return found
    raise AssertionError("the pages never end")


async def refused(asking: Awaitable[object], code: grpc.StatusCode) -> str:
    with pytest.raises(grpc.aio.AioRpcError) as raised:
        await asking
    assert raised.value.code() is code, raised.value
    return raised.value.details() or ""


def texts(ids: list[bytes]) -> list[str]:
    return sorted(encode_invocation_id(item) for item in ids)


# ---------------------------------------------------------------- lists


@pytest.mark.parametrize("size", [1, 3, 100])
async def test_pages_hold_every_invocation_once(node: MemoryNode, admin: AdminAsyncStub, size: int) -> None:
    ids = [node.invoke(number) for number in range(20)]
    assert sorted(await listed(admin, page_size=size)) == texts(ids)


async def test_a_page_ends_at_the_limit_of_examined_rows_even_if_it_is_empty(
    node: MemoryNode, admin: AdminAsyncStub, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(listing, "ROWS_PER_PAGE_MAX", 5)
    monkeypatch.setattr(listing, "ROWS_PER_ITERATION", 2)
    for number in range(30):
        node.invoke(number)
    wanted = node.invoke(77, handler="other")
    first = await admin.ListInvocations(admin_pb2.ListInvocationsRequest(handler="nothing"))
    assert not first.invocations
    assert first.next_page_token
    assert await listed(admin, handler="other") == [encode_invocation_id(wanted)]


async def test_an_invocation_added_between_pages_hides_no_other(node: MemoryNode, admin: AdminAsyncStub) -> None:
    ids = [node.invoke(number) for number in range(10)]
    first = await admin.ListInvocations(admin_pb2.ListInvocationsRequest(page_size=4))
    node.invoke(99)
    rest = await listed_from(admin, first.next_page_token)
    assert set(texts(ids)) <= {item.id for item in first.invocations} | set(rest)


async def listed_from(admin: AdminAsyncStub, token: str) -> list[str]:
    answer = await admin.ListInvocations(admin_pb2.ListInvocationsRequest(page_token=token))
    assert not answer.next_page_token
    return [item.id for item in answer.invocations]


@pytest.mark.parametrize(
    ("request_fields", "words"),
    [
        ({"page_size": 1_001}, ["page_size", "1,001", "1,000"]),
        ({"page_token": "%%%"}, ["page_token", "%%%"]),
        ({"page_token": "x" * 500}, ["page_token"]),
        ({"statuses": [77]}, ["statuses", "77", "RUNNING"]),
        ({"statuses": [0]}, ["statuses", "0"]),
        ({"created_after_ms": 5, "created_before_ms": 5}, ["created_after_ms", "5"]),
    ],
)
async def test_invalid_filters_are_refused_with_their_name_and_value(
    admin: AdminAsyncStub, request_fields: dict[str, Any], words: list[str]
) -> None:
    asking = admin.ListInvocations(admin_pb2.ListInvocationsRequest(**request_fields))
    details = await refused(asking, grpc.StatusCode.INVALID_ARGUMENT)
    for word in words:
        assert word in details


# ---------------------------------------------------------------- one invocation


def frame(code: int, message: Any) -> StoredFrame:
    return StoredFrame(code, message.SerializeToString())


async def test_a_value_that_is_too_large_is_described_and_not_sent(node: MemoryNode, admin: AdminAsyncStub) -> None:
    invocation_id = node.invoke(1, "counter", key="k")
    value = pb.Value(content=b'"' + b"x" * 100_000 + b'"')
    node.effects(invocation_id, frame(M.SET_STATE, pb.SetStateCommandMessage(key=b"n", value=value)))
    detail = await admin.GetInvocation(admin_pb2.GetInvocationRequest(id=encode_invocation_id(invocation_id)))
    assert detail.journal[1].raw == b""
    assert "100,002 bytes" in detail.journal[1].detail
    assert len(detail.journal[1].detail) <= 200


# ---------------------------------------------------------------- steering

Steer = Callable[["AdminAsyncStub"], Any]
CANCEL: Steer = lambda stub: stub.CancelInvocation  # noqa: E731 - a name for each rpc
KILL: Steer = lambda stub: stub.KillInvocation  # noqa: E731
PURGE: Steer = lambda stub: stub.PurgeInvocation  # noqa: E731
PAUSE: Steer = lambda stub: stub.PauseInvocation  # noqa: E731


async def test_paused_invocations_are_listed_from_the_leaders_index(node: MemoryNode, admin: AdminAsyncStub) -> None:
    node.deploy("dp_1", service("greeter"))
    ids = [node.invoke(number) for number in range(1, 6)]
    for paused in ids[:3]:
        await admin.PauseInvocation(admin_pb2.InvocationRequest(id=encode_invocation_id(paused)))
        node.effects(paused, frame(M.SUSPENSION, pb.SuspensionMessage(waiting_signals=[17])))
    for partition in node.partitions.values():
        partition.known_to_stall = []
    for known in ids[1:4]:  # The index lacks the first paused invocation, and has one that is not paused.
        node.of(known).known_to_stall.append(t.sortable_id(known))  # type: ignore[union-attr]
    request = admin_pb2.ListInvocationsRequest(statuses=[admin_pb2.PAUSED], page_size=1)
    found = []
    while True:
        page = await admin.ListInvocations(request)
        found += [invocation.id for invocation in page.invocations]
        if not page.next_page_token:
            break
        request.page_token = page.next_page_token
    assert sorted(found) == sorted(map(encode_invocation_id, ids[1:3]))


async def test_pause_then_resume(node: MemoryNode, admin: AdminAsyncStub) -> None:
    node.deploy("dp_1", service("greeter"))
    invocation_id = node.invoke(1)
    request = admin_pb2.InvocationRequest(id=encode_invocation_id(invocation_id))
    assert (await admin.PauseInvocation(request)).outcome == admin_pb2.InvocationResponse.APPENDED
    node.effects(invocation_id, frame(M.SUSPENSION, pb.SuspensionMessage(waiting_signals=[17])))
    assert (await admin.PauseInvocation(request)).outcome == admin_pb2.InvocationResponse.DONE
    elsewhere = admin_pb2.ResumeInvocationRequest(id=request.id, deployment="dp_gone")
    assert "dp_gone" in await refused(admin.ResumeInvocation(elsewhere), grpc.StatusCode.FAILED_PRECONDITION)
    latest = admin_pb2.ResumeInvocationRequest(id=request.id, deployment="latest")
    assert (await admin.ResumeInvocation(latest)).outcome == admin_pb2.InvocationResponse.DONE
    row = node.of(invocation_id).storage.get(t.INVOCATIONS, b"", t.sortable_id(invocation_id))
    assert row is not None
    assert (row.status, row.deployment) == (Status.INVOKED, "dp_1")
    assert "pause it first" in await refused(admin.ResumeInvocation(latest), grpc.StatusCode.FAILED_PRECONDITION)


async def test_restart_needs_a_completed_invocation_and_its_journal(node: MemoryNode, admin: AdminAsyncStub) -> None:
    node.deploy("dp_1", service("greeter"))
    invocation_id = node.invoke(1)
    request = admin_pb2.RestartInvocationRequest(id=encode_invocation_id(invocation_id), keep_through=9)
    assert "not completed" in await refused(admin.RestartInvocation(request), grpc.StatusCode.FAILED_PRECONDITION)
    node.of(invocation_id).submit(Kill(invocation_id))
    assert "keep_through is 9" in await refused(admin.RestartInvocation(request), grpc.StatusCode.INVALID_ARGUMENT)
    request.keep_through = 0
    again = (await admin.RestartInvocation(request)).invocation_id
    detail = await admin.GetInvocation(admin_pb2.GetInvocationRequest(id=again))
    assert (detail.invocation.invoked_by, detail.invocation.invoked_by_id) == ("restart", request.id)


@pytest.mark.parametrize("rpc", [CANCEL, KILL, PURGE, PAUSE])
async def test_an_unknown_id_is_not_found_and_a_malformed_one_is_invalid(
    node: MemoryNode, admin: AdminAsyncStub, rpc: Steer
) -> None:
    unknown = admin_pb2.InvocationRequest(id=encode_invocation_id(bytes(24)))
    assert unknown.id in await refused(rpc(admin)(unknown), grpc.StatusCode.NOT_FOUND)
    malformed = admin_pb2.InvocationRequest(id="inv_0")
    assert "inv_0" in await refused(rpc(admin)(malformed), grpc.StatusCode.INVALID_ARGUMENT)


async def test_an_internal_error_reveals_no_details(node: MemoryNode, admin: AdminAsyncStub) -> None:
    node.processors.clear()
    node.cluster = None  # type: ignore[assignment]
    node.name = 7  # type: ignore[assignment]
    details = await refused(admin.GetStatus(admin_pb2.GetStatusRequest()), grpc.StatusCode.INTERNAL)
    assert details == "GetStatus failed; the node's log has the details"


async def test_without_a_leader_explain_answers_locally_and_cancel_is_unavailable(
    node: MemoryNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(inquiry, "ELECTION_SECONDS_MAX", 0.05)
    monkeypatch.setattr(servicer, "SECONDS_MAX", 0.05)
    node.router = Router(PARTITIONS, alone=False)
    for partition in node.partitions.values():
        partition.is_leading = False
        node.router.host(LocalLeader(cast("PartitionProcessor", partition), node.deployments.current))
    waiting = encode_invocation_id(node.invoke(1))
    async with served(node) as admin:
        explanation = await admin.ExplainInvocation(admin_pb2.InvocationRequest(id=waiting))
        assert "knows no leader of its partition" in explanation.invocations[0].causes[0].text
        asking = admin.CancelInvocation(admin_pb2.InvocationRequest(id=waiting))
        assert "has no leader" in await refused(asking, grpc.StatusCode.UNAVAILABLE)


async def test_a_bulk_request_reports_the_outcome_of_each_invocation(node: MemoryNode, admin: AdminAsyncStub) -> None:
    ids = [node.invoke(number) for number in range(20)]
    for ended in ids[:10]:
        node.of(ended).submit(Kill(ended))
    known = [*map(encode_invocation_id, ids), encode_invocation_id(b"?" * 24), "inv_nonsense"]
    request = admin_pb2.SteerInvocationsRequest(method="PurgeInvocation", ids=known)
    answer = await admin.SteerInvocations(request)
    codes = [each.status for each in answer.invocations]
    refused, unknown, invalid = (
        code.value[0]
        for code in (grpc.StatusCode.FAILED_PRECONDITION, grpc.StatusCode.NOT_FOUND, grpc.StatusCode.INVALID_ARGUMENT)
    )
    assert codes == [0] * 10 + [refused] * 10 + [unknown, invalid]
    assert sorted(await listed(admin)) == sorted(known[10:20])
