"""A node leaves it to the kernel to detect a vanished client, because a worker may be unable to answer pings."""

import asyncio
import os
import socket
import sys
from contextlib import suppress

import pytest

from holdfast_cluster.node.ports.grpc_server import UNACKNOWLEDGED_SECONDS_MAX, GrpcServer


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has TCP_USER_TIMEOUT")
async def test_a_connection_ends_when_its_bytes_are_not_acknowledged():
    server = GrpcServer()
    await server.start("127.0.0.1", 0)
    reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
    try:
        await reader.read(1)  # The server has accepted the connection, and sends its settings.
        limits = []
        for name in os.listdir("/proc/self/fd"):
            with suppress(OSError), socket.fromfd(int(name), socket.AF_INET, socket.SOCK_STREAM) as found:
                if found.getpeername()[1:2] == writer.get_extra_info("sockname")[1:2]:
                    limits.append(found.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT))
        assert limits == [UNACKNOWLEDGED_SECONDS_MAX * 1000]
    finally:
        writer.close()
        await server.close(0)
