"""Everything that dials outlasts a look-up that takes longer than its limit for connecting."""

import asyncio
import random
import socket
import ssl
from unittest.mock import Mock, patch

import pytest
import uvloop

from holdfast import Client, Context, Service, Unavailable
from holdfast._client.channels import Channels
from holdfast._client.credentials import Credentials
from holdfast._client.links import Links
from holdfast._serving.worker.dialer import Dialer
from holdfast_log.network.transport_grpc import GrpcTransport
from holdfast_log.network.transport_tcp import TcpTransport
from holdfast_partition_processor.endpoints.discovery import discover
from holdfast_partition_processor.endpoints.grpc.sessions import EndpointSessions
from holdfast_partition_processor.endpoints.http.client import HttpOptions, Origin, fetch
from holdfast_partition_processor.endpoints.http.uri import parse_uri
from tests.name_server import name_server  # noqa: F401


async def worker(address):
    (await Dialer([], Credentials()).connect(address)).abort("the test has ended")


async def tcp_node(address):
    await TcpTransport("c", "a")._open("b", address)


async def grpc_node(address):
    await GrpcTransport("c", "a")._open("b", address)


async def forked_client(address):
    links = Links(Channels(address, [], Credentials()), Mock())
    try:
        with patch("holdfast._client.channels.can_use_grpcio", return_value=False):
            await links.connect(5)
    finally:
        await links.close()


async def grpc_endpoint(address):
    sessions, failed = EndpointSessions("a"), asyncio.Event()
    try:
        sessions.open(address, Mock(unreachable=lambda *_: failed.set()))
        await failed.wait()
    finally:
        await sessions.close()


async def http_endpoint(address):
    origin = Origin(parse_uri(f"http://{address}"), False, HttpOptions(), ssl.create_default_context, random.Random())
    try:
        await fetch(origin, b"GET", b"/", [], timeout_s=10, body_bytes_max=1)
    finally:
        await origin.close()


@pytest.mark.parametrize("dial", [worker, tcp_node, grpc_node, forked_client, grpc_endpoint, http_endpoint, discover])
def test_a_look_up_of_half_a_minute_is_followed_by_a_connection(dial, name_server):  # noqa: F811
    async def run():
        loop, reached = asyncio.get_running_loop(), asyncio.Event()
        name_server.addresses = ["::1", "127.0.0.1"]

        def accept(_, writer):
            reached.set()
            writer.close()

        async with await asyncio.start_server(accept, "127.0.0.1", 0) as server:
            dialling = asyncio.create_task(dial(f"node.test:{server.sockets[0].getsockname()[1]}"))
            await name_server.asked()
            clock = loop.time
            for tenths in range(300):
                loop.time = lambda ahead=tenths / 10: clock() + ahead
                await asyncio.sleep(0)
            name_server.answering.set()
            assert not dialling.done()
            await asyncio.wait_for(reached.wait(), 30)
            dialling.cancel()
            await asyncio.gather(dialling, return_exceptions=True)

    with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
        runner.run(run())


def test_a_replaced_getaddrinfo_sees_the_port_and_may_change_it(monkeypatch):
    with socket.create_server(("127.0.0.1", 0)) as server:
        system, routes = socket.getaddrinfo, {("node.test", 1): server.getsockname()}
        monkeypatch.setattr(socket, "getaddrinfo", lambda host, port, *rest: system(*routes[host, port], *rest))
        with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
            runner.run(worker("node.test:1"))
        server.settimeout(30)
        with server.accept()[0] as accepted:
            assert accepted.getsockname() == server.getsockname()


@pytest.mark.parametrize(("seconds", "ending"), [(0, "within 0 s$"), (20, "within 0 s, after 20 s spent looking up")])
def test_a_client_that_finds_no_node_mentions_only_a_slow_look_up(seconds, ending, name_server, monkeypatch):  # noqa: F811
    @Service("s").handler
    async def greet(ctx: Context) -> None:
        """No call arrives."""

    async def look_up(*_):
        asyncio.get_running_loop().time = lambda: seconds

    async def run():
        asyncio.get_running_loop().time = lambda: 0
        async with Client("node.test:1") as client:
            await client.call(greet)

    monkeypatch.setattr("holdfast._client.links.wait_for_names", look_up)
    monkeypatch.setattr("holdfast._client.ingress.CONNECT_SECONDS_MAX", 0)
    with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner, pytest.raises(Unavailable, match=ending):
        runner.run(run())


def only_ipv4(*arguments, system=socket.getaddrinfo):
    return [row for row in system(*arguments) if row[0] == socket.AF_INET]


def no_local_names(*_, **__):
    raise socket.gaierror(socket.EAI_NONAME, "the name is unknown")


@pytest.mark.parametrize(
    ("dial", "new_loop", "replacement"),
    [
        (worker, asyncio.SelectorEventLoop, only_ipv4),
        (worker, uvloop.new_event_loop, only_ipv4),
        (worker, uvloop.new_event_loop, no_local_names),
        (grpc_node, uvloop.new_event_loop, no_local_names),
    ],
)
def test_a_name_is_reached_if_the_loop_or_grpc_can_resolve_it(dial, new_loop, replacement, monkeypatch):
    async def run():
        reached = asyncio.Event()

        def accept(_, writer):
            reached.set()
            writer.close()

        async with await asyncio.start_server(accept, "127.0.0.1", 0) as server:
            monkeypatch.setattr(socket, "getaddrinfo", replacement)
            outcomes = await asyncio.gather(
                dial(f"localhost:{server.sockets[0].getsockname()[1]}"),
                asyncio.wait_for(reached.wait(), 10),
                return_exceptions=True,  # The server is no node, so a handshake fails.
            )
            assert reached.is_set(), outcomes

    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(run())
