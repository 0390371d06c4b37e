"""Lets code on any event loop use a connection that belongs to another one."""

from __future__ import annotations

import inspect
from collections.abc import AsyncGenerator
from typing import Any, cast

from holdfast._client.connection import Connection
from holdfast._client.loop_thread import ClientLoop
from holdfast_proto import ingress_pb2 as pb


def on_other_loop(connection: Connection, loop: ClientLoop) -> Connection:
    """Return a connection that runs each request of ``connection`` on ``loop``."""
    return cast("Connection", _Forwarder(connection, loop))


class _Forwarder:
    def __init__(self, connection: Connection, loop: ClientLoop) -> None:
        self._connection = connection
        self._loop = loop

    def __getattr__(self, name: str) -> Any:
        method = getattr(self._connection, name)
        if not inspect.iscoroutinefunction(method):
            return method

        async def forward(*args: Any, **kwargs: Any) -> Any:
            return await self._loop.run_async(method(*args, **kwargs))

        return forward

    async def stream(self, request: pb.StreamRequest) -> AsyncGenerator[pb.StreamBatch]:
        """If the reader stops early, the other loop closes ``batches`` when they are garbage-collected."""
        batches = self._connection.stream(request)

        async def read() -> pb.StreamBatch | None:
            return await anext(batches, None)

        while (batch := await self._loop.run_async(read())) is not None:
            yield batch
