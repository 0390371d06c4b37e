"""The gRPC ingress against a fake partition."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any

import grpc
import grpc.aio
import pytest

from holdfast._client.ingress import IngressConnection
from holdfast.ingress_errors import IngressError
from holdfast_cluster.core.ingress import ingress as ingress_module
from holdfast_cluster.core.ingress import requests as requests_module
from holdfast_cluster.core.ingress.grpc_api import INVOCATION_ID_METADATA, STATUS, GrpcIngress
from holdfast_cluster.core.ingress.ingress import Ingress, IngressOptions
from holdfast_log.types import LogFull, NotLeader, Overloaded
from holdfast_partition_processor.model.action import Outcome
from holdfast_partition_processor.model.command import Invoke
from holdfast_proto import ingress_pb2 as pb
from holdfast_proto import protocol_pb2 as protocol
from holdfast_proto.ingress_pb2_grpc import IngressStub, add_IngressServicer_to_server
from holdfast_proto.names.identifiers import encode_awakeable_id, encode_invocation_id
from tests.cluster.ingress.fakes import CATALOG, FakePartition
from tests.waiting import until

NOW_MS = 1_800_000_000_000
UNKNOWN_ID = encode_invocation_id(bytes(24))
AWAKEABLE = encode_awakeable_id(bytes(range(24)), 17)


@dataclass
class Site:
    partition: FakePartition
    ingress: Ingress
    servicer: GrpcIngress
    stub: Any
    address: str

    async def asked(self, call: Any) -> asyncio.Future[Any]:
        """Start the RPC, wait until the partition has its command, and return a future for its response."""
        before = len(self.partition.submitted)
        answer = asyncio.ensure_future(_await(call))
        await until(lambda: len(self.partition.submitted) > before or answer.done())
        return answer


async def _await(call: Any) -> Any:
    return await call


@pytest.fixture
async def site(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Site]:
    monkeypatch.setattr(requests_module, "SWEEP_SECONDS", 0.02)
    partition = FakePartition()
    options = IngressOptions(request_seconds_max=30, stream_requests_max=4, body_bytes_max=1_000)
    ingress = Ingress(partition.router(lambda: CATALOG), lambda: CATALOG, lambda: NOW_MS, options)
    servicer = GrpcIngress(ingress)
    server = grpc.aio.server()
    add_IngressServicer_to_server(servicer, server)
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
        yield Site(partition, ingress, servicer, IngressStub(channel), f"127.0.0.1:{port}")
    ingress.close()
    servicer.close()
    await server.stop(0)


@asynccontextmanager
async def sdk_connection(site: Site) -> AsyncIterator[IngressConnection]:
    connection = IngressConnection(site.address)
    try:
        yield connection
    finally:
        await connection.close()


def greet(correlation_id: int = 0, **fields: Any) -> pb.InvokeRequest:
    target = pb.Target(service="greeter", handler="greet")
    return pb.InvokeRequest(**{"target": target, "body": b'"Ada"', "correlation_id": correlation_id, **fields})


RUN = pb.InvokeRequest(target=pb.Target(service="publish", handler="run", key="ep1"), body=b"1")


S = grpc.StatusCode


@pytest.mark.parametrize(
    ("error", "status"),
    [(Overloaded("much"), S.RESOURCE_EXHAUSTED), (LogFull("full"), S.UNAVAILABLE), (NotLeader(0, None), S.UNAVAILABLE)],
)
async def test_a_log_error_maps_to_a_grpc_status(site: Site, error: Exception, status: grpc.StatusCode) -> None:
    site.partition.refuses = error  # type: ignore[assignment]
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await site.stub.Invoke(greet())
    assert caught.value.code() is status


async def test_a_second_run_of_a_workflow_is_a_conflict(site: Site) -> None:
    answer = await site.asked(site.stub.Invoke(RUN))
    site.partition.reply(Outcome.CONFLICT)
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await answer
    assert caught.value.code() is S.ALREADY_EXISTS
    metadata = dict(iter(caught.value.trailing_metadata()))
    assert metadata[INVOCATION_ID_METADATA] == encode_invocation_id(site.partition.invoke.id)


async def lose_an_old_call(site: Site, monkeypatch: pytest.MonkeyPatch, call: Any) -> asyncio.Future[Any]:
    """Let the node lose the leader of a call, and find one that does not have the invocation."""
    for module in (requests_module, ingress_module):
        monkeypatch.setattr(module, "RESUBMIT_SECONDS_MAX", 0.0)
    site.partition.several_nodes()
    answer = await site.asked(call)
    site.partition.stop_leading()
    for waiter in site.partition.waiters.take_all():
        waiter.lost(NotLeader(0, None))
    site.partition.lead_again()
    return answer


async def test_an_old_call_whose_invocation_is_missing_is_unavailable(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await (await lose_an_old_call(site, monkeypatch, site.stub.Invoke(greet())))
    invocation = encode_invocation_id(site.partition.invoke.id)
    metadata = dict(iter(caught.value.trailing_metadata()))
    assert (caught.value.code(), metadata[INVOCATION_ID_METADATA]) == (S.UNAVAILABLE, invocation)
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await site.stub.Attach(pb.AttachRequest(invocation_id=invocation))
    assert caught.value.code() is S.NOT_FOUND


@pytest.mark.parametrize("key", [None, "k"])
async def test_the_sdk_does_not_start_an_old_call_again_whose_invocation_is_missing(
    site: Site, monkeypatch: pytest.MonkeyPatch, key: str | None
) -> None:
    async with sdk_connection(site) as connection:
        with pytest.raises(IngressError) as caught:
            await (await lose_an_old_call(site, monkeypatch, connection.invoke(greet(idempotency_key=key))))
    [started] = site.partition.submitted
    error = caught.value
    assert (error.code, error.may_have_started, error.invocation_id) == (503, True, encode_invocation_id(started.id))


async def test_the_sdk_does_not_start_a_young_call_again_that_an_operator_has_purged(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ingress_module, "BODY_HELD_BYTES_MAX", 0)  # So it is accepted first.
    site.partition.several_nodes()
    async with sdk_connection(site) as connection:
        answer = await site.asked(connection.invoke(greet()))
        site.partition.reply(Outcome.ACCEPTED)
        await until(lambda: answer.done() or len(site.partition.submitted) > 1)
        assert len(site.partition.submitted) == 1
        with pytest.raises(IngressError) as caught:
            await answer
    assert (caught.value.code, caught.value.may_have_started) == (404, True)


async def test_a_request_times_out(site: Site) -> None:
    site.ingress.requests.seconds_max = 0.05
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await site.stub.Invoke(greet())
    assert caught.value.code() is S.DEADLINE_EXCEEDED
    assert encode_invocation_id(site.partition.invoke.id) in (caught.value.details() or "")
    assert site.partition.idle


async def test_a_client_that_gives_up_leaves_nothing_behind(site: Site) -> None:
    with pytest.raises(grpc.aio.AioRpcError):
        await site.stub.Invoke(greet(), timeout=0.2)
    await until(lambda: site.ingress.outstanding == 0)
    assert site.partition.idle


# ---------------------------------------------------------------- InvokeStream


async def received(call: Any, count: int) -> list[pb.InvokeResponse]:
    responses: list[pb.InvokeResponse] = []
    while len(responses) < count:
        batch = await asyncio.wait_for(call.read(), 30)
        assert batch is not grpc.aio.EOF, f"the stream ended after {len(responses)} of {count}"
        responses += batch.responses
    return responses


async def test_a_stream_answers_in_the_order_of_completion(site: Site) -> None:
    call = site.stub.InvokeStream()
    await call.write(pb.InvokeBatch(requests=[greet(1), greet(2), greet(3)]))
    await until(lambda: len(site.partition.submitted) == 3)
    ids = [command.id for command in site.partition.submitted if isinstance(command, Invoke)]
    for number in (2, 0, 1):
        site.partition.complete(ids[number], b"%d" % (number + 1))
    batch = await asyncio.wait_for(call.read(), 30)
    assert [(answer.correlation_id, answer.value) for answer in batch.responses] == [(3, b"3"), (1, b"1"), (2, b"2")]
    await call.done_writing()
    assert await call.read() is grpc.aio.EOF
    assert await call.code() is S.OK


async def test_reading_pauses_while_a_stream_has_too_many_requests(site: Site) -> None:
    call = site.stub.InvokeStream()
    await call.write(pb.InvokeBatch(requests=[greet(number) for number in range(6)]))
    await until(lambda: len(site.partition.submitted) == 4)
    await asyncio.sleep(0.05)
    assert len(site.partition.submitted) == 4
    first = site.partition.submitted[0]
    assert isinstance(first, Invoke)
    site.partition.complete(first.id, b"1")
    await until(lambda: len(site.partition.submitted) == 5)


async def test_reading_pauses_while_the_client_does_not_read_responses(site: Site) -> None:
    call = site.stub.InvokeStream()
    completed = 0

    def complete_new() -> None:
        nonlocal completed
        for command in site.partition.submitted[completed:]:
            assert isinstance(command, Invoke)
            site.partition.complete(command.id, b"x" * 3_000_000)
            completed += 1

    async def send() -> None:
        for number in range(60):
            await call.write(pb.InvokeBatch(requests=[greet(number)]))

    sending = asyncio.ensure_future(send())
    for _ in range(50):
        await asyncio.sleep(0.01)
        complete_new()
    assert completed < 20, "a few are in flight, four are queued, and the rest is unread"
    answers = 0
    while answers < 60:
        complete_new()
        batch = await asyncio.wait_for(call.read(), 30)
        assert batch is not grpc.aio.EOF
        answers += len(batch.responses)
    await sending


async def test_an_internal_error_ends_a_stream_with_an_error(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("holdfast_cluster.core.ingress.grpc_api._start_call", lambda *arguments: 1 / 0)
    call = site.stub.InvokeStream()
    await call.write(pb.InvokeBatch(requests=[greet(1)]))
    await call.done_writing()
    assert await asyncio.wait_for(call.code(), 30) is S.UNKNOWN


async def test_headers_are_lower_case_for_handlers_however_they_come(site: Site) -> None:
    await site.asked(site.stub.Invoke(greet(headers={"X-Tenant": "a", "Content-Type": "application/json"})))
    message = protocol.InputCommandMessage.FromString(site.partition.invoke.input)
    assert {header.key: header.value for header in message.headers} == {
        "x-tenant": "a", "content-type": "application/json"
    }  # fmt: skip


async def test_large_responses_are_split_into_several_messages(site: Site) -> None:
    call = site.stub.InvokeStream()
    await call.write(pb.InvokeBatch(requests=[greet(number) for number in range(4)]))
    await until(lambda: len(site.partition.submitted) == 4)
    for command in list(site.partition.submitted):
        assert isinstance(command, Invoke)
        site.partition.complete(command.id, b"x" * 3_000_000)
    sizes = []
    for _ in range(4):
        batch = await asyncio.wait_for(call.read(), 30)
        sizes.append(len(batch.responses))
    assert sizes == [1, 1, 1, 1]


async def test_a_stream_that_is_cut_leaves_nothing_behind(site: Site) -> None:
    call = site.stub.InvokeStream()
    await call.write(pb.InvokeBatch(requests=[greet(1), greet(2)]))
    await until(lambda: len(site.partition.submitted) == 2)
    call.cancel()
    await until(lambda: site.ingress.outstanding == 0)
    assert site.partition.idle


async def test_stopping_ends_streams_when_they_are_answered(site: Site) -> None:
    call = site.stub.InvokeStream()
    await call.write(pb.InvokeBatch(requests=[greet(1)]))
    await until(lambda: len(site.partition.submitted) == 1)
    site.servicer.close()
    for number in (2, 3):
        await call.write(pb.InvokeBatch(requests=[greet(number)]))
        batch = await asyncio.wait_for(call.read(), 30)
        [refused] = batch.responses
        assert (batch.is_stopping, refused.error.code, refused.invocation_id) == (True, 503, "")
    site.partition.complete(site.partition.invoke.id, b"1")
    assert (await received(call, 1))[0].value == b"1"
    assert await asyncio.wait_for(call.read(), 30) is grpc.aio.EOF
    late = site.stub.InvokeStream()
    assert await late.code() is S.UNAVAILABLE


def test_every_refusal_has_a_status() -> None:
    assert set(STATUS) == {307, 400, 401, 403, 404, 409, 410, 412, 413, 422, 424, 429, 470, 503}


@pytest.mark.parametrize(("is_confirmed", "expected_ms"), [(True, 0), (False, NOW_MS - 1)])
async def test_only_a_confirmed_clock_decides_that_a_start_time_has_passed(
    site: Site, monkeypatch: pytest.MonkeyPatch, is_confirmed: bool, expected_ms: int
) -> None:
    monkeypatch.setattr(site.ingress, "_is_clock_confirmed", lambda: is_confirmed)
    answer = await site.asked(site.stub.Send(pb.SendRequest(request=greet(), execute_at_ms=NOW_MS - 1)))
    answer.cancel()
    assert site.partition.submitted[-1].execute_at_ms == expected_ms


async def test_a_unary_request_does_not_ignore_the_delay_of_a_streamed_send(site: Site) -> None:
    request = greet(send=pb.StreamedSend(delay_ms=5_000))
    for call in (site.stub.Invoke(request), site.stub.Send(pb.SendRequest(request=request))):
        assert await call.code() is S.INVALID_ARGUMENT
    assert not site.partition.submitted
