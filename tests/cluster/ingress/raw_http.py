"""An HTTP client that sends exactly the bytes that a test specifies, and a test server with a scripted handler."""

from __future__ import annotations

import asyncio
import json
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any

import pytest
from msgspec.structs import replace

from holdfast_cluster.core.http.message import HttpLimits, Request, Responder
from holdfast_cluster.core.http.server import HttpServer
from tests.waiting import until


@dataclass
class Answer:
    status: int
    headers: dict[str, str]
    body: bytes

    @property
    def json(self) -> Any:
        return json.loads(self.body)


class RawClient:
    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader = reader
        self.writer = writer

    def send(self, data: bytes) -> None:
        self.writer.write(data)

    def request(self, method: str, target: str, body: bytes = b"", **headers: str) -> None:
        lines = [
            f"{method} {target} HTTP/1.1",
            "host: test",
            *(f"{k.replace('_', '-')}: {v}" for k, v in headers.items()),
        ]
        if body or method == "POST":
            lines.append(f"content-length: {len(body)}")
        self.send("\r\n".join(lines).encode() + b"\r\n\r\n" + body)

    async def answer(self, *, head_only: bool = False) -> Answer:
        head = await asyncio.wait_for(self.reader.readuntil(b"\r\n\r\n"), 60)
        first, *lines = head.decode().split("\r\n")[:-2]
        headers = {name.lower(): value.strip() for name, _, value in (line.partition(":") for line in lines)}
        size = 0 if head_only else int(headers.get("content-length", 0))
        body = await asyncio.wait_for(self.reader.readexactly(size), 60)
        return Answer(int(first.split()[1]), headers, body)

    async def ask(self, method: str, target: str, body: bytes = b"", **headers: str) -> Answer:
        self.request(method, target, body, **headers)
        return await self.answer(head_only=method == "HEAD")

    async def closed(self, seconds: float = 5.0) -> bool:
        """Return whether the server closes the connection without sending another byte."""
        try:
            return await asyncio.wait_for(self.reader.read(1), seconds) == b""
        except ConnectionResetError:
            return True


@asynccontextmanager
async def connect(port: int, tls: ssl.SSLContext | None = None) -> AsyncIterator[RawClient]:
    reader, writer = await asyncio.open_connection("127.0.0.1", port, limit=64 * 1024 * 1024, ssl=tls)
    try:
        yield RawClient(reader, writer)
    finally:
        writer.transport.abort()


async def ask(port: int, method: str, target: str, body: bytes = b"", **headers: str) -> Answer:
    async with connect(port) as client:
        return await client.ask(method, target, body, **headers)


LIMITS = HttpLimits(
    header_bytes_max=1_000,
    header_count_max=10,
    body_bytes_max=1_000,
    connections_max=20,
    pipelined_requests_max=3,
    linger_seconds=1.0,
)


def quick(**seconds_max: float) -> pytest.MarkDecorator:
    """Shorten only these timeouts for a test. If all were short, a busy machine would hit the wrong one by chance."""
    limits = replace(LIMITS, **seconds_max)  # type: ignore[arg-type]
    return pytest.mark.parametrize("limits", [limits], ids=["-".join(seconds_max)])


class ScriptedHandler:
    """A handler that echoes requests immediately, but holds back the response for paths under `/hold`."""

    def __init__(self) -> None:
        self.held: list[tuple[Request, Responder]] = []
        self.disconnected: list[bytes] = []

    def __call__(self, request: Request, responder: Responder) -> None:
        if request.target.startswith(b"/hold"):
            responder.on_disconnect = lambda: self.disconnected.append(request.target)
            self.held.append((request, responder))
        elif request.target == b"/bug":
            raise ZeroDivisionError
        elif request.target == b"/big":
            responder.respond(200, b"", b"x" * 8_000_000)
        else:
            responder.respond(200, b"x-method: %b\r\n" % request.method, request.target + b" " + request.body)

    async def wait_for(self, count: int) -> None:
        await until(lambda: len(self.held) >= count)


@asynccontextmanager
async def serving(handler: ScriptedHandler, limits: HttpLimits = LIMITS) -> AsyncIterator[HttpServer]:
    server = HttpServer("test", handler, limits)
    await server.start("127.0.0.1", 0)
    try:
        yield server
    finally:
        await server.close(0)
