"""A node needs a file descriptor for each connection and each segment: more than most shells allow by default."""

from __future__ import annotations

import os
import resource
from contextlib import ExitStack
from http.client import HTTPConnection
from pathlib import Path

from holdfast_cluster.core.config.config import Config
from holdfast_cluster.node.server import allow_open_files, limit_connections
from tests.cluster.real_node import start_node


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


def test_connections_are_limited_to_half_of_the_open_files(caplog) -> None:
    assert limit_connections(Config(), 20_000) == Config()
    assert limit_connections(Config(), 300).ingress.connections_max == 150
    assert "at most 150 HTTP connections, not 10000" in caplog.text


def test_the_soft_limit_applies_when_there_is_no_hard_limit(monkeypatch) -> None:
    """This is the case on macOS, whose soft limit is 256."""
    monkeypatch.setattr(resource, "getrlimit", lambda _: (256, resource.RLIM_INFINITY))
    assert allow_open_files() == 256
