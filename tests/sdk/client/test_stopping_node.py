"""A wait goes on however often its node stops."""

import asyncio

import grpc
import grpc.aio
import pytest

from holdfast import Unavailable
from holdfast._client import ingress
from holdfast_proto import ingress_pb2, ingress_pb2_grpc
from holdfast_proto.features.refusals import REASON_METADATA, Reason

STOPS = 10


class Node(ingress_pb2_grpc.IngressServicer):
    def __init__(self, reason):
        self.reason, self.requests = reason, 0

    async def Attach(self, request, context):
        self.requests += 1
        if self.requests > STOPS:
            return ingress_pb2.InvokeResponse(invocation_id=request.invocation_id)
        await asyncio.sleep(0.1)
        trailers = (ingress.CODE_METADATA, "503"), (REASON_METADATA, self.reason)
        return await context.abort(grpc.StatusCode.UNAVAILABLE, "unavailable", trailers)


@pytest.mark.parametrize("reason", [Reason.STOPPING.value, ""])
async def test_only_a_stop_gives_a_wait_a_new_period_of_retries(reason, monkeypatch):
    monkeypatch.setattr(ingress, "RETRY_SECONDS_MAX", 1.0)
    monkeypatch.setattr(ingress, "LASTING_SECONDS_MIN", 0.05)
    server = grpc.aio.server()
    ingress_pb2_grpc.add_IngressServicer_to_server(Node(reason), server)
    connection = ingress.IngressConnection(f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}")
    await server.start()
    try:
        attaching = connection.attach(ingress_pb2.AttachRequest(invocation_id="inv"))
        [outcome] = await asyncio.gather(attaching, return_exceptions=True)
    finally:
        await connection.close()
        await server.stop(0)
    assert type(outcome) is (ingress_pb2.InvokeResponse if reason else Unavailable)
