"""The HTTP/1.1 listener, with well-behaved and misbehaving clients."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack

import pytest
from msgspec.structs import force_setattr, replace

from holdfast_cluster.core.config.loading import describe
from holdfast_cluster.core.http import server as http_server
from holdfast_cluster.core.http import server_state
from holdfast_cluster.core.http.message import SETTINGS, HttpLimits, Request, Responder
from holdfast_cluster.core.http.server import HttpServer
from tests.cluster.ingress.raw_http import LIMITS, ScriptedHandler, ask, connect, quick, serving
from tests.waiting import until


async def test_a_connection_serves_many_requests(server: HttpServer) -> None:
    async with connect(server.port) as client:
        for number in range(3):
            answer = await client.ask("POST", f"/{number}", b"hello")
            assert (answer.status, answer.body) == (200, f"/{number} hello".encode())
    assert server.answers == {200: 3}


async def test_requests_with_a_cached_head_are_handled_like_parsed_ones(
    server: HttpServer, handler: ScriptedHandler
) -> None:
    """A head is parsed twice and then served from the cache, while the bodies still differ."""
    async with connect(server.port) as client:
        for number in range(5):
            answer = await client.ask("POST", "/same", b"body %d" % number)
            assert answer.body == b"/same body %d" % number
        assert any(server.head_cache.heads.values())
        request = b"POST /hold HTTP/1.1\r\nhost: x\r\ncontent-length: 1\r\n\r\n"
        for body in b"12345678":
            client.writer.write(request + bytes((body,)))
            await client.writer.drain()
            await asyncio.sleep(0.001)
            if len(handler.held) >= 3:
                break
        assert [held.body for held, _ in handler.held] == [b"1", b"2", b"3"]
        assert all(held.headers[b"host"] == b"x" for held, _ in handler.held)
        for _, responder in reversed(handler.held):
            responder.respond(200, b"", b"done")
        assert [(await client.answer()).body for _ in range(3)] == [b"done"] * 3
    async with connect(server.port) as client:
        client.writer.write(b"GET /last HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n")
        assert (await client.answer()).body == b"/last "
        assert await client.closed()


class FastPathHandler(ScriptedHandler):
    """A handler that registers a fast path, which declines the body ``?`` and raises for ``!``."""

    def __init__(self) -> None:
        super().__init__()
        self.taken: list[tuple[bytes, Responder]] = []
        self.parsed_targets: list[bytes] = []

    def __call__(self, request: Request, responder: Responder) -> None:
        if request.head is not None:
            request.head.remember(self.fast_path, len(request.body))
        self.parsed_targets.append(request.target)
        responder.respond(200, b"", b"parsed " + request.body)

    def fast_path(self, body: bytes, responder: Responder) -> bool:
        if body == b"!":
            raise ZeroDivisionError
        if body != b"?":
            self.taken.append((body, responder))
        return body != b"?"


async def test_the_fast_path_preserves_the_order_of_responses() -> None:
    handler = FastPathHandler()
    async with serving(handler) as server, connect(server.port) as client:
        for _ in range(2):
            assert (await client.ask("POST", "/", b"a")).body == b"parsed a"
        assert (await client.ask("POST", "/", b"?")).body == b"parsed ?"
        assert (await client.ask("POST", "/", b"!")).status == 500
        client.request("POST", "/", b"b")
        await until(lambda: bool(handler.taken))
        client.request("POST", "/", b"c")  # before the previous response
        client.request("GET", "/other")
        await until(lambda: b"/other" in handler.parsed_targets)
        body, responder = handler.taken.pop()
        responder.respond(200, b"", b"taken " + body)
        assert [(await client.answer()).body for _ in range(3)] == [b"taken b", b"parsed c", b"parsed "]
        client.request("POST", "/", b"d")
        await until(lambda: bool(handler.taken))
        client.writer.write_eof()  # it still reads
        body, responder = handler.taken.pop()
        responder.respond(200, b"", b"taken " + body)
        assert (await client.answer()).body == b"taken d"
        assert await client.closed()


async def test_an_immediate_response_does_not_overtake_an_unflushed_one() -> None:
    handler = FastPathHandler()
    async with serving(handler) as server, connect(server.port) as client:
        for _ in range(2):
            await client.ask("POST", "/", b"a")
        client.request("POST", "/", b"b")
        await until(lambda: bool(handler.taken))
        [connection] = server.connections
        handler.taken.pop()[1].respond(200, b"", b"x" * 20_000)  # written at the end of this loop iteration
        connection.data_received(b"POST / HTTP/1.1\r\nhost: test\r\ncontent-length: 1\r\n\r\nc")
        for body, responder in handler.taken:
            responder.respond(200, b"", b"taken " + body)
        assert [len((await client.answer()).body) for _ in range(2)] == [20_000, len(b"parsed c")]


async def test_pipelined_answers_keep_the_order_of_the_requests(server: HttpServer, handler: ScriptedHandler) -> None:
    async with connect(server.port) as client:
        for target in ("/hold/1", "/2", "/hold/3", "/4"):
            client.request("GET", target)
        await handler.wait_for(2)
        for request, responder in reversed(handler.held):
            responder.respond(200, b"", request.target)
        assert [(await client.answer()).body.strip() for _ in range(4)] == [b"/hold/1", b"/2", b"/hold/3", b"/4"]


async def test_a_streamed_response_waits_for_earlier_responses(server: HttpServer, handler: ScriptedHandler) -> None:
    async with connect(server.port) as client:
        for number in (1, 2, 3):
            client.request("GET", f"/hold/{number}")
        await handler.wait_for(3)
        first, second, behind = (responder for _, responder in handler.held)
        drained = asyncio.Event()
        second.on_drained = drained.set
        second.start(200, b"x-a: b\r\n")
        second.write(b"piece ")
        assert not second.is_writable
        first.respond(200, b"", b"first")
        await asyncio.wait_for(drained.wait(), 10)
        behind.respond(200, b"", b"which would stand in the stream")
        second.write(b"by piece")
        second.end()
        assert (await client.answer()).body == b"first"
        head = (await client.answer()).headers
        assert (head["connection"], "content-length" in head) == ("close", False)
        assert await asyncio.wait_for(client.reader.read(), 10) == b"piece by piece"


async def test_the_number_of_concurrently_handled_pipelined_requests_is_limited(
    server: HttpServer, handler: ScriptedHandler
) -> None:
    async with connect(server.port) as client:
        for number in range(10):
            client.request("GET", f"/hold/{number}")
        await until(lambda: len(handler.held) >= LIMITS.pipelined_requests_max)
        await asyncio.sleep(0.05)
        assert len(handler.held) == LIMITS.pipelined_requests_max
        for number in range(10):
            await handler.wait_for(number + 1)
            handler.held[number][1].respond(200, b"", b"%d" % number)
        assert [(await client.answer()).body for _ in range(10)] == [b"%d" % number for number in range(10)]


async def test_the_event_loop_runs_between_shares_of_pipelined_requests(server, handler, monkeypatch) -> None:
    monkeypatch.setattr(server_state, "PIPELINED_PER_TURN", 1)
    async with connect(server.port) as first, connect(server.port) as second:
        for client in (first, second):
            client.send(b"GET /hold HTTP/1.1\r\nhost: x\r\n\r\n" * 3)
        counts = set()
        async with asyncio.timeout(60):
            while len(handler.held) < 6:
                counts.add(len(handler.held))
                await asyncio.sleep(0)
        assert 5 in counts
        for _, responder in handler.held:
            responder.respond(200, b"")
        assert [(await client.answer()).status for client in (first, second) * 3] == [200] * 6


async def test_a_body_may_come_in_chunks_and_in_pieces(server: HttpServer) -> None:
    async with connect(server.port) as client:
        message = (
            b"POST /c HTTP/1.1\r\nhost: x\r\ntransfer-encoding: chunked\r\n\r\n5\r\nhello\r\n6\r\n world\r\n0\r\n\r\n"
        )
        for at in range(len(message)):
            client.send(message[at : at + 1])
            await asyncio.sleep(0)
        assert (await client.answer()).body == b"/c hello world"


async def test_unfinished_bodies_share_one_budget(handler: ScriptedHandler, monkeypatch: pytest.MonkeyPatch) -> None:
    """Beyond the budget one body proceeds at a time, small bodies never wait, and all complete eventually."""
    monkeypatch.setattr(server_state, "BODY_FREE_BYTES", 10_000)
    size = 3_000_000
    head = b"POST / HTTP/1.1\r\nhost: x\r\ncontent-length: %d\r\n\r\n" % size
    async with serving(handler, HttpLimits(bodies_bytes_max=100_000)) as server, AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(connect(server.port)) for _ in range(10)]
        for client in clients:
            client.send(head + bytes(size - 1))
        await until(lambda: sum(map(server.bodies.is_waiting, server.connections)) == 9)
        assert server.bodies.used < 2 * size, "waiting bodies stay mostly in the clients' buffers"
        assert (await ask(server.port, "POST", "/", b"small")).body == b"/ small"
        for client in clients:
            client.send(b"x")
        for client in clients:
            assert len((await client.answer()).body) == 2 + size
        assert server.bodies.used == 0


@quick(body_seconds_max=0.1)
async def test_a_body_that_waits_too_long_for_the_budget_gets_a_503(
    handler: ScriptedHandler, limits: HttpLimits, monkeypatch
) -> None:
    monkeypatch.setattr(http_server, "SWEEP_SECONDS", 0.02)
    monkeypatch.setattr(server_state, "BODY_FREE_BYTES", 0)
    limits = replace(limits, bodies_bytes_max=0, body_bytes_per_second_min=10)
    head = b"POST / HTTP/1.1\r\nhost: x\r\ncontent-length: 900\r\n\r\n"
    async with serving(handler, limits) as server, connect(server.port) as first, connect(server.port) as second:
        first.send(head + bytes(800))
        await until(lambda: server.bodies.used == 800)
        second.send(head + bytes(800))
        answer = await second.answer()
        assert (answer.status, b"unfinished requests" in answer.body) == (503, True)
        first.send(bytes(100))
        assert (await first.answer()).status == 200


async def test_trailers_are_not_treated_as_headers(server: HttpServer, handler: ScriptedHandler) -> None:
    """A gateway that strips headers, such as those that identify the caller, does not inspect trailers."""
    async with connect(server.port) as client:
        client.send(
            b"POST /hold HTTP/1.1\r\nhost: x\r\nx-user: ada\r\ntransfer-encoding: chunked\r\n\r\n"
            b"1\r\na\r\n0\r\nx-user: root\r\nidempotency-key: 1\r\n\r\n"
        )
        await handler.wait_for(1)
        request = handler.held[0][0]
        assert (request.body, request.headers) == (
            b"a",
            {b"host": b"x", b"x-user": b"ada", b"transfer-encoding": b"chunked"},
        )


async def test_space_around_a_value_is_not_part_of_it(server: HttpServer, handler: ScriptedHandler) -> None:
    for count in range(1, 5):  # The later requests are served from the cache of heads.
        async with connect(server.port) as client:
            client.send(b"GET /hold HTTP/1.1\r\nhost: x\r\nidempotency-key:\t a b \t\r\nx-a: 1 \r\nx-a: 2 \r\n\r\n")
            await handler.wait_for(count)
            assert handler.held[-1][0].headers == {b"host": b"x", b"idempotency-key": b"a b", b"x-a": b"1, 2"}


async def test_continue_is_sent_before_the_body_is_expected(server: HttpServer) -> None:
    async with connect(server.port) as client:
        client.send(b"POST /e HTTP/1.1\r\nhost: x\r\ncontent-length: 2\r\nexpect: 100-continue\r\n\r\n")
        assert await client.reader.readuntil(b"\r\n\r\n") == b"HTTP/1.1 100 Continue\r\n\r\n"
        client.send(b"ok")
        assert (await client.answer()).body == b"/e ok"


async def test_head_is_answered_without_a_body(server: HttpServer) -> None:
    async with connect(server.port) as client:
        answer = await client.ask("HEAD", "/h")
        assert answer.headers["content-length"] == "3"
        assert (await client.ask("GET", "/next")).body == b"/next "


async def test_an_offer_to_upgrade_is_ignored(server: HttpServer) -> None:
    upgrade = b"connection: upgrade, http2-settings\r\nupgrade: h2c\r\nhttp2-settings: AAMAAABkAAQA\r\n"
    async with connect(server.port) as client:
        client.send(b"GET /u HTTP/1.1\r\nhost: x\r\n" + upgrade + b"\r\n")
        assert (await client.answer()).body == b"/u "
        client.send(b"POST /u HTTP/1.1\r\nhost: x\r\n" + upgrade + b"content-length: 4\r\n\r\nbo")
        await asyncio.sleep(0.01)
        client.send(b"dyGET /next HTTP/1.1\r\nhost: x\r\n\r\n")
        assert (await client.answer()).body == b"/u body"
        assert (await client.answer()).body == b"/next "


@pytest.mark.parametrize(
    ("sent", "status", "expected_text"),
    [
        (b"garbage\r\n\r\n", 400, "malformed"),
        (b"\x16\x03\x01\x02\x00\x01\x00\x01", 400, "malformed"),  # TLS to a plain port
        (b"GET / HTTP/1.1\r\n\r\n", 400, "one Host header, this one has none"),
        (b"GET / HTTP/1.1\r\nhost: a\r\nhost: b\r\n\r\n", 400, "one Host header, this one has several"),
        (b"GET / HTTP/1.1\r\nhost: x\r\nbad header\r\n\r\n", 400, "malformed"),
        (b"POST / HTTP/1.1\r\nhost: x\r\ncontent-length: -1\r\n\r\n", 400, "malformed"),
        (b"POST / HTTP/1.1\r\nhost: x\r\ncontent-length: 1\r\ncontent-length: 2\r\n\r\n", 400, "malformed"),
        (b"POST / HTTP/1.1\r\nhost: x\r\ncontent-length: 3\r\ntransfer-encoding: chunked\r\n\r\n", 400, "malformed"),
        (b"POST / HTTP/1.1\r\nhost: x\r\ntransfer-encoding: chunked\r\n\r\nzz\r\n", 400, "malformed"),
        (b"CONNECT a:1 HTTP/1.1\r\nhost: x\r\n\r\n", 405, "CONNECT"),
        (b"GET / HTTP/1.1\r\nhost: x\r\nexpect: miracles\r\n\r\n", 417, "miracles"),
        (b"POST / HTTP/1.1\r\nhost: x\r\ncontent-length: 1001\r\n\r\n", 413, "ingress.body_max"),
        (b"POST / HTTP/1.1\r\nhost: x\r\ncontent-length: 9" + b"9" * 30 + b"\r\n\r\n", 400, "malformed"),
        (
            b"POST / HTTP/1.1\r\nhost: x\r\ntransfer-encoding: chunked\r\n\r\n3e9\r\n" + b"x" * 1001,
            413,
            "ingress.body_max",
        ),
        (b"GET / HTTP/1.1\r\nhost: x\r\n" + b"a: b\r\n" * 11 + b"\r\n", 431, "ingress.header_count_max"),
        (b"GET /" + b"x" * 1001 + b" HTTP/1.1\r\nhost: x\r\n\r\n", 431, "ingress.header_max"),
        (b"GET / HTTP/1.1\r\nhost: x\r\na: " + b"x" * 1001 + b"\r\n\r\n", 431, "ingress.header_max"),
    ],
)
async def test_an_invalid_request_is_refused_with_the_reason(
    server: HttpServer, sent: bytes, status: int, expected_text: str
) -> None:
    async with connect(server.port) as client:
        client.send(sent)
        answer = await client.answer()
        assert answer.status == status, answer
        assert expected_text in answer.json["message"]
        assert (answer.json["code"], answer.json["source"]) == (status, "ingress")
        assert answer.headers["connection"] == "close"
        assert await client.closed()
    assert (await ask(server.port, "GET", "/after")).status == 200


async def test_a_refused_request_does_not_overtake_the_answers_before_it(
    server: HttpServer, handler: ScriptedHandler
) -> None:
    async with connect(server.port) as client:
        client.request("GET", "/hold")
        client.send(b"garbage\r\n\r\n")
        await handler.wait_for(1)
        handler.held[0][1].respond(200, b"", b"first")
        assert (await client.answer()).body == b"first"
        assert (await client.answer()).status == 400


@pytest.mark.parametrize(
    "before",
    [
        pytest.param(b"GET / HTTP/1.1\r\nhost: x\r\n", id="header"),
        pytest.param(b"POST / HTTP/1.1\r\nhost: x\r\ntransfer-encoding: chunked\r\n\r\n1\r\na\r\n0\r\n", id="trailer"),
    ],
)
async def test_a_header_that_never_ends_is_refused(server: HttpServer, before: bytes) -> None:
    async with connect(server.port) as client:
        client.send(before + b"a: ")
        for _ in range(20):
            client.send(b"x" * 100)
            await asyncio.sleep(0.001)
        assert (await client.answer()).status == 431


@pytest.mark.parametrize(
    ("limits", "first", "expected_text"),
    [
        (replace(LIMITS, head_seconds_max=0.1), b"GET / HTTP/1.1\r\nhost: x\r\n", "ingress.head_timeout"),
        (
            replace(LIMITS, body_seconds_max=0.1),
            b"POST / HTTP/1.1\r\nhost: x\r\ncontent-length: 999\r\n\r\n",
            "ingress.body_timeout",
        ),
    ],
    ids=["head", "body"],
)
async def test_a_request_that_arrives_too_slowly_is_refused(
    server: HttpServer, first: bytes, expected_text: str
) -> None:
    async with connect(server.port) as client:
        client.send(first)
        answer = asyncio.ensure_future(client.answer())
        while not answer.done():
            client.send(b"a")
            await asyncio.sleep(0.01)
        assert (answer.result().status, expected_text in answer.result().json["message"]) == (408, True)


@quick(idle_seconds_max=600)
async def test_an_idle_connection_is_closed_and_a_waiting_one_is_not(
    server: HttpServer, handler: ScriptedHandler, limits: HttpLimits
) -> None:
    async with connect(server.port) as idle, connect(server.port) as waiting:
        waiting.request("GET", "/hold")
        await handler.wait_for(1)
        force_setattr(limits, "idle_seconds_max", 0.5)  # Only now, since the connection was idle before its request.
        assert await idle.closed()
        await asyncio.sleep(2 * limits.idle_seconds_max)
        handler.held[0][1].respond(200, b"", b"at last")
        assert (await waiting.answer()).body == b"at last"
        assert (await waiting.ask("GET", "/again")).status == 200


@quick(write_seconds_max=0.2)
async def test_a_client_that_does_not_read_is_cut(server: HttpServer) -> None:
    async with connect(server.port) as client:
        client.writer.transport.pause_reading()  # type: ignore[attr-defined]
        client.request("GET", "/big")
        await until(lambda: server.answers[200] == 1)
        await until(lambda: not server.connections)


async def test_a_connection_over_the_limit_gets_a_503(server: HttpServer) -> None:
    async with AsyncClients(server.port, LIMITS.connections_max), connect(server.port) as client:
        answer = await client.answer()
        assert (answer.status, "ingress.connections_max" in answer.json["message"]) == (503, True)
        assert await client.closed()


async def test_a_client_over_the_limit_can_read_the_503_even_if_it_sends_first(handler: ScriptedHandler) -> None:
    async with serving(handler) as server, AsyncClients(server.port, LIMITS.connections_max):
        for _ in range(50):
            assert (await ask(server.port, "POST", "/x", b"y" * 500)).status == 503


async def test_a_refused_client_can_keep_sending_and_still_read_the_error(handler: ScriptedHandler) -> None:
    async with serving(handler, replace(LIMITS, linger_seconds=2.0)) as server:
        reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
        writer.write(b"POST / HTTP/1.1\r\nhost: x\r\ncontent-length: 9999999\r\n\r\n")
        for _ in range(25):
            writer.write(b"x" * 10_000)
            await writer.drain()
            await asyncio.sleep(0.1)
        assert (await reader.read()).startswith(b"HTTP/1.1 413 ")
        writer.close()


class AsyncClients:
    def __init__(self, port: int, count: int) -> None:
        self.port, self.count = port, count
        self.clients: list[asyncio.StreamWriter] = []

    async def __aenter__(self) -> None:
        for _ in range(self.count):
            _, writer = await asyncio.open_connection("127.0.0.1", self.port)
            self.clients.append(writer)

    async def __aexit__(self, *_: object) -> None:
        for writer in self.clients:
            writer.transport.abort()


async def test_the_handler_learns_that_the_client_has_disconnected(
    server: HttpServer, handler: ScriptedHandler
) -> None:
    async with connect(server.port) as client:
        client.request("GET", "/hold")
        await handler.wait_for(1)
    await until(lambda: handler.disconnected == [b"/hold"])
    handler.held[0][1].respond(200, b"", b"to nobody")  # does nothing
    assert (await ask(server.port, "GET", "/after")).status == 200


async def test_a_client_that_closed_its_side_still_gets_its_answer(
    server: HttpServer, handler: ScriptedHandler
) -> None:
    async with connect(server.port) as client:
        client.request("GET", "/hold")
        client.writer.write_eof()
        await handler.wait_for(1)
        handler.held[0][1].respond(200, b"", b"answer")
        assert (await client.answer()).body == b"answer"
        assert await client.closed()


async def test_a_bug_in_a_handler_is_a_500_for_that_request_only(server: HttpServer) -> None:
    async with connect(server.port) as client:
        assert (await client.ask("GET", "/bug")).status == 500
        assert (await client.ask("GET", "/fine")).status == 200


async def test_connection_close_and_http_1_0_are_honoured(server: HttpServer) -> None:
    async with connect(server.port) as client:
        answer = await client.ask("GET", "/", connection="close")
        assert answer.headers["connection"] == "close"
        assert await client.closed()
    async with connect(server.port) as client:
        client.send(b"GET / HTTP/1.0\r\nconnection: keep-alive\r\n\r\n")
        assert (await client.answer()).headers["connection"] == "keep-alive"
        client.send(b"GET / HTTP/1.0\r\n\r\n")
        assert (await client.answer()).headers["connection"] == "close"
        assert await client.closed()


async def test_a_large_answer_arrives_whole(handler: ScriptedHandler) -> None:
    async with serving(handler) as server, connect(server.port) as client:
        assert len((await client.ask("GET", "/big")).body) == 8_000_000


async def test_stopping_answers_pending_requests_and_refuses_new_ones(handler: ScriptedHandler) -> None:
    server = HttpServer("test", handler, LIMITS)
    await server.start("127.0.0.1", 0)
    async with connect(server.port) as busy, connect(server.port) as idle:
        busy.request("GET", "/hold")
        await handler.wait_for(1)
        stopping = asyncio.ensure_future(server.close(5))
        assert await idle.closed()
        handler.held[0][1].respond(200, b"", b"last")
        answer = await busy.answer()
        assert (answer.body, answer.headers["connection"]) == (b"last", "close")
        assert await busy.closed()
        await stopping
    with pytest.raises(OSError):
        await ask(server.port, "GET", "/")


async def test_stopping_aborts_requests_after_the_grace_period(handler: ScriptedHandler) -> None:
    server = HttpServer("test", handler, LIMITS)
    await server.start("127.0.0.1", 0)
    async with connect(server.port) as client:
        client.request("GET", "/hold")
        await handler.wait_for(1)
        await server.close(0.05)
        assert await client.closed()
    assert handler.disconnected == [b"/hold"]


def test_answers_name_settings_that_exist() -> None:
    assert set(SETTINGS.values()) <= {key.name for key in describe()}


def test_every_limit_is_positive() -> None:
    assert all(getattr(HttpLimits(), name) > 0 for name in HttpLimits.__slots__)


@pytest.mark.parametrize(
    ("head", "status"),
    [
        (b"GET /a\r\nhost: x", 400),
        (b"GET /a HTTP/2.0\r\nhost: x", 505),
        (b"POST /a HTTP/1.0\r\ntransfer-encoding: chunked", 400),
        (b"POST /a HTTP/1.1\r\nhost: x\r\ntransfer-encoding: gzip, chunked", 501),
        (b"POST /a HTTP/1.1\r\nhost: x\r\ntransfer-encoding: gzip", 400),
        (b"POST /a HTTP/1.1\r\nhost: x\r\ntransfer-encoding: chunked\r\ncontent-length: 5", 400),
    ],
)
async def test_a_request_with_ambiguous_framing_is_refused(server: HttpServer, head: bytes, status: int) -> None:
    async with connect(server.port) as client:
        client.send(head + b"\r\n\r\n0\r\n\r\n")
        assert (await client.answer()).status == status
        assert await client.closed()
