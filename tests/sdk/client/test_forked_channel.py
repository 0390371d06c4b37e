"""`ForkedChannel` against a grpcio server, where it must behave like grpcio's own channel."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc
import grpc.aio
import pytest
import trustme

from holdfast import Credentials
from holdfast._client.channels import Channels
from holdfast._client.forked_channel import SETTINGS, ForkedChannel, parse_target

MIB = 1024 * 1024


class Server(grpc.GenericRpcHandler):
    """A test service whose messages are raw bytes."""

    def __init__(self) -> None:
        self.sent = 0
        self.entered, self.cancelled = asyncio.Event(), asyncio.Event()

    def service(self, details: Any) -> Any:
        name = details.method.removeprefix("/test/")
        if name == "flood":
            return grpc.unary_stream_rpc_method_handler(self.flood)
        if name == "echo":
            return grpc.stream_stream_rpc_method_handler(self.echo)
        return grpc.unary_unary_rpc_method_handler(getattr(self, name)) if hasattr(self, name) else None

    async def large(self, request: bytes, context: Any) -> bytes:
        context.set_trailing_metadata((("x-size", str(len(request))),))
        return request * 2

    async def silent(self, request: bytes, context: Any) -> bytes:
        self.entered.set()
        try:
            await asyncio.sleep(60)
        finally:
            self.cancelled.set()
        return b""

    async def refuse(self, request: bytes, context: Any) -> bytes:
        metadata = dict(context.invocation_metadata())
        await context.abort(
            grpc.StatusCode.NOT_FOUND, "nichts für dich\n100 %", (("x-who", metadata["who"]), ("x-raw-bin", b"\0\xff"))
        )
        return b""

    async def flood(self, request: bytes, context: Any) -> AsyncIterator[bytes]:
        for number in range(64):
            self.sent = number
            yield bytes([number]) * MIB

    async def echo(self, requests: AsyncIterator[bytes], context: Any) -> AsyncIterator[bytes]:
        async for request in requests:
            yield request


@pytest.fixture
async def server() -> Server:
    return Server()


@pytest.fixture
async def channel(server: Server, tmp_path: Path) -> AsyncIterator[ForkedChannel]:
    options = [("grpc.max_receive_message_length", -1), ("grpc.max_send_message_length", -1)]
    grpc_server = grpc.aio.server(options=options)
    grpc_server.add_generic_rpc_handlers((server,))
    grpc_server.add_insecure_port(f"unix:{tmp_path}/socket")
    await grpc_server.start()
    async with ForkedChannel(f"unix:{tmp_path}/socket", None, 0, 20) as channel:
        yield channel
    await grpc_server.stop(0)


async def test_messages_may_be_larger_than_the_window(channel: ForkedChannel) -> None:
    message = bytes(2 * SETTINGS.stream_window_bytes)
    assert await channel.unary_unary("/test/large", bytes, bytes)(message) == message * 2


async def test_a_response_has_trailing_metadata(channel: ForkedChannel) -> None:
    await (call := channel.unary_unary("/test/large", bytes, bytes)(b"abc"))
    assert (await call.trailing_metadata()).get("x-size") == "3"


async def test_error_carries_code_details_and_trailing_metadata(channel: ForkedChannel) -> None:
    with pytest.raises(grpc.aio.AioRpcError) as refused:
        await channel.unary_unary("/test/refuse", bytes, bytes)(b"", metadata=(("who", "Ada"),))
    error = refused.value
    assert (error.code(), error.details()) == (grpc.StatusCode.NOT_FOUND, "nichts für dich\n100 %")
    assert {("x-who", "Ada"), ("x-raw-bin", b"\0\xff")} <= set(error.trailing_metadata())
    with pytest.raises(grpc.aio.AioRpcError) as refused:
        await channel.unary_unary("/test/nothing", bytes, bytes)(b"")
    assert refused.value.code() is grpc.StatusCode.UNIMPLEMENTED


async def test_a_call_ends_at_its_deadline_or_with_its_caller(channel: ForkedChannel, server: Server) -> None:
    ask = channel.unary_unary("/test/silent", bytes, bytes)
    caller = asyncio.ensure_future(ask(b""))
    await server.entered.wait()
    caller.cancel()
    await asyncio.wait_for(server.cancelled.wait(), 30)
    server.entered.clear()
    server.cancelled.clear()
    while not server.entered.is_set():  # On a stalled machine, the deadline passes before the server has the call.
        with pytest.raises(grpc.aio.AioRpcError) as late:
            await ask(b"", timeout=0.1)
        assert late.value.code() is grpc.StatusCode.DEADLINE_EXCEEDED
    await asyncio.wait_for(server.cancelled.wait(), 30)


async def test_slow_reader_applies_backpressure_without_blocking_other_calls(
    channel: ForkedChannel, server: Server
) -> None:
    call = channel.unary_stream("/test/flood", bytes, bytes)(b"")
    first = await anext(call)
    for _ in range(20):  # Other calls complete in the meantime.
        assert await channel.unary_unary("/test/large", bytes, bytes)(bytes(MIB)) == bytes(2 * MIB)
    assert server.sent < 32
    assert [first[0], *[message[0] async for message in call]] == list(range(64))


async def test_a_stream_is_written_to_and_ended(channel: ForkedChannel) -> None:
    call = channel.stream_stream("/test/echo", bytes, bytes)()
    for number in range(3):
        await call.write(b"%d" % number)
        assert await anext(call) == b"%d" % number
    await call.done_writing()
    assert [message async for message in call] == []
    with pytest.raises(asyncio.InvalidStateError):
        await call.write(b"late")


async def test_each_address_of_a_list_is_verified_by_its_own_name(server: Server, tmp_path: Path) -> None:
    authority, grpc_server, addresses = trustme.CA(), grpc.aio.server(), []
    authority.cert_pem.write_to_path(tmp_path / "ca.crt")
    grpc_server.add_generic_rpc_handlers((server,))
    for name in ("other.example", "other.example", "127.0.0.1"):
        issued = authority.issue_cert(name)
        secure = grpc.ssl_server_credentials([(issued.private_key_pem.bytes(), issued.cert_chain_pems[0].bytes())])
        addresses.append(f"127.0.0.1:{grpc_server.add_secure_port('127.0.0.1:0', secure)}")
    await grpc_server.start()

    async def ask(addresses: list[str]) -> bytes:
        channels = Channels("ipv4:" + ",".join(addresses), [], Credentials(str(tmp_path / "ca.crt")))
        async with channels.open_target() as channel:
            return await channel.unary_unary("/test/large", bytes, bytes)(b"x", timeout=30)

    try:
        assert await ask(addresses) == b"xx"
        with pytest.raises(grpc.aio.AioRpcError, match="certificate"):
            await ask(addresses[:2])
    finally:
        await grpc_server.stop(0)


async def test_a_list_without_a_scheme_works_without_tls(server: Server) -> None:
    grpc_server = grpc.aio.server(handlers=(server,))
    port = grpc_server.add_insecure_port("127.0.0.1:0")
    await grpc_server.start()
    try:
        async with Channels(f"127.0.0.1:1, localhost:{port}", [], Credentials()).open_target() as channel:
            assert await channel.unary_unary("/test/large", bytes, bytes)(b"x", timeout=30) == b"xx"
    finally:
        await grpc_server.stop(0)


async def test_failed_connection_is_unavailable(tmp_path: Path) -> None:
    async with ForkedChannel(f"unix:{tmp_path}/nobody", None, 0, 20) as channel:
        with pytest.raises(grpc.aio.AioRpcError, match="failed to connect") as error:
            await channel.unary_unary("/test/large", bytes, bytes)(b"")
    assert error.value.code() is grpc.StatusCode.UNAVAILABLE


@pytest.mark.parametrize(
    ("target", "expected"),
    [
        ("node:8081", [("node", 8081, "")]),
        ("[::1]:8081", [("::1", 8081, "")]),
        ("dns:node:8081", [("node", 8081, "")]),
        ("dns:///node", [("node", 443, "")]),
        ("dns://10.0.0.9/node:8081", [("node", 8081, "")]),
        ("ipv4:10.0.0.1:8081,10.0.0.2:8082", [("10.0.0.1", 8081, ""), ("10.0.0.2", 8082, "")]),
        ("ipv6:[::1]:8081,[::2]:8082", [("::1", 8081, ""), ("::2", 8082, "")]),
        ("unix:relative/socket", [("", 0, "relative/socket")]),
        ("unix:///run/socket", [("", 0, "/run/socket")]),
        ("unix-abstract:name", [("", 0, "\0name")]),
    ],
)
def test_targets_are_parsed_like_grpcio(target: str, expected: list[Any]) -> None:
    assert parse_target(target) == expected


def test_xds_target_is_refused() -> None:
    with pytest.raises(ValueError, match="xds:///node"):
        parse_target("xds:///node")
