"""Which refusals a client retries, tested against a fake node that refuses the first request."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import grpc
import grpc.aio
import pytest

from holdfast import Client, IngressError
from holdfast_proto import ingress_pb2 as pb
from holdfast_proto.ingress_pb2_grpc import IngressServicer, add_IngressServicer_to_server
from holdfast_proto.names.identifiers import encode_invocation_id
from tests.app import greet
from tests.waiting import until

ID = encode_invocation_id(bytes(24))
SUGGESTED = b"suggests"
Context = grpc.aio.ServicerContext[Any, Any]


class CutOffAtFirst(IngressServicer):
    """A fake node that answers its first request with 503, without having started the invocation."""

    def __init__(self) -> None:
        self.asked = 0
        self.streams = 0
        self.is_stopping = False
        self.partition_keys: list[bytes] = []
        self.cancel_tokens: list[bytes] = []

    async def InvokeStream(
        self, batches: AsyncIterator[pb.InvokeBatch], context: Context
    ) -> AsyncIterator[pb.InvokeBatchResponse]:
        self.streams += 1
        async for batch in batches:
            [request] = batch.requests
            self.partition_keys.append(request.identity.partition_key)
            self.asked += 1
            response = pb.InvokeResponse(correlation_id=request.correlation_id, invocation_id=ID)
            if self.asked == 1:
                response.error.code = 503
            else:
                response.value = b'"Hello Ada"'
            yield pb.InvokeBatchResponse(responses=[response], is_stopping=self.is_stopping, partition_key=SUGGESTED)

    async def Attach(self, request: pb.AttachRequest, context: Context) -> pb.InvokeResponse:
        await context.abort(grpc.StatusCode.NOT_FOUND, "never started", (("x-holdfast-code", "404"),))
        raise AssertionError("abort raises")

    async def Send(self, request: pb.SendRequest, context: Context) -> pb.SendResponse:
        self.asked += 1
        if self.asked == 1:
            await context.abort(grpc.StatusCode.UNAVAILABLE, "nothing was started", (("x-holdfast-code", "503"),))
        return pb.SendResponse(invocation_id=ID)

    async def Cancel(self, request: pb.AttachRequest, context: Context) -> pb.CompletionResponse:
        self.cancel_tokens.append(request.cancel_token)
        if len(self.cancel_tokens) == 1:
            await context.abort(grpc.StatusCode.UNAVAILABLE, "the connection was lost")
        return pb.CompletionResponse()


@pytest.fixture
def fake_node() -> CutOffAtFirst:
    return CutOffAtFirst()  # type: ignore[abstract]


@pytest.fixture
async def client(fake_node: CutOffAtFirst) -> AsyncIterator[Client]:
    server = grpc.aio.server()
    add_IngressServicer_to_server(fake_node, server)
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    async with Client(f"127.0.0.1:{port}") as client:
        yield client
    await server.stop(None)


async def test_non_string_idempotency_key_or_header_is_refused(client: Client) -> None:
    with pytest.raises(TypeError, match="the idempotency key must be a string, got 7"):
        await client.call(greet, "Ada", idempotency_key=7)  # type: ignore[call-overload]
    with pytest.raises(TypeError, match="the header x-tenant must be a string, got 7"):
        await client.options(headers={"x-tenant": 7}).call(greet, "Ada")  # type: ignore[dict-item]


async def test_a_call_with_an_idempotency_key_is_sent_again_when_it_may_have_been_lost(client: Client) -> None:
    assert await client.options(idempotency_key="k").call(greet, "Ada") == "Hello Ada"


async def test_request_that_certainly_did_not_start_is_retried_without_a_key(client: Client) -> None:
    assert (await client.send(greet, "Ada")).id == ID


async def test_only_the_retries_of_a_cancellation_share_its_token(client: Client, fake_node: CutOffAtFirst) -> None:
    for _ in range(2):
        await client.cancel(ID)
    first, retried, second = fake_node.cancel_tokens
    assert first == retried != second


@pytest.mark.parametrize("is_stopping", [False, True])
async def test_calls_leave_the_stream_of_a_stopping_node(
    client: Client, fake_node: CutOffAtFirst, is_stopping: bool
) -> None:
    fake_node.asked, fake_node.is_stopping = 1, is_stopping
    for _ in range(3):
        await client.call(greet, "Ada")
    assert fake_node.streams == (3 if is_stopping else 1)


async def test_only_new_calls_follow_the_nodes_suggestion(client: Client, fake_node: CutOffAtFirst) -> None:
    for _ in range(2):
        await client.call(greet, "Ada")
    first, repeated, second = fake_node.partition_keys
    assert first == repeated != second == SUGGESTED


async def test_a_stream_whose_token_is_refused_leaves_no_task_behind() -> None:
    """asyncio would log "Task was destroyed but it is pending" for it."""

    class Refusing(IngressServicer):
        async def InvokeStream(self, batches: AsyncIterator[pb.InvokeBatch], context: Context) -> Any:
            await context.read()
            await context.abort(grpc.StatusCode.UNAUTHENTICATED, "the token has expired")

    server = grpc.aio.server()
    add_IngressServicer_to_server(Refusing(), server)  # type: ignore[abstract]
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    try:
        async with Client(f"127.0.0.1:{port}") as client:
            with pytest.raises(IngressError, match="expired"):
                await client.call(greet, "Ada")
            await until(lambda: not any("request_iterator" in repr(task) for task in asyncio.all_tasks()))
    finally:
        await server.stop(0)
