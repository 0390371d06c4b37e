"""Flow control and reuse of HTTP/1.1 connections to endpoints."""

from __future__ import annotations

import asyncio
import socket

import pytest

from holdfast_partition_processor.endpoints.http import http1
from holdfast_partition_processor.endpoints.http.endpoints import HttpEndpoints, HttpEnvironment
from holdfast_partition_processor.endpoints.http.http1 import Http1Link
from holdfast_partition_processor.model.command import HttpEndpoint
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.http2 import Receiver
from holdfast_proto.journal.framing import MessageType as M
from tests.partition_processor.endpoints.http1_server import Http1Server, response
from tests.partition_processor.endpoints.http_bench import V7, effects
from tests.partition_processor.endpoints.http_bench import bench as bench
from tests.partition_processor.invoker.conftest import INPUT
from tests.partition_processor.invoker.fake_endpoint import end, frame

WINDOW_BYTES = 1_000


class Transport(asyncio.Transport):
    reading = True

    def write(self, data):
        pass

    def abort(self):
        pass

    def is_closing(self):
        return False

    def pause_reading(self):
        self.reading = False

    def resume_reading(self):
        self.reading = True


class Recorder(Receiver):
    """Consumes nothing, and records whether the connection was available when the response ended."""

    def __init__(self, link):
        self.link = link
        self.had_capacity = None

    def on_head(self, head, ended):
        pass

    def on_data(self, data, ended):
        if ended:
            self.had_capacity = self.link.has_capacity


def requested():
    link, transport = Http1Link("app", WINDOW_BYTES, lambda _: None), Transport()
    link.connection_made(transport)
    receiver = Recorder(link)
    link.request(b"POST", b"/", [], receiver, b"", True)
    return link, transport, receiver


def test_reading_resumes_when_a_response_ends_beyond_the_window():
    link, transport, _ = requested()
    link.data_received(response(bytes(WINDOW_BYTES + 1)))
    assert link.has_capacity
    assert transport.reading


def test_reading_pauses_within_a_response_that_is_not_consumed():
    link, transport, _ = requested()
    link.data_received(response(bytes(WINDOW_BYTES + 2))[:-1])
    assert not transport.reading


def test_a_connection_that_the_server_closes_is_not_offered_to_the_next_request():
    link, _, receiver = requested()
    link.data_received(response(b"1", connection="close"))
    assert receiver.had_capacity is False


async def test_the_pool_forgets_the_connection_of_an_abandoned_request(bench):
    async with Http1Server() as server:
        bench.use(HttpEndpoint(http_1=True, bidirectional=False), address=server.url)
        server.response = response(b"unread" * 100, content_type="text/plain")
        await bench.commands(bench.start(bench.row(), INPUT))
        await bench.until(lambda: not any(origin._links for origin in bench.http._origins.values()))


@pytest.mark.parametrize("attempt_memory_bytes", [64 * 1024, 512 * 1024, 8 * 1024 * 1024])
async def test_responses_of_any_size_share_one_connection(bench, attempt_memory_bytes):
    await bench.http.close()
    bench.http = HttpEndpoints(HttpEnvironment(attempt_memory_bytes=attempt_memory_bytes))
    bench.make_invoker()
    async with Http1Server() as server:
        bench.use(HttpEndpoint(http_1=True, bidirectional=False), address=server.url)
        for size in (1, 30_000, 200_000, 262_100, 600_000, 3_000_000, 1):
            result = frame(M.OUTPUT, pb.OutputCommandMessage(value=pb.Value(content=bytes(size))))
            server.response = response(result + end(), content_type=V7.decode())
            row = bench.row()
            bench.start(row, INPUT)
            await bench.until(lambda row=row: any(each.frames[-1].type == M.END for each in effects(bench, row.id)))
        assert len(server.connections) == 1
        await bench.http.close()


class Outcome(Receiver):
    """Its future gets None when the response ends, or the error with which it was lost."""

    def __init__(self):
        self.future = asyncio.get_running_loop().create_future()

    def on_head(self, head, ended):
        pass

    def on_data(self, data, ended):
        if ended:
            self.future.set_result(None)

    def on_lost(self, error):
        self.future.set_result(error)


def post(link):
    outcome = Outcome()
    link.request(b"POST", b"/", [], outcome, b"pay", True)
    return outcome.future


@pytest.fixture
async def reused():
    """A connection that has carried one request, its transport, and the server's socket."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        transport, link = await asyncio.get_running_loop().create_connection(
            lambda: Http1Link("app", WINDOW_BYTES, lambda _: None), *listener.getsockname()
        )
        with listener.accept()[0] as server:
            first = post(link)
            assert server.recv(1_000).endswith(b"pay")
            server.sendall(response(b"1"))
            assert await first is None
            yield link, transport, server
        link.close("the test is over")


async def test_a_request_whose_reused_connection_drops_is_not_offered_for_resending(reused):
    link, _, server = reused
    second = post(link)
    assert server.recv(1_000).endswith(b"pay")
    server.close()
    assert not (await second).unprocessed


async def test_no_request_is_written_to_an_idle_connection_that_the_server_has_just_closed(reused, monkeypatch):
    monkeypatch.setattr(http1, "CHECKED_AFTER_IDLE_SECONDS", 0)
    link, _, server = reused
    server.shutdown(socket.SHUT_WR)
    assert (await post(link)).unprocessed
    assert await asyncio.to_thread(server.recv, 1_000) == b""


async def test_a_silent_connection_is_probed_before_a_nat_gateway_drops_it(reused):
    plain = reused[1].get_extra_info("socket")
    assert plain.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
    assert plain.getsockopt(socket.IPPROTO_TCP, getattr(socket, "TCP_KEEPIDLE", None) or socket.TCP_KEEPALIVE) < 350
