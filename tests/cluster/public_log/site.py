"""Public logs behind a real gRPC listener, over a log node on a simulated disk, all in the test's own loop."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from typing import Any

import grpc
import grpc.aio
import pytest

from holdfast_cluster.core.public_log.grpc_api import LogServicer
from holdfast_cluster.core.public_log.public_logs import PublicLogs
from holdfast_cluster.node.ports.grpc_server import GrpcServer, log_service
from holdfast_log import LogNode
from holdfast_log.public.options import PublicLogOptions
from holdfast_log.simulated_disk import SimulatedDisk
from holdfast_proto import log_pb2 as pb
from holdfast_proto.log_pb2_grpc import LogStub
from tests.log.support import DIRECTORY, IDENTITY, small_options

LOGS = 2


@dataclass
class Site:
    disk: SimulatedDisk
    node: LogNode
    logs: PublicLogs
    server: GrpcServer
    stub: Any
    addresses: dict[str, str]

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.server.port}"


@asynccontextmanager
async def serving(
    disk: SimulatedDisk | None = None, options: PublicLogOptions | None = None, port: int = 0
) -> AsyncIterator[Site]:
    disk = disk or SimulatedDisk()
    node = await LogNode.open(
        DIRECTORY, identity=IDENTITY, partitions=0, public_logs=LOGS, options=small_options(1 << 20), disk=disk
    )
    logs = PublicLogs(node, LOGS, options or PublicLogOptions(), disk=disk)
    addresses = {"node-2": "10.0.0.2:8081"}
    server = GrpcServer(log_service(LogServicer(logs, addresses.__getitem__)))
    await server.start("127.0.0.1", port)
    await node.start()
    async with grpc.aio.insecure_channel(f"127.0.0.1:{server.port}") as channel:
        yield Site(disk, node, logs, server, LogStub(channel), addresses)
        await server.close(1)
    await node.close()


@contextmanager
def refused(code: grpc.StatusCode, kind: str, expected_text: str | None = None) -> Iterator[pb.LogError]:
    """Assert that the block fails with this status and with details of this kind."""
    details = pb.LogError()
    with pytest.raises(grpc.aio.AioRpcError, match=expected_text) as error:
        yield details
    assert error.value.code() is code, error.value.details()
    metadata = dict(iter(error.value.trailing_metadata() or ()))
    status = pb.StatusDetails.FromString(bytes(metadata["grpc-status-details-bin"]))
    assert status.code == code.value[0]
    assert status.message == error.value.details()
    assert status.details[0].Unpack(details)
    assert details.WhichOneof("kind") == kind
