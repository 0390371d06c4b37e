"""HTTP/2 without TLS, with well-behaved and misbehaving clients."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass, field

import httpx
import pytest
from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.errors import ErrorCodes
from msgspec.structs import force_setattr

from holdfast_cluster.core.http import http2_connection, server_state
from holdfast_cluster.core.http.message import HttpLimits, Request, Responder
from holdfast_cluster.core.http.server import HttpServer
from tests.cluster.ingress.raw_http import ScriptedHandler, quick, serving
from tests.waiting import until

POST = [(":method", "POST"), (":scheme", "http"), (":authority", "test")]


@dataclass
class Answer:
    status: int = 0
    headers: dict[str, str] = field(default_factory=dict)
    body: bytes = b""
    ended: bool = False
    reset: int | None = None


class Client:
    """A scriptable HTTP/2 client. It grants flow-control credit only while ``reads`` is set."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.h2 = H2Connection(H2Configuration(client_side=True, header_encoding="utf-8"))
        self.answers: dict[int, Answer] = {}
        self.closed = False
        self.goaway_code: int | None = None
        self.reads = True
        self.reader, self.writer = reader, writer
        self.h2.initiate_connection()
        self.send()
        self._task = asyncio.create_task(self._read())

    def send(self) -> None:
        self.writer.write(self.h2.data_to_send())

    def ask(self, path: str, body: bytes | None = b"", /, **headers: str) -> int:
        """Start a request and return its stream id. With ``body`` None, the stream stays open for a body."""
        number = self.h2.get_next_available_stream_id()
        self.answers[number] = Answer()
        fields = [*POST, (":path", path), *((name.replace("_", "-"), value) for name, value in headers.items())]
        self.h2.send_headers(number, fields, end_stream=body == b"")
        if body:
            self.h2.send_data(number, body, end_stream=True)
        self.send()
        return number

    async def answer(self, number: int) -> Answer:
        await until(lambda: self.answers[number].ended)
        return self.answers[number]

    async def _read(self) -> None:
        while data := await self.reader.read(65_536):
            for event in self.h2.receive_data(data):
                match event:
                    case events.ResponseReceived(stream_id=int(number), headers=headers):
                        fields = {str(name): str(value) for name, value in headers or ()}
                        self.answers[number].status = int(fields.pop(":status"))
                        self.answers[number].headers = fields
                    case events.DataReceived(stream_id=int(number), data=body, flow_controlled_length=int(size)):
                        self.answers[number].body += body or b""
                        if self.reads:
                            self.h2.acknowledge_received_data(size, number)
                    case events.StreamEnded(stream_id=int(number)):
                        self.answers[number].ended = True
                    case events.StreamReset(stream_id=int(number), error_code=code):
                        self.answers[number].reset = code
                    case events.ConnectionTerminated(error_code=code):
                        self.goaway_code = int(code or 0)
                    case _:
                        pass
            self.send()
        self.closed = True

    async def close(self) -> None:
        self._task.cancel()
        self.writer.close()


@pytest.fixture
async def client(server: HttpServer) -> AsyncIterator[Client]:
    client = Client(*await asyncio.open_connection("127.0.0.1", server.port))
    yield client
    await client.close()


async def test_an_ordinary_client_can_make_many_concurrent_requests(handler: ScriptedHandler) -> None:
    async with (
        serving(handler, HttpLimits()) as server,
        httpx.AsyncClient(http1=False, http2=True, base_url=f"http://127.0.0.1:{server.port}") as client,
    ):
        answers = await asyncio.gather(*(client.post(f"/{n}?a=b", content=b"x" * n) for n in range(200)))
        assert [answer.text for answer in answers] == [f"/{n}?a=b {'x' * n}" for n in range(200)]
        assert {answer.http_version for answer in answers} == {"HTTP/2"}
        assert {answer.headers["x-method"] for answer in answers} == {"POST"}
        assert len((await client.get("/big")).content) == 8_000_000
        head = await client.head("/big")
        assert (head.headers["content-length"], head.content) == ("8000000", b"")
        assert len(server.connections) == 1


async def test_responses_may_be_sent_out_of_order(client: Client, handler: ScriptedHandler) -> None:
    slow = client.ask("/hold", authorization="Bearer x", cookie="a=1")
    assert (await client.answer(client.ask("/quick", b"body"))).body == b"/quick body"
    [(request, responder)] = handler.held
    assert request.headers == {b"authorization": b"Bearer x", b"cookie": b"a=1"}
    responder.respond(202, b"x-a: b\r\n")
    answer = await client.answer(slow)
    assert (answer.status, answer.headers["x-a"], answer.body) == (202, "b", b"")
    assert "date" in answer.headers


async def test_the_fast_path_applies_only_to_bodies_of_the_same_length(client: Client, server: HttpServer) -> None:
    """An HTTP/2 head need not contain the body's length, so an equal head does not imply an equal length."""
    bodies: dict[int, set[int]] = {}

    def remembers(request: Request, responder: Responder) -> None:
        size = len(request.body)

        def again(body: bytes, responder: Responder) -> bool:
            bodies.setdefault(size, set()).add(len(body))
            return False

        assert request.head is not None
        request.head.remember(again, size)
        responder.respond(200, b"")

    server.handler = remembers
    for size in (3, 1, 3, 3, 0, 3, 1, 1):
        await client.answer(client.ask("/", b"x" * size))
    assert bodies == {3: {3}, 1: {1}}


@quick(body_seconds_max=0.1)
async def test_the_limits_of_http_1_apply_and_fail_only_their_request(client: Client, server: HttpServer) -> None:
    large = client.ask("/", b"x" * 1_001)
    many = client.ask("/", b"", **{f"x{number}": "1" for number in range(10)})
    long = client.ask("/" + "x" * 1_000)
    never_ends = client.ask("/", None)
    for number, status, expected_text in (
        (large, 413, b"the limit is 1000 (ingress.body_max)"),
        (many, 431, b"more than 10 headers"),
        (long, 431, b"more than 1000 bytes"),
        (never_ends, 408, b"the body took more than"),
    ):
        answer = await client.answer(number)
        assert answer.status == status
        assert expected_text in answer.body
    await until(lambda: client.answers[never_ends].reset == ErrorCodes.NO_ERROR)
    assert (await client.answer(client.ask("/still"))).status == 200
    assert server.answers == {413: 1, 431: 2, 408: 1, 200: 1}


async def test_a_body_that_is_announced_as_too_large_is_refused_before_it_comes(client: Client) -> None:
    number = client.ask("/", None, content_length="1001")
    answer = await client.answer(number)
    assert (answer.status, b"body of 1001 bytes or more" in answer.body) == (413, True)
    fits = client.ask("/", None, content_length="1000")
    assert (await client.answer(client.ask("/still"))).status == 200
    assert not client.answers[fits].ended


async def test_a_client_that_is_still_sending_can_read_its_refusal(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """curl hides the response if a reset arrives together with it."""
    monkeypatch.setattr(http2_connection, "RESET_SECONDS", 600)
    number = client.ask("/", None, content_length="1001")
    assert (await client.answer(number)).status == 413
    client.h2.send_data(number, b"x" * 1_001, end_stream=True)
    assert (await client.answer(client.ask("/still"))).status == 200
    assert client.answers[number].reset is None


async def test_a_grpc_client_is_refused_after_its_first_message(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If it were refused earlier, it would report a failed write instead of the reason."""
    monkeypatch.setattr(http2_connection, "GRPC_SECONDS_MAX", 600)
    kind = "application/grpc+proto"
    waits = client.ask("/x.Y/Stream", None, content_type=kind)
    writes = client.ask("/x.Y/Unary", b"\0\0\0\0\0", content_type=kind)
    ends = client.ask("/x.Y/Nothing", b"", content_type=kind)
    for number in (writes, ends):
        assert "this port speaks HTTP" in (await client.answer(number)).headers["grpc-message"]
    assert not client.answers[waits].ended
    monkeypatch.setattr(http2_connection, "GRPC_SECONDS_MAX", 0)
    assert (await client.answer(waits)).headers["grpc-status"] == "12"
    await until(lambda: client.answers[waits].reset == ErrorCodes.NO_ERROR)


async def test_only_one_large_body_proceeds_while_the_budget_is_exhausted(
    handler: ScriptedHandler, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(http2_connection, "STREAM_WINDOW_BYTES", 100_000)
    monkeypatch.setattr(server_state, "BODY_FREE_BYTES", 0)
    async with serving(handler, HttpLimits(bodies_bytes_max=0)) as server:
        client = Client(*await asyncio.open_connection("127.0.0.1", server.port))
        await until(lambda: client.h2.remote_settings.initial_window_size == 100_000)
        left = {client.ask("/", None): 400_000 for _ in range(20)}

        async def send(*numbers: int) -> None:
            """Send as much as flow control allows."""
            for _ in range(10):
                for number in numbers:
                    while left[number] and (window := client.h2.local_flow_control_window(number)):
                        size = min(window, left[number], client.h2.max_outbound_frame_size)
                        left[number] -= size
                        client.h2.send_data(number, b"x" * size, end_stream=not left[number])
                client.send()
                await asyncio.sleep(0.01)

        first, *others = left
        for _ in range(4):
            client.h2.send_data(first, b"x" * 16_000)
        left[first] -= 64_000  # Over half of its window, so this body may proceed first, but it stalls.
        await send(*others)
        assert [left[number] for number in others] == [300_000] * len(others)
        while any(left.values()):
            await send(*left)
        for number in left:
            assert len((await client.answer(number)).body) == len("/ ") + 400_000
        await client.close()


async def test_a_bug_in_a_handler_is_a_500_for_that_request_only(client: Client) -> None:
    assert (await client.answer(client.ask("/bug"))).status == 500
    assert (await client.answer(client.ask("/"))).status == 200


async def test_the_handler_learns_of_a_cancelled_request_and_a_closed_connection(
    client: Client, handler: ScriptedHandler
) -> None:
    cancelled = client.ask("/hold/1")
    client.ask("/hold/2")
    await handler.wait_for(2)
    client.h2.reset_stream(cancelled, ErrorCodes.CANCEL)
    client.send()
    await until(lambda: handler.disconnected == [b"/hold/1"])
    handler.held[0][1].respond(200, b"", b"nobody reads this")
    client.writer.close()
    await until(lambda: handler.disconnected == [b"/hold/1", b"/hold/2"])


async def test_a_request_that_is_cancelled_immediately_is_not_dispatched(
    client: Client, handler: ScriptedHandler
) -> None:
    number = client.h2.get_next_available_stream_id()
    client.h2.send_headers(number, [*POST, (":path", "/hold")], end_stream=True)
    client.h2.reset_stream(number, ErrorCodes.CANCEL)
    assert (await client.answer(client.ask("/"))).status == 200
    assert not handler.held


async def test_a_client_that_cancels_too_many_requests_is_disconnected(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(http2_connection, "CANCELLED_MAX", 5)
    for _ in range(7):
        client.h2.reset_stream(client.ask("/hold"), ErrorCodes.CANCEL)
    client.send()
    await until(lambda: client.closed)
    assert client.goaway_code == ErrorCodes.ENHANCE_YOUR_CALM


@quick(write_seconds_max=0.2)
async def test_a_response_that_is_not_read_is_reset(client: Client) -> None:
    client.reads = False
    big = client.ask("/big")
    await until(lambda: client.answers[big].reset == ErrorCodes.CANCEL)
    assert 0 < len(client.answers[big].body) < 8_000_000


async def test_a_protocol_error_ends_the_connection(client: Client) -> None:
    client.writer.write(bytes(9))  # an empty DATA frame on stream 0
    await until(lambda: client.closed)
    assert client.goaway_code is not None


@quick(idle_seconds_max=600)
async def test_an_idle_connection_is_closed_and_a_waiting_one_is_not(
    client: Client, handler: ScriptedHandler, limits: HttpLimits
) -> None:
    number = client.ask("/hold")
    await handler.wait_for(1)
    force_setattr(limits, "idle_seconds_max", 0.2)  # Only now, since the connection was idle before its request.
    await asyncio.sleep(limits.idle_seconds_max * 2)
    assert not client.closed
    handler.held[0][1].respond(200, b"")
    await client.answer(number)
    await until(lambda: client.closed)
    assert client.goaway_code == ErrorCodes.NO_ERROR


@quick(head_seconds_max=0.1, body_seconds_max=0.1)
@pytest.mark.parametrize(
    "unfinished",
    [
        pytest.param(b"\0\0", id="frame header"),
        pytest.param(b"\0\0\x08\x06\0\0\0\0\0hold", id="PING"),
        pytest.param(b"\0\0\x01\x01\0\0\0\0\x05\x83", id="HEADERS without CONTINUATION"),
        pytest.param(b"\0\0\x09\0\0\0\0\0\x03part", id="DATA"),
    ],
)
async def test_a_client_that_stops_inside_a_frame_is_disconnected(
    client: Client, handler: ScriptedHandler, unfinished: bytes
) -> None:
    client.ask("/hold")  # With a pending request, the connection is not idle.
    await client.answer(client.ask("/echo"))
    client.writer.write(unfinished)
    await until(lambda: client.closed)
    assert client.goaway_code == ErrorCodes.PROTOCOL_ERROR
    await until(lambda: handler.disconnected == [b"/hold"])


async def test_a_stopping_server_answers_pending_requests_and_refuses_new_ones(
    client: Client, server: HttpServer, handler: ScriptedHandler
) -> None:
    asked = client.ask("/hold")
    await handler.wait_for(1)
    closing = asyncio.create_task(server.close(5))
    await asyncio.sleep(0.02)
    late = client.ask("/late")
    await until(lambda: client.answers[late].reset == ErrorCodes.REFUSED_STREAM)
    handler.held[0][1].respond(200, b"", b"done")
    assert (await client.answer(asked)).body == b"done"
    await closing
    assert client.goaway_code == ErrorCodes.NO_ERROR


@quick(body_seconds_max=0.05)
async def test_the_body_timeout_does_not_apply_while_the_response_is_pending(
    client: Client, handler: ScriptedHandler
) -> None:
    waiting = client.ask("/hold", b"all of it")
    await until(lambda: bool(handler.held))
    await asyncio.sleep(0.2)
    [(_, responder)] = handler.held
    responder.respond(200, b"", b"late")
    assert (await client.answer(waiting)).body == b"late"


async def test_a_response_can_be_streamed(client: Client, handler: ScriptedHandler) -> None:
    number = client.ask("/hold")
    await until(lambda: bool(handler.held))
    [(_, responder)] = handler.held
    responder.start(200, b"x-a: b\r\n")
    responder.write(b"first ")
    await until(lambda: client.answers[number].body == b"first ")
    assert not client.answers[number].ended
    responder.write(b"last")
    responder.end()
    answer = await client.answer(number)
    assert (answer.status, answer.headers["x-a"], answer.body) == (200, "b", b"first last")


@quick(write_seconds_max=0.3)
async def test_a_streaming_handler_learns_that_the_client_stopped_reading(
    client: Client, handler: ScriptedHandler
) -> None:
    number, disconnected = client.ask("/hold"), asyncio.Event()
    client.reads = False
    await until(lambda: bool(handler.held))
    [(_, responder)] = handler.held
    responder.on_disconnect = disconnected.set
    responder.start(200, b"")
    while responder.is_writable:
        responder.write(b"x" * 10_000)
        await asyncio.sleep(0)
    await asyncio.wait_for(disconnected.wait(), 20)
    await until(lambda: client.answers[number].reset is not None)
