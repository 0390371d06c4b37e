"""Nodes of a cluster as processes on this machine, for development. One that ends is started again."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

PORTS_PER_NODE = 10
FABRIC_OFFSET = 3
RESTART_SECONDS = 3.0
"""Long enough to see the others go on without it."""
STOP_SECONDS_MAX = 15.0
REFUSED = 2
"""Exit code of a node that can't start: the log says why, and trying again does not help."""


class NodeRefused(Exception):
    """A node does not start; the message is its own."""


@dataclass
class LocalNode:
    name: str
    port_base: int
    log: Path
    command: Sequence[str]
    process: subprocess.Popen[bytes] | None = None
    ended_at: float = 0.0
    how: str = field(default="")

    @property
    def grpc(self) -> str:
        return f"127.0.0.1:{self.port_base + 1}"

    def start(self) -> None:
        # A session of its own: Ctrl-C is for us, and we stop the nodes in our own order.
        child = [sys.executable, "-m", "holdfast_cluster.cli.common.exit_with_parent", str(os.getpid()), *self.command]
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(
                child, stdin=subprocess.DEVNULL, stdout=log, stderr=subprocess.STDOUT, start_new_session=True
            )
        self.how = ""

    def look(self) -> None:
        """Start it again some time after it ended. Raises NodeRefused."""
        if self.process is None or (code := self.process.poll()) is None:
            return
        if code == REFUSED:
            raise NodeRefused(_last_line(self.log))
        if not self.how:
            self.how = f"was ended by {signal.Signals(-code).name}" if code < 0 else f"ended with code {code}"
            self.ended_at = time.monotonic()
        elif time.monotonic() - self.ended_at > RESTART_SECONDS:
            self.start()

    def stop(self) -> None:
        if self.process is None or self.process.poll() is not None:
            return
        self.process.terminate()
        try:
            self.process.wait(STOP_SECONDS_MAX)
        except subprocess.TimeoutExpired:
            self.process.kill()
            self.process.wait()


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

    def look(self) -> list[str]:
        """What there is to say about the processes. Raises NodeRefused."""
        for node in self.nodes:
            node.look()
        return [f"{node.name} {node.how}; it is started again" for node in self.nodes if node.how]

    def stop(self) -> None:
        """One after the other, so that each can hand over what it leads."""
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
