"""A wait for a result begins on the stream of the sends, and ends as a unary one would."""

import asyncio

import grpc.aio
import pytest

from holdfast import Credentials, IngressError
from holdfast._client import call_stream
from holdfast._client.ingress import IngressConnection
from holdfast_cluster.core.ingress import grpc_api
from holdfast_cluster.core.routing.messages import Administer, Administered, Attach, Refused, Result
from holdfast_cluster.core.security import tokens
from holdfast_cluster.core.security.guards import GrpcGuard
from holdfast_cluster.core.security.permissions import Permission
from holdfast_partition_processor.model.command import Failure
from holdfast_proto import admin_pb2
from holdfast_proto import ingress_pb2 as pb
from holdfast_proto.ingress_pb2_grpc import add_IngressServicer_to_server
from tests.sdk.client.test_streamed_sends import STREAM_REQUESTS_MAX, TOKENS, Node, greeting
from tests.waiting import until

PERMISSIONS = {"Send": Permission.SEND, "InvokeStream": Permission.SEND, "Attach": Permission.CALL}


class WaitingNode(Node):
    """Its partition gives ``result`` to each wait, or keeps the wait while that is None."""

    result = Result(b'"done"', None)

    def __init__(self, directory):
        super().__init__(directory)
        self.waits = []
        self.unary_waits = 0

    def _ask(self, request):
        if isinstance(request.question, Administer):  # The node checks the service for a token that names some.
            detail = admin_pb2.InvocationDetail(invocation=admin_pb2.Invocation(service="greeter"))
            request.answered(Administered(detail.SerializeToString()))
            return
        if not isinstance(request.question, Attach):
            super()._ask(request)
            return
        self.waits.append(request)
        if self.result is not None:
            request.answered(self.result)

    async def Attach(self, request, context):
        self.unary_waits += 1
        return await super().Attach(request, context)


@pytest.fixture
async def node(tmp_path, monkeypatch):
    monkeypatch.setattr(tokens, "RELOAD_INTERVAL_SECONDS", 0)
    monkeypatch.setattr(call_stream, "ANNOUNCEMENT_SECONDS_MAX", 600)
    monkeypatch.setattr(grpc_api, "STREAM_ATTACH_SECONDS_MAX", 600)
    return WaitingNode(tmp_path)


@pytest.fixture
async def connection(node, tmp_path):
    paths = {f"/holdfast.ingress.v1.Ingress/{name}": needed for name, needed in PERMISSIONS.items()}
    server = grpc.aio.server(interceptors=[GrpcGuard(tokens.Tokens(str(node.tokens_file)), paths, paths)])
    add_IngressServicer_to_server(node, server)
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    (tmp_path / "token").write_text(TOKENS["first"])
    credentials = Credentials.from_environment({"HOLDFAST_TOKEN_FILE": str(tmp_path / "token")})
    connection = IngressConnection(f"127.0.0.1:{port}", credentials)
    yield connection
    await connection.close()
    node.ingress.close()
    await server.stop(None)


async def send_on_stream(connection):
    """Return the request that waits for a job. A client's first send is unary."""
    await connection.send(greeting())
    return pb.AttachRequest(invocation_id=(await connection.send(greeting())).invocation_id)


async def outcome(waiting):
    try:
        response = await waiting
    except IngressError as error:
        return type(error), error.code, error.message, error.invocation_id, error.reason
    return response.invocation_id, response.value, response.failure


@pytest.mark.parametrize(
    "result",
    [Result(b'"done"', None), Result(None, Failure(402, "no money", (("account", "a"),))), Refused(404, "gone")],
)
@pytest.mark.parametrize("is_malformed", [False, True])
async def test_both_ways_have_the_same_outcome(node, connection, monkeypatch, result, is_malformed):
    node.result, request = result, await send_on_stream(connection)
    request.invocation_id += "!" * is_malformed
    streamed = await outcome(connection.attach(request))
    assert node.unary_waits == 0
    monkeypatch.setattr(call_stream.CallStreams, "for_attach", lambda _: None)
    assert (await outcome(connection.attach(request)), node.unary_waits) == (streamed, 1)
    assert len({each.question for each in node.waits}) == (not is_malformed)


async def test_a_long_wait_leaves_the_stream(node, connection, monkeypatch):
    monkeypatch.setattr(grpc_api, "STREAM_ATTACH_SECONDS_MAX", 0.01)
    node.result = None
    waiting = asyncio.create_task(connection.attach(await send_on_stream(connection)))
    await until(lambda: len(node.waits) == 2)
    assert list(node.ingress.requests.waiting) == node.waits[1:]
    node.waits[1].answered(Result(b"7", None))
    assert ((await waiting).value, node.unary_waits) == (b"7", 1)


async def test_a_wait_outlives_its_stream(node, connection):
    node.result = None
    waiting = asyncio.create_task(connection.attach(await send_on_stream(connection)))
    await until(lambda: node.waits)
    node.result = Result(b"7", None)
    node.streams[0].cancel()
    assert (await waiting).value == b"7"


async def test_waits_leave_room_for_sends(node, connection):
    node.result, request = None, await send_on_stream(connection)
    waiting = asyncio.gather(*(connection.attach(request) for _ in range(2 * STREAM_REQUESTS_MAX)))
    await until(lambda: len(node.waits) == 2 * STREAM_REQUESTS_MAX)
    await connection.send(greeting())
    assert node.unary_sends == 1
    for each in node.waits:
        each.answered(Result(b"7", None))
    assert {each.value for each in await waiting} == {b"7"}


async def test_a_client_that_polls_leaves_one_wait_at_the_node(node, connection):
    node.result, request = None, await send_on_stream(connection)
    for number in range(1, 4):
        waiting = asyncio.create_task(connection.attach(request))
        await until(lambda number=number: len(node.waits) == number)
        waiting.cancel()
        await asyncio.wait([waiting])
    await until(lambda: len(node.ingress.requests.waiting) == 1)


async def test_a_revoked_token_reads_no_result(node, connection):
    request = await send_on_stream(connection)
    node.allow("second")
    assert ((await outcome(connection.attach(request)))[1], node.waits) == (401, [])


async def test_the_clients_new_token_applies_at_once(node, connection, tmp_path):
    request = await send_on_stream(connection)
    (tmp_path / "token").write_text(tokens.make_token("unknown"))
    await until(lambda: connection._credentials.current_token() != TOKENS["first"])
    assert ((await outcome(connection.attach(request)))[1], node.waits) == (401, [])


@pytest.mark.parametrize("ignores_announcement", [False, True])
async def test_a_token_that_may_only_send_reads_no_result(node, connection, monkeypatch, ignores_announcement):
    node.tokens_file.write_text(node.tokens_file.read_text().replace('"ingress"', '"worker"\nservices = ["greeter"]'))
    monkeypatch.setattr(call_stream.CallStream, "takes_attach", ignores_announcement)
    request = await send_on_stream(connection)
    assert ((await outcome(connection.attach(request)))[1], node.waits) == (403, [])


async def test_a_node_that_announces_no_waits_gets_none_on_its_stream(node, connection):
    class Earlier:
        def __init__(self, context):
            self.read, self._context = context.read, context

        async def write(self, batch):
            batch.ClearField("accepts_attaches")
            await self._context.write(batch)

    serve = node.serve_stream
    node.serve_stream = lambda batches, context: serve(batches, Earlier(context))
    assert (await connection.attach(await send_on_stream(connection))).value == b'"done"'
    assert (node.unary_waits, len(node.waits)) == (1, 1)


async def test_a_unary_call_does_not_ignore_the_field(connection):
    send = greeting()
    send.request.attach_to = "inv_1"
    assert (await outcome(connection.send(send)))[1] == 400
