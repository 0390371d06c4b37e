"""Runs the nodes of a development cluster as local processes, and restarts those that exit."""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from holdfast_cluster.node.host.exit_codes import EXIT_REFUSED
from holdfast_cluster.node.host.exit_with_parent import tied_to_this_process
from holdfast_proto.system.child_processes import describe_exit, wait_or_kill

PORTS_PER_NODE = 10
# A node's fabric port, for traffic between nodes, is this far above its first port.
FABRIC_OFFSET = 3
RESTART_SECONDS = 3.0
"""Delay before a restart, long enough to watch the other nodes take over."""
STOP_SECONDS_MAX = 15.0


class NodeStartFailed(Exception):
    """A node can't start. The message is the last line of its log."""


@dataclass
class LocalNode:
    name: str
    port_base: int
    log: Path
    command: Sequence[str]
    process: subprocess.Popen[bytes] | None = None
    ended_at: float = 0.0
    exit_reason: str = field(default="")

    @property
    def grpc(self) -> str:
        return f"127.0.0.1:{self.port_base + 1}"

    def start(self) -> None:
        # A separate session keeps Ctrl-C from reaching the nodes, so that they can be stopped in order.
        child = tied_to_this_process(self.command)
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(
                child, stdin=subprocess.DEVNULL, stdout=log, stderr=subprocess.STDOUT, start_new_session=True
            )
        self.exit_reason = ""

    def supervise(self) -> None:
        """Restart the node `RESTART_SECONDS` after it has exited. Raise `NodeStartFailed` if it can't start."""
        if self.process is None or (code := self.process.poll()) is None:
            return
        if code == EXIT_REFUSED:  # Its log has the reason, and a retry would not help.
            raise NodeStartFailed(_last_line(self.log))
        if not self.exit_reason:
            self.exit_reason = describe_exit(code, names_signal=True)
            self.ended_at = time.monotonic()
        elif time.monotonic() - self.ended_at > RESTART_SECONDS:
            self.start()

    def stop(self) -> None:
        if self.process is None or self.process.poll() is not None:
            return
        self.process.terminate()
        wait_or_kill(self.process, STOP_SECONDS_MAX)


class LocalCluster:
    def __init__(self, directory: Path, count: int, port_base: int, settings: Sequence[str]) -> None:
        names = [f"node-{number}" for number in range(1, count + 1)]
        ports = [port_base + PORTS_PER_NODE * number for number in range(count)]
        members = ",".join(f"{name}=127.0.0.1:{port + FABRIC_OFFSET}" for name, port in zip(names, ports, strict=True))
        shared = [f"cluster.nodes={members}"] if count > 1 else []
        self.nodes = [
            LocalNode(
                name, port, directory / f"{name}.log", _command(directory / name, name, port, [*shared, *settings])
            )
            for name, port in zip(names, ports, strict=True)
        ]

    def start(self) -> None:
        for node in self.nodes:
            node.start()

    def supervise(self) -> list[str]:
        """Restart exited nodes that are due, and return a notice for each node that is down."""
        for node in self.nodes:
            node.supervise()
        return [f"{node.name} {node.exit_reason}; restarting it" for node in self.nodes if node.exit_reason]

    def stop(self) -> None:
        """Stop the nodes one at a time, so that each can hand over its leaderships."""
        for node in self.nodes:
            node.stop()


def _command(data_dir: Path, name: str, port_base: int, settings: Sequence[str]) -> list[str]:
    command = [sys.executable, "-c", "from holdfast_cluster.cli.main import main; main()", "server"]
    command += ["--port-base", str(port_base), "--data-dir", str(data_dir), "--set", f"node.name={name}"]
    for setting in settings:
        command += ["--set", setting]
    return command


def _last_line(log: Path) -> str:
    lines = log.read_text(errors="replace").splitlines()
    return lines[-1] if lines else f"{log} is empty"
