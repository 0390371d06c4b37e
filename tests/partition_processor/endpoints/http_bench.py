"""An invoker with an endpoint over HTTP/2 that follows a test's scripts."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import pytest
from msgspec.structs import replace

from holdfast_partition_processor.catalog.catalog import Catalog
from holdfast_partition_processor.endpoints.http.client import HttpOptions
from holdfast_partition_processor.endpoints.http.endpoints import HttpEndpoints, HttpEnvironment
from holdfast_partition_processor.invoker.attempt.options import InvokerOptions
from holdfast_partition_processor.invoker.invoker import Invoker
from holdfast_partition_processor.model.command import (
    AttemptFailed,
    Deployment,
    Effects,
    HandlerOptions,
    HttpEndpoint,
)
from holdfast_proto.http2 import Head, Http2Protocol, Http2Stream, Receiver, StreamLost, response_block
from holdfast_proto.journal.framing import HEADER, decode_frames
from tests.partition_processor.invoker.conftest import SETTINGS, RecordingHost, deployment
from tests.partition_processor.invoker.conftest import Bench as SessionBench
from tests.partition_processor.invoker.fake_endpoint import end, output

V7 = b"application/vnd.restate.invocation.v7"


class Request(Receiver):
    """An invocation as the endpoint sees it."""

    def __init__(self, stream: Http2Stream, head: Head, server: Server) -> None:
        self.stream = stream
        self.head = head
        self.server = server
        self.body = b""
        self.ended = False
        self.lost: StreamLost | None = None
        self.changed = asyncio.Event()
        self.task: asyncio.Task[None] | None = None

    def on_data(self, data: bytes, ended: bool) -> None:
        self.body += data
        self.stream.consumed(len(data))
        self.ended = ended
        self.changed.set()

    def on_lost(self, error: StreamLost) -> None:
        self.lost = error
        self.changed.set()

    async def until(self, what: Callable[[], bool]) -> None:
        async with asyncio.timeout(10):
            while not what():
                self.changed.clear()
                await self.changed.wait()

    def codes(self) -> list[int]:
        whole = self.body[: self._whole()]
        return [code for code, *_ in decode_frames(whole)]

    def message(self, code: int) -> bytes:
        return next(self.body[start:end] for found, _, start, end in decode_frames(self.body) if found == code)

    def _whole(self) -> int:
        position = 0
        while len(self.body) - position >= 8:
            following = position + 8 + HEADER.unpack_from(self.body, position)[2]
            if following > len(self.body):
                break
            position = following
        return position

    def begin(self, status: int = 200, kind: bytes = V7, **fields: str) -> None:
        named = [(name.replace("_", "-").encode(), value.encode()) for name, value in fields.items()]
        self.stream.send_head(response_block(status, [(b"content-type", kind), *named]))

    def answer(self, data: bytes, ends: bool = True) -> None:
        self.begin()
        self.stream.send(data, ends)


Script = Callable[[Request], Awaitable[None]]


async def greets(request: Request) -> None:
    request.answer(output() + end())


class Server:
    """An HTTP/2 server that runs the entry of ``scripts`` for each request's handler."""

    def __init__(self) -> None:
        self.scripts: dict[str, Script] = {}
        self.requests: list[Request] = []
        self.connections: list[Http2Protocol] = []
        self.listener: asyncio.Server | None = None

    async def start(self) -> None:
        self.listener = await asyncio.get_running_loop().create_server(self._connection, "127.0.0.1", 0)

    @property
    def port(self) -> int:
        assert self.listener is not None
        return int(self.listener.sockets[0].getsockname()[1])

    def _connection(self) -> Http2Protocol:
        def on_request(stream: Http2Stream, head: Head, ended: bool) -> None:
            request = Request(stream, head, self)
            request.protocol = made  # type: ignore[attr-defined]
            request.ended = ended
            stream.receiver = request
            self.requests.append(request)
            script = self.scripts.get(head.path.decode().rpartition("/")[2], greets)
            request.task = asyncio.get_running_loop().create_task(script(request))

        made = Http2Protocol(on_request)
        self.connections.append(made)
        return made

    async def stop(self) -> None:
        assert self.listener is not None
        self.listener.close()
        for connection in self.connections:
            connection.abort("over")
        for request in self.requests:
            if request.task is not None:
                request.task.cancel()


class Bench(SessionBench):
    """A bench whose deployment is an HTTP endpoint."""

    def __init__(self, server: Server, http: HttpEndpoints) -> None:
        self.server = server
        self.http = http
        self.host = RecordingHost()
        self.invokers = []
        self._next = 0
        self.use(HttpEndpoint())
        self.make_invoker()

    def use(self, http: HttpEndpoint, options: HandlerOptions = SETTINGS, prefix: str = "", **changes: Any) -> None:
        made = replace(deployment(f"http://127.0.0.1:{self.server.port}{prefix}", options), http=http, **changes)
        self.deployment: Deployment = made
        self.catalog = Catalog.of([made])

    def make_invoker(self, options: InvokerOptions | None = None) -> Invoker:
        chosen = options or InvokerOptions(tick_seconds=0.02, hold_seconds=0.01)
        made = Invoker(self.host, None, lambda: self.catalog, chosen, random.Random(1), http=self.http)  # type: ignore[arg-type]
        self.invokers.append(made)
        self.invoker = made
        return made


@pytest.fixture
async def bench() -> AsyncIterator[Bench]:
    server = Server()
    await server.start()
    options = HttpOptions(connect_timeout_s=2.0, back_off_initial_s=0.02, back_off_max_s=0.05)
    http = HttpEndpoints(HttpEnvironment(cluster="shop", options=options), random.Random(1))
    bench = Bench(server, http)
    yield bench
    for invoker in bench.invokers:
        invoker.close()
    await http.close()
    await server.stop()


def refuses(status: int, text: bytes = b"", **fields: str) -> Script:
    async def script(request: Request) -> None:
        request.begin(status, b"text/plain", **fields)
        request.stream.send(text, True)

    return script


def effects(bench: Bench, invocation_id: bytes) -> list[Effects]:
    found = bench.host.of(invocation_id)
    assert not any(isinstance(each, AttemptFailed) for each in found), found
    return [each for each in found if isinstance(each, Effects)]
