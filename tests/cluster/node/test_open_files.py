"""A node needs a file descriptor for each connection and each segment: more than most shells allow by default."""

from __future__ import annotations

import os
import resource
import socket
import time
from contextlib import ExitStack, closing, suppress
from http.client import HTTPConnection
from pathlib import Path

import pytest

from benchmarks.harness.processes import free_ports
from holdfast_cluster.core.config.config import Config
from holdfast_cluster.core.http.message import HttpLimits
from holdfast_cluster.node.host.descriptors import (
    Shares,
    allow_open_files,
    find_exhaustion,
    warn_of_low_limit,
    within_share,
)
from holdfast_proto import admin_pb2 as pb
from tests.cluster.real_node import start_node
from tests.waiting import eventually


def test_a_node_opens_as_many_files_as_the_system_lets_it(tmp_path: Path) -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    few = len(os.listdir("/dev/fd")) + 100  # this process has some itself
    resource.setrlimit(resource.RLIMIT_NOFILE, (few, hard))  # the node inherits that
    try:
        node = start_node(tmp_path)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    with ExitStack() as stack:
        stack.callback(node.process.stop)
        for _ in range(few + 100):
            client = HTTPConnection("127.0.0.1", node.http, timeout=5)
            stack.callback(client.close)
            client.request("GET", "/restate/health")
            answer = client.getresponse()
            answer.read()
            assert answer.status == 200


@pytest.mark.slow
@pytest.mark.parametrize("fabric_transport", ["tcp", "grpc"])
def test_idle_clients_of_all_listeners_leave_the_node_its_descriptors(tmp_path: Path, fabric_transport: str) -> None:
    files, fabric = 256, free_ports(1)
    settings = (f"cluster.nodes=n=127.0.0.1:{fabric}", "node.name=n", f"listen.fabric_port={fabric}")
    arguments = [
        part for each in (*settings, f"listen.fabric_transport={fabric_transport}") for part in ("--set", each)
    ]
    with ExitStack() as stack:
        node = start_node(tmp_path, *arguments, wrapper=("sh", "-c", f'ulimit -n {files} && exec "$@"', "sh"))
        stack.callback(node.process.stop)
        with ExitStack() as idle:
            for port in (node.http, node.grpc, node.admin, fabric):
                for _ in range(files):
                    client = idle.enter_context(socket.socket())
                    client.setblocking(False)
                    client.connect_ex(("127.0.0.1", port))
            counts = []
            for _ in range(20):
                time.sleep(0.05)
                counts.append(len(os.listdir(f"/proc/{node.process.pid}/fd")))
            assert files // 2 < max(counts) < files - 8
        for port, path in ((node.http, "/restate/health"), (node.admin, "/health")):
            eventually(lambda: status_of(port, path) == 200, "the sockets are free again")  # noqa: B023


def status_of(port: int, path: str) -> int:
    with closing(HTTPConnection("127.0.0.1", port, timeout=30)) as client, suppress(ConnectionError):
        client.request("GET", path)
        return client.getresponse().status
    return 0


@pytest.mark.parametrize("files", [128, 150, 1_024, 20_000, 1 << 20])
def test_the_listeners_together_leave_a_quarter_of_the_descriptors(files: int) -> None:
    assert sum(Shares.of(files)) <= files - max(files // 4, 60)


def test_the_configured_connections_are_lowered_only_if_they_do_not_fit(monkeypatch, caplog) -> None:
    assert within_share(HttpLimits(), Shares.of(20_000).http).connections_max == 10_000
    monkeypatch.setattr(resource, "getrlimit", lambda _: (256, 256))
    warn_of_low_limit(Config())
    assert "at most 104 HTTP connections, not 10000" in caplog.text


@pytest.mark.parametrize(("present", "raised_to"), [(256, [10_240]), (65_536, []), (resource.RLIM_INFINITY, [])])
def test_the_limit_is_raised_where_the_maximum_is_infinite(monkeypatch, present, raised_to) -> None:
    requested = []
    monkeypatch.setattr(resource, "getrlimit", lambda _: (present, resource.RLIM_INFINITY))
    monkeypatch.setattr(resource, "setrlimit", lambda _, limits: requested.append(limits[0]))
    allow_open_files()
    assert requested == raised_to


@pytest.mark.parametrize(
    ("most", "accepted", "expected"),
    [(resource.RLIM_INFINITY, 4_096, 2_560), (200_000, 24_576, 10_240), (4_096, 4_096, 4_096), (4_096, 0, 256)],
)
def test_a_limit_that_the_system_refuses_gives_way_to_a_lower_one(monkeypatch, most, accepted, expected) -> None:
    limits = [(256, most)]

    def set_limit(_: int, wanted: tuple[int, int]) -> None:
        if wanted[0] > accepted:
            raise ValueError("current limit exceeds maximum limit")
        limits.append(wanted)

    monkeypatch.setattr(resource, "getrlimit", lambda _: limits[-1])
    monkeypatch.setattr(resource, "setrlimit", set_limit)
    allow_open_files()
    assert limits[-1] == (expected, most)


def test_a_node_that_is_nearly_out_of_descriptors_has_a_trouble(monkeypatch) -> None:
    assert not list(find_exhaustion())
    used = len(os.listdir("/dev/fd"))
    monkeypatch.setattr(resource, "getrlimit", lambda _: (used - 1, used - 1))
    assert [each.kind for each in find_exhaustion()] == [pb.Trouble.DESCRIPTORS_EXHAUSTED]
