"""Runs the nodes of a cluster in this process, which is much cheaper than a process for each."""

import asyncio
from pathlib import Path

from benchmarks.harness.processes import PORTS_PER_NODE, free_ports
from holdfast_cluster.core.config.loading import load
from holdfast_cluster.node.node import Node
from tests.waiting import SECONDS_MAX


class LocalNodes:
    """An async context manager. All nodes are founders unless ``joins`` names the member that a node joins."""

    def __init__(self, directory: Path, count: int, settings=None, joins=None):
        self.directory = directory
        self.names = [f"node-{number + 1}" for number in range(count)]
        self.settings = {"node.partitions": 1, "log.segment_size": "1MiB", **(settings or {})}
        self.ports = {name: free_ports(PORTS_PER_NODE) for name in self.names}
        self.starts: dict[str, asyncio.Task[Node]] = {}
        self._joins = joins or {}

    async def __aenter__(self):
        return self

    async def __aexit__(self, *_):
        await self.stop()

    def fabric(self, name):
        return f"127.0.0.1:{self.ports[name] + 3}"

    def grpc(self, name):
        return f"127.0.0.1:{self.ports[name] + 1}"

    def start(self, *names):
        """Begin to start these nodes, or all."""
        for name in names or self.names:
            own = {"node.name": name, "node.data_dir": str(self.directory / name), "listen.port_base": self.ports[name]}
            if name in self._joins:
                own["cluster.join"] = f"{self._joins[name]}={self.fabric(self._joins[name])}"
            elif len(self.names) > 1:
                own["cluster.nodes"] = [f"{each}={self.fabric(each)}" for each in self.names if each not in self._joins]
            self.starts[name] = asyncio.create_task(Node.start(load(env={}, overrides=self.settings | own)))

    async def ready(self) -> list[Node]:
        async with asyncio.timeout(SECONDS_MAX):
            return [await self.starts[name] for name in sorted(self.starts)]

    async def stop(self, *names):
        await asyncio.gather(*(_stop(self.starts.pop(name)) for name in names or list(self.starts)))


async def _stop(start):
    start.cancel()
    await asyncio.wait((start,))
    if not start.cancelled():
        await start.result().stop()
