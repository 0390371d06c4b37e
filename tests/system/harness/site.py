"""A site is one node with its data directory and its apps, each in its own process, for one test or test module."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import grpc

from benchmarks.harness import processes
from benchmarks.harness.client import Answer, Client
from benchmarks.harness.processes import Process
from holdfast_proto import admin_pb2, admin_pb2_grpc

ENDPOINTS_MAX = 4
SECONDS_MAX = 60.0
"""Time limit of a request. It is generous because only a failing test waits this long."""


@dataclass
class Site:
    """A context manager that kills all processes on exit. It starts none by itself."""

    directory: Path
    port: int  # the HTTP port; gRPC and the admin API use the next two
    node: Process
    endpoints: list[Process] = field(default_factory=list)

    def __enter__(self) -> Site:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()
        print(self.logs())  # pytest shows it for a failed test only

    @property
    def address(self) -> str:
        """The node's gRPC address."""
        return f"127.0.0.1:{self.port + 1}"

    def start_node(self) -> None:
        self.node.start()
        self.wait_until_healthy()

    def wait_until_healthy(self) -> None:
        processes.wait_until_healthy(self.node, self.port)

    def start_endpoint(self, program: str, **environment: str) -> Process:
        """Start a module or file that serves handlers, and register it with the node."""
        assert len(self.endpoints) < ENDPOINTS_MAX
        port = self.port + processes.PORTS_PER_NODE + len(self.endpoints)
        endpoint = processes.app_process(program, self.directory, port, **environment)
        endpoint.log = self.directory / f"endpoint-{len(self.endpoints)}.log"
        self.endpoints.append(endpoint)
        endpoint.start()
        processes.register(f"127.0.0.1:{self.port + 1}", f"127.0.0.1:{port}")
        return endpoint

    def client(self, seconds: float = SECONDS_MAX) -> Client:
        """Return a client that retries for this long. It does not repeat a request that is merely slow."""
        return Client([f"127.0.0.1:{self.port}"], time.monotonic() + seconds, min(seconds, SECONDS_MAX))

    def call(self, path: str, body: object = None) -> Any:
        """Call a handler, which must succeed, and return its result."""
        return _json(self.client().request("POST", path, body), 200)

    def send(self, path: str, body: object = None, query: str = "") -> str:
        """Start an invocation, and return its id."""
        return _json(self.client().request("POST", f"{path}/send{query}", body), 202)["invocationId"]

    def attach(self, invocation_id: str) -> Answer:
        """Wait for an invocation to end, and return the response."""
        return self.client().request("GET", f"/restate/invocation/{invocation_id}/attach")

    def result(self, invocation_id: str) -> Any:
        """Wait for an invocation, which must succeed, and return its result."""
        return _json(self.attach(invocation_id), 200)

    def kill_invocation(self, invocation_id: str) -> None:
        with self.admin() as admin:
            admin.KillInvocation(admin_pb2.InvocationRequest(id=invocation_id), timeout=SECONDS_MAX)

    @contextmanager
    def admin(self) -> Iterator[admin_pb2_grpc.AdminStub]:
        with grpc.insecure_channel(f"127.0.0.1:{self.port + 1}") as channel:
            yield admin_pb2_grpc.AdminStub(channel)

    def invocation(self, invocation_id: str) -> admin_pb2.Invocation:
        with self.admin() as admin:
            detail = admin.GetInvocation(admin_pb2.GetInvocationRequest(id=invocation_id), timeout=SECONDS_MAX)
        return detail.invocation

    def close(self) -> None:
        for process in [*self.endpoints, self.node]:
            process.kill()

    def logs(self) -> str:
        """Return the end of each log, for the report of a failed test."""
        texts = []
        for process in [self.node, *self.endpoints]:
            if process.log.exists():
                texts.append(f"--- {process.log.name}\n" + process.log.read_text(errors="replace")[-4000:])
        return "\n".join(texts)


def _json(response: Answer, expected_status: int) -> Any:
    assert response.status == expected_status, response
    return response.json()


def create(directory: Path, *node_options: str) -> Site:
    port = processes.free_ports(processes.PORTS_PER_NODE + ENDPOINTS_MAX)
    return Site(directory, port, processes.node_process(directory, port, *node_options))
