"""A client's short requests do not queue behind its many waits for results."""

from __future__ import annotations

import asyncio
from typing import Any

import grpc.aio
import pytest

from holdfast import Client
from holdfast._client import links
from holdfast_proto import ingress_pb2 as pb
from holdfast_proto.ingress_pb2_grpc import IngressServicer, add_IngressServicer_to_server
from holdfast_proto.names.identifiers import encode_invocation_id

STREAMS_MAX = 4


class Node(IngressServicer):
    """A fake node that withholds all results until it receives a signal."""

    def __init__(self) -> None:
        self.signalled = asyncio.Event()

    async def Attach(self, request: pb.AttachRequest, context: Any) -> pb.InvokeResponse:
        await self.signalled.wait()
        return pb.InvokeResponse(value=b"1")

    async def Signal(self, request: pb.SignalRequest, context: Any) -> pb.CompletionResponse:
        self.signalled.set()
        return pb.CompletionResponse()


async def test_signal_is_not_blocked_by_pending_attaches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(links, "WAITING_MAX", STREAMS_MAX - 1)
    server = grpc.aio.server(options=[("grpc.max_concurrent_streams", STREAMS_MAX)])
    add_IngressServicer_to_server(Node(), server)
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    id = encode_invocation_id(bytes(24))
    try:
        async with Client(f"127.0.0.1:{port}", timeout=10) as client:
            waiting = [asyncio.ensure_future(client.attach(id, int)) for _ in range(3 * STREAMS_MAX)]
            await asyncio.sleep(0.2)
            await client.signal(id, "go")
            assert await asyncio.gather(*waiting) == [1] * len(waiting)
    finally:
        await server.stop(0)
