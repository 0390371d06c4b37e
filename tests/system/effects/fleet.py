"""The app's processes on one transport, and the faults that befall them."""

from __future__ import annotations

import errno
import os
import signal
import socket
import sys
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from random import Random

import grpc

from benchmarks.harness.cluster import Cluster
from benchmarks.harness.processes import Process, free_ports
from holdfast_proto import admin_pb2, admin_pb2_grpc
from tests.system.effects import ledger
from tests.waiting import eventually

APP = "tests.system.effects.app"
TRANSPORTS = ("workers", "endpoint", "http1", "http2", "lambda")
ARN = "arn:aws:lambda:eu-central-1:123456789012:function:effects:1"
WORKERS, WORKERS_MAX = 3, 5
DRAIN_SECONDS_MAX = 150.0


class Fleet:
    """Unequal workers, or the one process behind the address of another transport."""

    def __init__(
        self, transport: str, directory: Path, source: Random, release: Mapping[str, str], app: str = APP
    ) -> None:
        self.transport = transport
        self.ledger = directory / "ledger.jsonl"
        self.port = free_ports(1)
        self._directory = directory
        self._app = app
        self._source = source
        self._environment = {**release, "LEDGER": str(self.ledger)}
        self._serving: list[Process] = []
        self._started: list[Process] = []

    @property
    def has_sessions(self) -> bool:
        """Whether a step can outlive the connection on which it was started."""
        return self.transport in ("workers", "endpoint")

    def start(self, cluster: Cluster) -> None:
        if self.transport == "workers":
            self._environment |= {"HOLDFAST_CONNECT": ",".join(cluster.grpc), "HOLDFAST_VERSION": "effects"}
        for _ in range(WORKERS if self.transport == "workers" else 1):
            self._add()
        with grpc.insecure_channel(cluster.grpc[0]) as channel:
            eventually(lambda: self._register(admin_pb2_grpc.AdminStub(channel)), "the app is registered")

    def close(self) -> None:
        for process in self._started:
            process.kill()

    def note(self, what: str, pid: int, at: float, until: float = 0.0) -> None:
        ledger.write(self.ledger, ledger.Event(what, pid=pid, at=at, until=until))

    @contextmanager
    def joined(self) -> Iterator[None]:
        if len(self._serving) < WORKERS_MAX:
            self._add()
        yield

    @contextmanager
    def crashed(self) -> Iterator[None]:
        process = self._take()
        self.note("died", process.pid, time.monotonic())
        process.kill()
        self._replace()
        yield

    @contextmanager
    def drained(self) -> Iterator[None]:
        process = self._take()
        os.kill(process.pid, signal.SIGTERM)
        if not self.has_sessions:  # The other apps note it themselves.
            eventually(lambda: not self._is_listening(), f"{process.name} has handled the signal")
            self.note("draining", process.pid, time.monotonic())
        if self.transport == "workers":
            self._replace()
            yield
        eventually(lambda: not process.is_alive(), f"{process.name} has drained", DRAIN_SECONDS_MAX)
        if self.transport != "workers":
            self._replace()
            yield

    @contextmanager
    def frozen(self) -> Iterator[None]:
        pid, at = self._source.choice(self._serving).pid, time.monotonic()
        os.kill(pid, signal.SIGSTOP)
        try:
            yield
        finally:
            os.kill(pid, signal.SIGCONT)
            self.note("cut off", pid, at, until=time.monotonic())

    def _is_listening(self) -> bool:
        with socket.socket() as probe:
            probe.settimeout(1)
            return probe.connect_ex(("127.0.0.1", self.port)) != errno.ECONNREFUSED

    def _take(self) -> Process:
        return self._serving.pop(self._source.randrange(len(self._serving)))

    def _replace(self) -> None:
        if self.transport != "workers" or len(self._serving) < WORKERS:
            self._add()

    def _add(self) -> None:
        threads = self._source.choice((2, 4, 8)) if self.transport == "workers" else 12
        environment = self._environment | {"THREADS": str(threads)}
        address = f"127.0.0.1:{self.port}"
        arguments = {
            "http1": f"uvicorn --factory {self._app}:asgi_app --no-access-log --host 127.0.0.1 --port {self.port}",
            "http2": f"hypercorn {self._app}:asgi_app() --workers 0 --graceful-timeout 120 --bind {address}",
        }.get(self.transport, self._app)
        if self.transport == "endpoint":
            environment["HOLDFAST_BIND"] = address
        elif self.transport == "lambda":
            environment["LAMBDA_PORT"] = str(self.port)
        name = f"app-{len(self._started) + 1}"
        process = Process(
            name, [sys.executable, "-m", *arguments.split()], self._directory / f"{name}.log", environment
        )
        process.start()
        self._started.append(process)
        self._serving.append(process)

    def _register(self, admin: admin_pb2_grpc.AdminStub) -> bool:
        request = admin_pb2.RegisterDeploymentRequest(address=f"127.0.0.1:{self.port}")
        if self.transport == "lambda":
            request.address = ARN
        elif not self.has_sessions:
            request.address, request.http.http_1 = f"http://{request.address}", self.transport == "http1"
        try:
            if self.transport == "workers":
                return bool(admin.ListServices(admin_pb2.ListServicesRequest(), timeout=10).services)
            return bool(admin.RegisterDeployment(request, timeout=10))
        except grpc.RpcError:
            for process in self._serving:
                process.check_alive()
            return False
