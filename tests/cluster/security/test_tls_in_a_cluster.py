"""Real nodes that require certificates from each other, and a node that has a wrong one."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from benchmarks.harness.cluster import Cluster
from benchmarks.harness.processes import Process
from tests.cluster.security.certificates import Authority
from tests.waiting import eventually

pytestmark = pytest.mark.slow


def settings(authority: Authority, *names: str) -> list[str]:
    files = authority.files(*names)
    return [
        f"security.node_{what}" for what in (f"certificate={files.certificate}", f"key={files.key}", f"ca={files.ca}")
    ]


def test_a_node_with_another_nodes_certificate_cannot_join(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    cluster = Cluster(tmp_path, settings=settings(authority, "node-1", "node-2", "node-3"))
    # The third node's certificate is valid, but issued for a different node.
    stranger = with_settings(cluster.nodes[2], settings(authority, "node-4"))
    try:
        for node in (*cluster.nodes[:2], stranger):
            node.start()
        first = cluster.nodes[0]
        eventually(lambda: "is for node-4, not for node-3" in first.log.read_text(), "the node is refused", 60, first)
        assert "connected with node node-3" not in first.log.read_text()
        stranger.stop()
        cluster.nodes[2].start()
        cluster.wait_until_ready(range(3))
    except BaseException:
        print(cluster.logs())
        raise
    finally:
        stranger.kill()
        cluster.close()


def test_a_valid_certificate_does_not_make_a_node_a_member(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    names = ("node-1", "node-2", "node-3", "node-4")
    with serving_nodes(Cluster(tmp_path, settings=settings(authority, *names))) as cluster:
        first, address = cluster.nodes[0], cluster.grpc[0]
        cluster.add(*settings(authority, *names))
        newcomer = cluster.nodes[3]
        words = "node 'node-4' is not a member of this cluster: `holdfast cluster add node-4` lets it in"
        eventually(lambda: words in newcomer.log.read_text(), "the newcomer logs the remedy", 60, newcomer)
        assert "node-4" not in {row["name"] for row in cli(address, "nodes")}
        cli(address, "cluster", "add", "node-4")
        eventually(lambda: is_alive(address, "node-4"), "it takes part", 60, first)
        newcomer.stop()
        eventually(lambda: not is_alive(address, "node-4"), "it is missed", 60, first)
        cli(address, "cluster", "remove", "node-4", "--yes", "--force")
        newcomer.start()
        eventually(lambda: "was removed from this cluster" in newcomer.log.read_text(), "it stays out", 60, newcomer)
        assert not is_alive(address, "node-4")


@contextmanager
def serving_nodes(cluster: Cluster) -> Iterator[Cluster]:
    try:
        cluster.start()
        yield cluster
    except BaseException:
        print(cluster.logs())
        raise
    finally:
        cluster.close()


def cli(address: str, *arguments: str) -> Any:
    command = [str(Path(sys.executable).with_name("holdfast")), *arguments, "--address", address, "--json"]
    return json.loads(subprocess.run(command, check=True, capture_output=True, timeout=60).stdout)


def is_alive(address: str, name: str) -> bool:
    return any(row["name"] == name and row["alive"] for row in cli(address, "nodes"))


def with_settings(node: Process, settings: list[str]) -> Process:
    """Return the node's process with more settings, which override the earlier ones."""
    return Process(node.name, [*node.command, *(part for each in settings for part in ("--set", each))], node.log)
