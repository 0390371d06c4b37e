"""A real node and a real app as processes, with helpers that run the CLI against them.

One pair serves all tests of a worker, so each test uses its own keys. The node picks free ports and the app listens on
a Unix socket, so workers can't collide.
"""

from __future__ import annotations

import json
import re
import socket
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, TypeVar

import grpc
from click.testing import CliRunner

from benchmarks.harness.client import Client
from benchmarks.harness.processes import Process
from holdfast_cluster.cli.main import cli
from holdfast_proto import admin_pb2_grpc, ingress_pb2_grpc
from tests.waiting import eventually

READY_SECONDS_MAX = 120.0  # A start needs two seconds of CPU, which can take a minute on a busy machine.
_PORTS = re.compile(r"HTTP ingress https?://[^ ]+:(\d+), gRPC [^ ]+:(\d+), admin https?://[^ ]+:(\d+)")
_SCRIPT = str(Path(sys.executable).with_name("holdfast"))

T = TypeVar("T")


@dataclass(frozen=True)
class CommandResult:
    """The exit code and the output of a command."""

    code: int
    out: str
    err: str

    @property
    def json(self) -> Any:
        return json.loads(self.out)


def run_cli(
    *arguments: str, input: str | bytes | None = None, environment: dict[str, str] | None = None
) -> CommandResult:
    """Run ``holdfast ARGUMENTS`` in this process, which is half a second faster than starting a new one."""
    ended = CliRunner().invoke(cli, arguments, prog_name="holdfast", env=environment, input=input)
    if ended.exception is not None and not isinstance(ended.exception, SystemExit):
        raise ended.exception
    return CommandResult(ended.exit_code, ended.stdout, ended.stderr)


@dataclass
class RealNode:
    directory: Path
    process: Process
    http: int = 0
    grpc: int = 0
    admin: int = 0
    environment: dict[str, str] = field(default_factory=dict)
    """Environment variables for CLI commands."""

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.grpc}"

    def cli(self, *arguments: str, input: str | bytes | None = None) -> CommandResult:
        """Run a command against this node."""
        return run_cli(*arguments, input=input, environment={"HOLDFAST_ADDRESS": self.address, **self.environment})

    def done(self, *arguments: str, input: str | bytes | None = None) -> str:
        """Run a command that must succeed, and return its output."""
        result = self.cli(*arguments, input=input)
        assert result.code == 0, result
        return result.out.strip()

    def json(self, *arguments: str) -> Any:
        """Run a command that must succeed with ``--json``, and return the parsed output."""
        return json.loads(self.done(*arguments, "--json"))

    @property
    def app_address(self) -> str:
        """The address of the app in `tests.app`, for registering it with other nodes."""
        addresses = [item["address"] for item in self.json("deployments", "list")["deployments"]]
        return str(next(address for address in addresses if address.endswith("/app.sock")))

    def client(self, seconds: float = 20.0) -> Client:
        return Client([f"127.0.0.1:{self.http}"], time.monotonic() + seconds)

    @contextmanager
    def stubs(self) -> Iterator[tuple[ingress_pb2_grpc.IngressStub, admin_pb2_grpc.AdminStub]]:
        with grpc.insecure_channel(self.address) as channel:
            yield ingress_pb2_grpc.IngressStub(channel), admin_pb2_grpc.AdminStub(channel)

    def app(self, path: Path, program: str, **environment: str) -> Process:
        """Start ``program``, listening on ``path``. The caller stops it."""
        environment["HOLDFAST_BIND"] = f"unix:{path}"
        app = Process(path.stem, [sys.executable, *program.split()], path.with_suffix(".log"), environment)
        app.start()
        try:
            eventually(lambda: _is_listened_on(path), f"{path} is listened on", process=app)
        except BaseException:
            app.kill()
            raise
        return app


def _is_listened_on(path: Path) -> bool:
    """Return whether the socket accepts connections; its file appears slightly earlier."""
    with socket.socket(socket.AF_UNIX) as probe:
        return probe.connect_ex(str(path)) == 0


def start_node(directory: Path, *options: str, wrapper: tuple[str, ...] = ()) -> RealNode:
    command = [*wrapper, _SCRIPT, "server", "--data-dir", str(directory / "data"), "--port-base", "0", *options]
    node = RealNode(directory, Process("node", command, directory / "node.log"))
    log = node.process.log
    before = log.stat().st_size if log.exists() else 0  # skips the log of an earlier run
    node.process.start()

    def ports() -> list[tuple[str, str, str]]:
        return _PORTS.findall(log.read_bytes()[before:].decode())

    try:
        found = eventually(ports, "the node is ready", READY_SECONDS_MAX, node.process)
    except BaseException:
        node.process.kill()
        raise
    node.http, node.grpc, node.admin = map(int, found[0])
    return node
