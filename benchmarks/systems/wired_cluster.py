"""A cluster on loopback whose nodes reach each other through relays, so that one can be cut off without privileges."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from functools import partial
from pathlib import Path

from benchmarks.harness.cluster import Cluster
from benchmarks.harness.processes import app_process, free_ports, register

NODES = 3
FABRIC_PORT_OFFSET = 3
READ_BYTES_MAX = 64 * 1024


class WiredCluster(Cluster):
    """Clients and the app reach the nodes directly."""

    def __init__(self, directory: Path) -> None:
        self.first_relay_port = free_ports(NODES)
        self._isolated = ""
        self._healed = asyncio.Event()
        super().__init__(directory)

    def isolate(self, number: int) -> None:
        """Hold back all bytes between a node and the others. As when packets are lost, no connection is reset."""
        self._isolated = self.names[number]
        self._healed.clear()

    def heal(self) -> None:
        self._healed.set()

    async def relay(self, number: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Carry one connection to a node. The dialling node is known by its name in the greeting."""
        ends = {self.names[number]}

        async def carry(source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
            with closing(sink), suppress(ConnectionError):  # Either node may hang up.
                while data := await source.read(READ_BYTES_MAX):
                    if len(ends) == 1 and source is reader:
                        ends.update(name for name in self.names if name.encode() in data)
                    if self._isolated in ends:
                        await self._healed.wait()
                    sink.write(data)
                    await sink.drain()

        with closing(writer), suppress(ConnectionError):  # The node may not listen yet.
            far_reader, far_writer = await asyncio.open_connection("127.0.0.1", self.ports[number] + FABRIC_PORT_OFFSET)
            await asyncio.gather(carry(reader, far_writer), carry(far_reader, writer))

    def _addresses(self, offset: int) -> list[str]:
        if offset != FABRIC_PORT_OFFSET:
            return super()._addresses(offset)
        return [f"127.0.0.1:{self.first_relay_port + number}" for number in range(NODES)]


@asynccontextmanager
async def wired_cluster(what: str, directory: Path, **environment: str) -> AsyncGenerator[WiredCluster]:
    """Run the cluster and a registered app, ``python -m what``. The relays need the event loop, so don't block it."""
    cluster, port = WiredCluster(directory), free_ports(1)
    app = app_process(what, directory, port, host="127.0.0.1", **environment)
    relays: list[asyncio.Task[None]] = []

    def accept(number: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        relays.append(asyncio.create_task(cluster.relay(number, reader, writer)))

    async with AsyncExitStack() as stack:
        stack.push_async_callback(lambda: asyncio.gather(*relays))
        for number in range(NODES):
            server = await asyncio.start_server(partial(accept, number), "127.0.0.1", cluster.first_relay_port + number)
            stack.callback(server.close)
        for end in (cluster.heal, cluster.close, app.kill):
            stack.callback(end)
        for process in (app, *cluster.nodes):
            process.start()
        await asyncio.to_thread(cluster.wait_until_ready, range(NODES))
        await asyncio.to_thread(register, cluster.grpc[0], f"127.0.0.1:{port}")
        yield cluster
