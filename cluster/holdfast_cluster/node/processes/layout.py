"""Derives the name, directory and addresses of each process from its server's configuration.

Each process is an ordinary node, and the processes share no memory::

    process   node name   directory             port for other nodes
    0         node-1      data/                 5122
    1         node-1+1    data/processes/1/     5123

Process 0 is the node that the server would be with a single process, so no data is converted when the number changes.
The others join its cluster and receive replicas by the usual placement. If the server is in no cluster, its processes
connect through Unix sockets in ``data/processes/``: a port would need certificates to keep out other local users.
"""

from __future__ import annotations

from enum import Enum
from pathlib import Path

import msgspec
from msgspec.structs import replace

from holdfast_cluster.core.config.config import Config
from holdfast_cluster.core.config.rules import parse_members
from holdfast_log.types import process_name
from holdfast_proto.notation.text import format_address


def processes_directory(config: Config) -> Path:
    return Path(config.node.data_dir) / "processes"


def stored_processes(config: Config) -> list[int]:
    """Return the numbers of the processes, other than 0, that have a directory. Raises OSError."""
    directory = processes_directory(config)
    if not directory.is_dir():
        return []
    return sorted(int(path.name) for path in directory.iterdir() if path.name.isascii() and path.name.isdigit())


def needs_supervisor(config: Config) -> bool:
    """Return whether the server has several processes, or still has the data of processes that must retire."""
    try:
        return config.node.processes > 1 or bool(stored_processes(config))
    except OSError:
        return True  # The supervisor meets the same error, and reports it.


class Report(Enum):
    """A line that a process sends to its supervisor."""

    HEARTBEAT = b"heartbeat\n"
    EXPAND = b"expand\n"
    """Process 0 has accepted the data directory, so the others may start."""
    READY = b"ready\n"
    IDLE = b"idle\n"
    """The process is stopping and has answered its clients. It waits for an empty line before it closes its partitions.
    """


class ProcessLayout(msgspec.Struct, frozen=True):
    """The description of one process, which the supervisor sends to it as a line of JSON."""

    server: Config
    """The server's configuration, in which no client port is 0."""
    number: int
    numbers: tuple[int, ...]
    """The numbers of all processes of the server, including those that are retiring."""
    sockets: str
    """A path of `processes_directory` that is short enough for the address of a Unix socket."""
    supervisor_pid: int

    @property
    def name(self) -> str:
        return process_name(self.server.node.name, self.number)

    @property
    def is_first(self) -> bool:
        return self.number == 0

    @property
    def is_retiring(self) -> bool:
        """Whether the process runs only to hand over its replicas, because ``node.processes`` was lowered."""
        return self.number >= self.server.node.processes

    @property
    def siblings(self) -> dict[str, int]:
        """The numbers of the server's other processes, by node name."""
        return {process_name(self.server.node.name, each): each for each in self.numbers if each != self.number}

    @property
    def public_logs_address(self) -> str:
        """The gRPC address at which process 0 serves public logs to the others."""
        return f"unix:{self.sockets}/grpc.sock"

    def node_config(self) -> Config:
        """Return the configuration of this process's node."""
        server, cluster = self.server, self.server.cluster
        address = self._fabric_address(self.number)
        if self.is_first:
            if not cluster.alone:
                return server
            return replace(server, cluster=replace(cluster, nodes=f"{self.name}={address}", address=address))
        peers = parse_members(cluster.nodes or cluster.join)
        peers |= {name: self._fabric_address(number) for name, number in self.siblings.items()}
        join = ",".join(f"{name}={at}" for name, at in peers.items())
        return replace(
            server,
            node=replace(server.node, name=self.name, data_dir=str(processes_directory(server) / str(self.number))),
            listen=replace(server.listen, fabric_port=server.listen.fabric + self.number),
            cluster=replace(cluster, nodes="", join=join, address=address),
        )

    def _fabric_address(self, number: int) -> str:
        cluster, listen = self.server.cluster, self.server.listen
        if cluster.alone:
            return f"{self.sockets}/{number}.sock"
        first = cluster.address or parse_members(cluster.nodes).get(self.server.node.name)
        host, _, port = (first or format_address(listen.host, listen.fabric)).rpartition(":")
        return f"{host}:{int(port) + number}"
