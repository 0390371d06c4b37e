"""What an app's port does for others than nodes, and where it listens."""

from __future__ import annotations

import multiprocessing
import socket
import time
from concurrent.futures import ThreadPoolExecutor

import grpc.aio
import pytest

from holdfast import Context, Endpoint, Service, serve
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto.endpoint_pb2_grpc import EndpointStub

plain = Service("plain")


@plain.handler
async def nothing(ctx: Context) -> None: ...


async def names(address: str) -> list[str]:
    """Of the services, as grpcio is told."""
    async with grpc.aio.insecure_channel(address) as channel:
        answer = await EndpointStub(channel).Discover(ep.DiscoverRequest(), timeout=5)
        return [service.name for service in answer.services]


@pytest.mark.parametrize("bind", ["127.0.0.1:0", "localhost:0", "0.0.0.0:0", "[::]:0"])
async def test_it_listens_where_it_is_told(bind: str) -> None:
    async with Endpoint([plain]).running(bind) as port:
        assert await names(f"127.0.0.1:{port}") == ["plain"]


async def test_it_listens_on_a_socket_in_the_file_system(tmp_path) -> None:
    async with Endpoint([plain]).running(f"unix:{tmp_path}/app"):
        assert await names(f"unix:{tmp_path}/app") == ["plain"]


async def test_a_taken_port_is_named() -> None:
    async with Endpoint([plain]).running("127.0.0.1:0") as port:
        with pytest.raises(OSError, match=f"127.0.0.1:{port}: .*in use"):
            await Endpoint([plain]).start(f"127.0.0.1:{port}")


def test_serving_in_a_thread_names_the_way_to_do_it() -> None:
    with ThreadPoolExecutor() as threads, pytest.raises(RuntimeError, match=r"async with Endpoint\(\[\.\.\.\]\)"):
        threads.submit(serve, [plain], bind="127.0.0.1:0").result()


async def test_probes_that_speak_grpc_are_answered_and_others_told() -> None:
    async with (
        Endpoint([plain]).running("127.0.0.1:0") as port,
        grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel,
    ):
        assert await channel.unary_unary("/grpc.health.v1.Health/Check")(b"", timeout=5) == b"\x08\x01"
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await channel.unary_unary("/other.Service/Method")(b"", timeout=5)
        assert caught.value.code() is grpc.StatusCode.UNIMPLEMENTED


def _live_on(parent) -> None:
    parent.send("here")
    time.sleep(30)


async def test_a_forked_child_does_not_keep_the_port() -> None:
    """As those of a process pool, which may live on when the app is killed: whoever connected would wait for ever."""
    async with Endpoint([plain]).running("127.0.0.1:0") as port:
        assert await names(f"127.0.0.1:{port}") == ["plain"]
        context = multiprocessing.get_context("fork")
        ours, theirs = context.Pipe()
        child = context.Process(target=_live_on, args=(theirs,))
        child.start()
        assert ours.recv()
    try:
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection(("127.0.0.1", port), 1)
    finally:
        child.kill()
        child.join()


def test_an_embedded_endpoint_does_not_serve_plain_text_when_the_environment_asks_for_tls(monkeypatch) -> None:
    monkeypatch.setenv("HOLDFAST_CERTIFICATE", "app.crt")
    monkeypatch.setenv("HOLDFAST_KEY", "app.key")
    assert Endpoint([plain]).has_tls
