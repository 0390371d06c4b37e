"""A request without a valid token is refused from its head, before the node waits for its body."""

import asyncio
import http.client
import ssl

import grpc
import pytest
import uvloop
from msgspec.structs import replace

from holdfast_cluster.admin.ui.pages import Pages
from holdfast_cluster.admin.ui.sign_in import SignIn
from holdfast_cluster.core.config.config import SecurityConfig
from holdfast_cluster.core.http.message import ANONYMOUS_BODY_BYTES_MAX, HttpLimits
from holdfast_cluster.core.http.server import HttpServer
from holdfast_cluster.core.security import guards
from holdfast_cluster.core.security.guards import guard_http
from holdfast_cluster.core.security.permissions import Permission
from holdfast_cluster.core.security.sessions import Sessions
from holdfast_cluster.core.security.tokens import Tokens
from holdfast_cluster.node.ports.grpc_server import GrpcServer, GrpcService
from holdfast_log.runtime.tls import Tls
from holdfast_proto import admin_pb2_grpc, http2
from holdfast_proto.sessions.grpc_wire import SETTINGS, Code, start_call
from tests.cluster.ingress.raw_http import ScriptedHandler, connect, serving
from tests.cluster.ingress.test_http2 import Client
from tests.cluster.security.certificates import Authority
from tests.cluster.security.token_files import ADA, BOB, entry

LARGE = 30_000_000
HEADS = [
    ("/s/h", {}, 401),
    ("/s/h", {"expect": "100-continue"}, 401),
    ("/s/h", {"authorization": f"Bearer {BOB}"}, 403),
    ("/ui/api/query", {}, 401),
    ("/ui/call/s/h", {"cookie": BOB}, 403),
    ("/ui/call/s/h", {"cookie": ADA, "sec_fetch_site": "cross-site"}, 413),
    ("/ui/session", {}, 413),
    ("/health", {}, 413),
]


@pytest.fixture
def tokens(tmp_path):
    path = tmp_path / "tokens.toml"
    path.write_text(entry(ADA) + entry(BOB, "read-only"))
    return Tokens(str(path))


@pytest.fixture
def sessions(tokens):
    return Sessions(tokens, SecurityConfig())


@pytest.fixture
def headers(request, sessions):
    """The parameter, with a session in place of the token that it gives as its cookie."""
    if "cookie" not in request.param:
        return request.param
    access = sessions.tokens.authenticate(f"Bearer {request.param['cookie']}")
    return {**request.param, "cookie": f"holdfast={sessions.start(access)}"}


@pytest.fixture
async def server(tokens, sessions):
    guarded = guard_http(ScriptedHandler(), tokens, Permission.CALL, b"/health")
    sign_in = SignIn(sessions, None, secure=False, grpc_port=lambda: 0)
    async with serving(Pages(guarded, guarded, sign_in), HttpLimits()) as server:
        yield server


def head(target, **headers):
    lines = [f"POST {target} HTTP/1.1", "host: test", *(f"{k.replace('_', '-')}: {v}" for k, v in headers.items())]
    return "\r\n".join(lines).encode() + b"\r\n\r\n"


@pytest.mark.parametrize(("target", "headers", "status"), HEADS, indirect=["headers"])
async def test_http1_is_refused_before_the_body(server, tokens, target, headers, status):
    async with connect(server.port) as client:
        client.send(head(target, content_length=LARGE, **headers))
        answer = await client.answer()
        assert (answer.status, "www-authenticate" in answer.headers) == (status, status == 401)
        assert await client.closed(), "no 100 Continue follows"
    assert tokens.refused.total() == (status != 413)


@pytest.mark.parametrize(("target", "headers", "status"), HEADS, indirect=["headers"])
async def test_http2_is_refused_before_the_body_and_the_connection_stays_usable(server, target, headers, status):
    client = Client(*await asyncio.open_connection("127.0.0.1", server.port))
    assert (await client.answer(client.ask(target, None, content_length=str(LARGE), **headers))).status == status
    assert (await client.answer(client.ask("/s/h", b"x", authorization=f"Bearer {ADA}"))).body == b"/s/h x"
    await client.close()


async def test_a_body_of_unknown_length_is_limited_where_no_token_is_needed(server):
    size = ANONYMOUS_BODY_BYTES_MAX + 1
    async with connect(server.port) as client:
        client.send(head("/health", transfer_encoding="chunked") + b"%x\r\n" % size + bytes(size))
        assert (await client.answer()).status == 413


@pytest.mark.parametrize(
    ("target", "headers"),
    [("/s/h", {"authorization": f"Bearer {ADA}"}), ("/ui/call/s/h", {"cookie": ADA})],
    indirect=["headers"],
)
async def test_a_valid_token_is_invited_to_send_a_large_body(server, target, headers):
    async with connect(server.port) as client:
        client.send(head(target, content_length=1_000_000, expect="100-continue", **headers))
        assert (await client.answer()).status == 100
        client.send(bytes(1_000_000))
        assert (await client.answer()).body == b"/s/h " + bytes(1_000_000)


def test_a_tls_client_that_sends_its_whole_body_first_still_reads_the_refusal(tokens, tmp_path):
    authority = Authority(tmp_path)

    def post(port):
        context = ssl.create_default_context(cafile=authority.file)
        connection = http.client.HTTPSConnection("127.0.0.1", port, timeout=20, context=context)
        try:
            connection.request("POST", "/s/h", bytes(LARGE))
            return connection.getresponse().status
        finally:
            connection.close()

    async def main():
        server = HttpServer(
            "test", guard_http(ScriptedHandler(), tokens, Permission.CALL), HttpLimits(linger_seconds=20)
        )
        await server.start("127.0.0.1", 0, Tls(replace(authority.files("127.0.0.1"), ca="")))
        try:
            return await asyncio.to_thread(post, server.port)
        finally:
            await server.close(0)

    assert uvloop.run(main()) == 401


@pytest.mark.parametrize(
    "method", ["holdfast.admin.v1.Admin/Query", "grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo"]
)
async def test_grpc_is_refused_before_its_first_message(tokens, monkeypatch, method):
    def add_to(server):
        admin_pb2_grpc.add_AdminServicer_to_server(admin_pb2_grpc.AdminServicer(), server)

    monkeypatch.setattr(guards, "STREAM_REFUSAL_SECONDS", 0)
    server = GrpcServer(GrpcService("holdfast.admin.v1.Admin", {"Query": Permission.READ}, add_to), tokens=tokens)
    await server.start("127.0.0.1", 0)
    protocol = await http2.connect("127.0.0.1", server.port, settings=SETTINGS)
    try:
        ended = asyncio.get_running_loop().create_future()
        call = start_call(protocol, f"/{method}", "test")
        call.on_end = lambda code, _: ended.done() or ended.set_result(code)
        call.stream.send(b"\0" + LARGE.to_bytes(4, "big"))
        assert await asyncio.wait_for(ended, 10) is Code.UNAUTHENTICATED
    finally:
        protocol.abort("done")
        await server.close(0)


async def test_reflection_refuses_a_malformed_message_without_a_traceback(caplog):
    server = GrpcServer()
    await server.start("127.0.0.1", 0)
    async with grpc.aio.insecure_channel(f"127.0.0.1:{server.port}") as channel:
        call = channel.stream_stream("/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo")([b"\xff" * 50])
        assert await call.code() is grpc.StatusCode.INVALID_ARGUMENT
    await server.close(0)
    assert not any(record.exc_info for record in caplog.records)
