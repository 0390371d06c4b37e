"""Flow control and reuse of HTTP/1.1 connections to endpoints."""

from __future__ import annotations

import asyncio

import pytest

from holdfast_partition_processor.endpoints.http.endpoints import HttpEndpoints, HttpEnvironment
from holdfast_partition_processor.endpoints.http.http1 import Http1Link
from holdfast_partition_processor.model.command import HttpEndpoint
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.framing import MessageType as M
from holdfast_proto.http2 import Receiver

from .conftest import INPUT
from .fake_endpoint import end, frame
from .http1_server import Http1Server, response
from .test_http_endpoints import V7, effects
from .test_http_endpoints import bench as bench

WINDOW_BYTES = 1_000


class Transport(asyncio.Transport):
    reading = True

    def write(self, data):
        pass

    def abort(self):
        pass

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
