"""Runs a node and an app as separate processes, which can be killed and restarted on the same ports and data."""

from __future__ import annotations

import atexit
import json
import os
import random
import signal
import socket
import subprocess
import sys
import time
import urllib.error
import urllib.request
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

import grpc

from holdfast_proto import admin_pb2, admin_pb2_grpc

NAMESPACE_HEADER = "holdfast-namespace"  # Not imported, because this module also runs on earlier releases' packages.
PORTS_PER_NODE = 4
PORTS_PER_BLOCK = 20
BLOCKS = range(10_100, 32_000, PORTS_PER_BLOCK)  # Browsers and `fetch` refuse some ports up to 10080.
CLAIMS_MAX = 64
EPHEMERAL_RANGE = Path("/proc/sys/net/ipv4/ip_local_port_range")
READY_SECONDS_MAX = 180.0  # a start takes a second or two, but a minute on a busy machine that must compile it
ROOT = Path(__file__).resolve().parents[2]
_claims: list[socket.socket] = []


@dataclass
class Process:
    """A command that can be started again after it was killed. Its output goes to the end of ``log``."""

    name: str
    command: Sequence[str]
    log: Path
    environment: Mapping[str, str] = field(default_factory=dict)
    cwd: Path = ROOT
    _running: subprocess.Popen[bytes] | None = None
    starts: list[tuple[int, Mapping[str, str]]] = field(default_factory=list, init=False, repr=False)
    """For each start, the offset in ``log`` at which its output begins, and its environment."""

    @property
    def pid(self) -> int:
        assert self._running is not None, f"{self.name} was not started"
        return self._running.pid

    def start(self) -> None:
        with self.log.open("ab") as output:
            environment = {**os.environ, **self.environment}
            environment.pop("PYTHONDONTWRITEBYTECODE", None)  # recompiling all modules takes a node a second
            self.starts.append((output.tell(), environment))
            self._running = subprocess.Popen(
                self.command, cwd=self.cwd, stdout=output, stderr=subprocess.STDOUT, env=environment
            )

    def kill(self) -> None:
        """SIGKILL: no handler runs, nothing is flushed."""
        self.end(signal.SIGKILL)

    def stop(self) -> None:
        self.end(signal.SIGTERM)

    def end(self, how: signal.Signals, seconds: float = 10) -> None:
        """Send the signal and wait. A process that has not ended after ``seconds`` is killed."""
        if self._running is None:
            return
        self._running.send_signal(how)
        try:
            self._running.wait(timeout=seconds)
        except subprocess.TimeoutExpired:
            self._running.kill()
            self._running.wait()
        self._running = None

    def wait_for_output(self, text: str) -> None:
        """Wait until the process has printed the text, since its latest start."""
        deadline = time.monotonic() + READY_SECONDS_MAX
        while text.encode() not in self.log.read_bytes()[self.starts[-1][0] :]:
            self.check_alive()
            if time.monotonic() > deadline:
                raise RuntimeError(f"{self.name} did not get ready, see {self.log}")
            time.sleep(0.1)

    def is_alive(self) -> bool:
        return self._running is not None and self._running.poll() is None

    def check_alive(self) -> None:
        if self._running is not None and self._running.poll() is not None:
            tail = "\n".join(self.log.read_text(errors="replace").splitlines()[-15:])
            raise RuntimeError(f"{self.name} ended by itself with code {self._running.returncode}:\n{tail}")


def free_ports(count: int) -> int:
    """Return the first of ``count`` consecutive free ports.

    Probing is not enough: before the node starts, or while it restarts, another test or benchmark may find the same
    ports free. So blocks of ports are claimed, and they lie outside the range from which the kernel picks ports.
    """
    low, high = map(int, EPHEMERAL_RANGE.read_text().split()) if EPHEMERAL_RANGE.exists() else (49_152, 65_535)
    blocks = [first for first in BLOCKS if first + max(count, PORTS_PER_BLOCK) <= low or first > high] or BLOCKS
    for first in random.SystemRandom().sample(blocks, len(blocks)):
        needed = range(first, first + count, PORTS_PER_BLOCK)
        claims = [claim for block in needed if (claim := _claim(block)) is not None]
        if len(claims) == len(needed) and all(_is_free(port) for port in range(first, first + count)):
            _claims.extend(claims)
            while len(_claims) > CLAIMS_MAX:  # Older blocks are bound or unused by now.
                _claims.pop(0).close()
            return first
        for claim in claims:
            claim.close()
    raise RuntimeError("no free ports on 127.0.0.1")


def _claim(first: int) -> socket.socket | None:
    """Try to claim a block by binding its first number as a UDP port, which leaves the TCP port free.

    Unlike a file lock, that holds against the programs of all users. The kernel releases it when this process ends.
    """
    claim = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    try:
        claim.bind(("127.0.0.1", first))
    except OSError:
        claim.close()
        return None
    return claim


@atexit.register
def _release_claims() -> None:
    for claim in _claims:
        claim.close()


def _is_free(port: int) -> bool:
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True


def node_process(directory: Path, port_base: int, *options: str) -> Process:
    """A node on ``directory``/data: HTTP on ``port_base``, gRPC on the next, admin HTTP on the one after it."""
    command = [str(Path(sys.executable).with_name("holdfast")), "server"]
    command += ["--data-dir", str(directory / "data"), "--port-base", str(port_base), *options]
    return Process("node", command, directory / "node.log")


def app_process(what: str, directory: Path, port: int, *, host: str = "127.0.0.1", **environment: str) -> Process:
    """An endpoint: ``python -m what``, or ``python what`` for a file; it calls `holdfast.serve`."""
    environment = {"HOLDFAST_BIND": f"{host}:{port}", **environment}
    program = [what] if what.endswith(".py") else ["-m", what]
    return Process("app", [sys.executable, *program], directory / "app.log", environment)


def wait_until_healthy(node: Process, port: int, *, services: int = 0) -> None:
    """Wait until the node responds and has at least ``services`` services."""
    deadline = time.monotonic() + READY_SECONDS_MAX
    while True:
        try:
            with urllib.request.urlopen(f"http://127.0.0.1:{port}/restate/health", timeout=2) as answer:
                if len(json.load(answer)["services"]) >= services:
                    return
        except (urllib.error.URLError, OSError):
            node.check_alive()
        if time.monotonic() > deadline:
            raise RuntimeError(f"{node.name} did not become healthy, see {node.log}")
        time.sleep(0.05)


def register(node_address: str, app_address: str, namespace: str | None = None) -> admin_pb2.RegisterDeploymentResponse:
    """Register the app, as ``holdfast deployments register`` does, retrying until it responds."""
    request = admin_pb2.RegisterDeploymentRequest(address=app_address)
    metadata = () if namespace is None else ((NAMESPACE_HEADER, namespace),)
    deadline = time.monotonic() + READY_SECONDS_MAX
    with grpc.insecure_channel(node_address) as channel:
        while True:
            try:
                return admin_pb2_grpc.AdminStub(channel).RegisterDeployment(
                    request, timeout=10, wait_for_ready=True, metadata=metadata
                )
            except grpc.RpcError:
                if time.monotonic() > deadline:
                    raise
                time.sleep(0.2)
