"""A gRPC proxy that chooses a node for each request, and can lose a request or its response."""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any

import grpc
import grpc.aio


@dataclass
class Route:
    """What becomes of one message from the client. Without an address, it reaches no node."""

    address: str | None
    loses_response: bool = False
    meanwhile: Callable[[], Awaitable[object]] | None = None
    """Runs before the client learns of the loss."""


class Relay(grpc.GenericRpcHandler):
    """Sends each message along the next of ``routes``, or else to ``default``. Each must get one response."""

    address = ""

    def __init__(self, default: str) -> None:
        self.default = default
        self.routes: deque[Route] = deque()

    def service(self, details: Any) -> Any:
        async def forward(messages: AsyncIterator[bytes], context: Any) -> AsyncIterator[bytes]:
            async for message in messages:
                route = self.routes.popleft() if self.routes else Route(self.default)
                try:
                    response = route.address and await _ask(route.address, details.method, message)
                except grpc.aio.AioRpcError as error:
                    if not route.loses_response:
                        await context.abort(error.code(), error.details(), tuple(error.trailing_metadata() or ()))
                if route.address is None or route.loses_response:
                    if route.meanwhile is not None:
                        await route.meanwhile()
                    await context.abort(grpc.StatusCode.UNAVAILABLE, "the connection was reset")
                assert isinstance(response, bytes)
                yield response

        return grpc.stream_stream_rpc_method_handler(forward)


async def _ask(address: str, method: str, message: bytes) -> bytes:
    async with grpc.aio.insecure_channel(address) as channel:
        call: Any = channel.stream_stream(method)(iter([message]))
        responses: list[bytes] = [each async for each in call]
    return responses[0]


@asynccontextmanager
async def relaying(default: str) -> AsyncGenerator[Relay]:
    relay = Relay(default)
    server = grpc.aio.server(handlers=[relay])
    relay.address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    await server.start()
    try:
        yield relay
    finally:
        await server.stop(None)
