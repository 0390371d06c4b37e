"""Sends use the call stream where its node accepts them, and behave as unary ones do."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc.aio
import pytest

from holdfast import Credentials, IngressError
from holdfast._client import call_stream
from holdfast._client.ingress import REQUESTS_MAX, IngressConnection
from holdfast_cluster.core.ingress.grpc_api import GrpcIngress
from holdfast_cluster.core.ingress.ingress import Ingress, IngressOptions
from holdfast_cluster.core.routing.messages import Accepted, Answer, Refused, StartSend
from holdfast_cluster.core.security import tokens
from holdfast_cluster.core.security.guards import GrpcGuard
from holdfast_cluster.core.security.permissions import Permission
from holdfast_partition_processor.model.command import Invoke
from holdfast_proto import ingress_pb2 as pb
from holdfast_proto.ingress_pb2_grpc import add_IngressServicer_to_server
from holdfast_proto.names.identifiers import encode_invocation_id
from tests.cluster.ingress.fakes import CATALOG, FakePartition
from tests.waiting import until

NOW_MS = 1_800_000_000_000
STREAM_REQUESTS_MAX = 8
TOKENS = {name: tokens.make_token(name) for name in ("first", "second")}


class Node(GrpcIngress):
    """A real gRPC ingress, whose partition gives ``answer`` to each send and completes no call."""

    def __init__(self, directory: Path) -> None:
        router: Any = FakePartition().router(lambda: CATALOG)
        router.ask = self._ask
        options = IngressOptions(stream_requests_max=STREAM_REQUESTS_MAX)
        self.ingress = Ingress(router, lambda: CATALOG, lambda: NOW_MS, options)
        super().__init__(self.ingress)
        self.answer: Answer | None = Accepted(False, 0)
        self.commands: list[Invoke] = []
        self.unary_sends = 0
        self.streams: list[Any] = []
        self.serve_stream: Any = super().InvokeStream
        self.tokens_file = directory / "tokens.toml"
        self.allow("first", "second")

    def allow(self, *names: str, extra: str = "") -> None:
        entries = [f'[{name}]\nrole = "ingress"\nsha256 = "{tokens.digest(TOKENS[name])}"\n{extra}\n' for name in names]
        self.tokens_file.write_text("".join(entries))

    def _ask(self, request: Any) -> None:
        assert isinstance(request.question, StartSend)
        self.commands.append(request.question.command)
        if self.answer is not None:
            request.answered(self.answer)

    async def Send(self, request: pb.SendRequest, context: Any) -> pb.SendResponse:
        self.unary_sends += 1
        return await super().Send(request, context)

    async def InvokeStream(self, batches: Any, context: Any) -> None:  # type: ignore[override]
        self.streams.append(asyncio.current_task())
        await self.serve_stream(batches, context)


@pytest.fixture
async def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Node:
    monkeypatch.setattr(tokens, "RELOAD_INTERVAL_SECONDS", 0)
    monkeypatch.setattr(call_stream, "ANNOUNCEMENT_SECONDS_MAX", 600)
    return Node(tmp_path)


@pytest.fixture
async def connection(node: Node, tmp_path: Path) -> AsyncIterator[IngressConnection]:
    """A connection that has made its first send, which is unary."""
    paths = {f"/holdfast.ingress.v1.Ingress/{name}": Permission.CALL for name in ("Send", "InvokeStream", "GetOutput")}
    server = grpc.aio.server(interceptors=[GrpcGuard(tokens.Tokens(str(node.tokens_file)), paths, paths)])
    add_IngressServicer_to_server(node, server)
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    (tmp_path / "token").write_text(TOKENS["first"])
    credentials = Credentials.from_environment({"HOLDFAST_TOKEN_FILE": str(tmp_path / "token")})
    connection = IngressConnection(f"127.0.0.1:{port}", credentials)
    await connection.send(greeting())
    assert (node.unary_sends, node.streams) == (1, [])
    node.unary_sends, node.commands = 0, []
    yield connection
    await connection.close()
    node.ingress.close()
    await server.stop(None)


def greeting(name: object = "Ada", **when: int) -> pb.SendRequest:
    request = pb.InvokeRequest(target=pb.Target(service="greeter", handler="greet"), body=f'"{name}"'.encode())
    return pb.SendRequest(request=request, **when)


async def test_concurrent_sends_share_one_stream_and_keep_their_order(
    node: Node, connection: IngressConnection
) -> None:
    sends = []
    for number in range(REQUESTS_MAX + 100):
        sends.append(asyncio.create_task(connection.send(greeting(number))))
        await asyncio.sleep(0)  # One of them begins just as the announcement arrives.
    ids = [response.invocation_id for response in await asyncio.gather(*sends)]
    assert ids == [encode_invocation_id(command.id) for command in node.commands]
    assert (node.unary_sends, len(node.streams)) == (0, 1)


@pytest.mark.parametrize("when", [{"delay_ms": 5_000}, {"execute_at_ms": NOW_MS + 5_000}])
async def test_a_send_keeps_its_time(node: Node, connection: IngressConnection, when: dict[str, int]) -> None:
    node.answer = Accepted(True, 7)
    response = await connection.send(greeting(**when))
    assert (response.previously_accepted, response.execution_time_ms) == (True, 7)
    assert (node.commands[0].execute_at_ms, node.unary_sends) == (NOW_MS + 5_000, 0)


async def test_a_refusal_is_the_same_as_for_a_large_send_which_is_unary(
    node: Node, connection: IngressConnection
) -> None:
    node.answer = Refused(409, "no", None, bytes(24), reason="some_reason")
    for unary_sends, name in enumerate(["Ada", "a" * call_stream.SEND_BYTES_MAX]):
        with pytest.raises(IngressError) as caught:
            await connection.send(greeting(name))
        error = caught.value
        assert (error.code, error.message, error.reason) == (409, "no", "some_reason")
        assert (error.invocation_id, node.unary_sends) == (encode_invocation_id(bytes(24)), unary_sends)


@pytest.mark.parametrize("behaviour", ["announces no room", "is silent", "ends"])
async def test_a_later_stream_gets_no_sends_without_its_own_announcement(
    node: Node, connection: IngressConnection, monkeypatch: pytest.MonkeyPatch, behaviour: str
) -> None:
    received: list[pb.InvokeRequest] = []

    async def serve(batches: Any, context: Any) -> None:
        async for batch in batches:
            received.extend(batch.requests)
            if behaviour == "ends":
                return
            if behaviour == "announces no room":
                refusal = pb.InvokeResponse(correlation_id=received[-1].correlation_id, error=pb.IngressError(code=400))
                await context.write(pb.InvokeBatchResponse(responses=[refusal]))

    await connection.send(greeting())
    node.serve_stream = serve
    node.close()
    if behaviour == "is silent":
        monkeypatch.setattr(call_stream, "ANNOUNCEMENT_SECONDS_MAX", 0.01)
    for _ in range(4):  # The client may move to a new connection, whose first send is unary.
        await connection.send(greeting(delay_ms=5_000))
    await until(lambda: received)
    assert not any(request.HasField("target") for request in received)
    assert [command.delay_ms for command in node.commands[1:]] == [5_000] * 4


async def test_a_send_whose_stream_breaks_keeps_its_identity(node: Node, connection: IngressConnection) -> None:
    async def break_after_a_send(batches: Any, context: Any) -> None:
        serving = asyncio.create_task(GrpcIngress.InvokeStream(node, batches, context))
        await until(lambda: node.commands)
        serving.cancel()
        node.answer = Accepted(False, 0)
        await context.abort(grpc.StatusCode.UNAVAILABLE, "the connection was reset")

    node.answer, node.serve_stream = None, break_after_a_send
    await connection.send(greeting())
    first, repeated = node.commands
    assert first.id == repeated.id


async def test_a_send_passes_abandoned_calls_that_fill_the_stream(node: Node, connection: IngressConnection) -> None:
    await connection.send(greeting())
    calls = [asyncio.create_task(connection.invoke(greeting().request)) for _ in range(STREAM_REQUESTS_MAX)]
    await until(lambda: node.ingress.outstanding == len(calls))
    for call in calls:
        call.cancel()
    await asyncio.wait(calls)
    await asyncio.wait_for(connection.send(greeting()), 30)
    assert (node.unary_sends, len(node.streams)) == (1, 1)


@pytest.mark.parametrize(
    ("name", "extra", "code"),
    [("second", "", 401), ("first", "expires = 2020-01-01", 401), ("first", 'services = ["other"]', 403)],
    ids=["revoked", "expired", "restricted"],
)
async def test_an_open_stream_does_not_prolong_the_right_to_send(
    node: Node, connection: IngressConnection, name: str, extra: str, code: int
) -> None:
    await connection.send(greeting())
    node.allow(name, extra=extra)
    with pytest.raises(IngressError) as caught:
        await connection.send(greeting())
    assert (caught.value.code, len(node.commands)) == (code, 1)


async def test_sends_continue_if_changed_rights_still_allow_them(node: Node, connection: IngressConnection) -> None:
    await connection.send(greeting())
    node.allow("first", extra='services = ["greeter"]')
    for _ in range(3):
        await connection.send(greeting())
    assert (len(node.commands), node.unary_sends) == (4, 1)


async def test_the_next_send_uses_a_replaced_token(node: Node, connection: IngressConnection, tmp_path: Path) -> None:
    await connection.send(greeting())
    (tmp_path / "token").write_text(TOKENS["second"])
    await connection.send(greeting())
    assert ([command.caller for command in node.commands], node.unary_sends) == (["first", "second"], 0)


async def test_a_send_whose_token_is_refused_has_started_nothing(node: Node, connection: IngressConnection) -> None:
    node.allow("second")
    for _ in range(2):  # The first tries a stream.
        with pytest.raises(IngressError) as raised:
            await connection.send(greeting())
        assert (raised.value.code, raised.value.may_have_started) == (401, False)
