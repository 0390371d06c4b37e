"""Compares the replicas of a cluster with `holdfast cluster verify`."""

from __future__ import annotations

import json
import time

from benchmarks.harness.cluster import Cluster
from tests.cluster.real_node import run_cli
from tests.system.harness.releases import unexpected_tracebacks

RETRY_SECONDS_MAX = 60.0


def verify(cluster: Cluster) -> tuple[int, dict[int, list[dict[str, str]]]]:
    """Return the command's exit code, and the rows that it printed for each partition.

    The command is repeated while a leader or a replica can't be read, since a node that stalls for two seconds counts
    as down."""
    deadline = time.monotonic() + RETRY_SECONDS_MAX
    while True:
        done = run_cli("cluster", "verify", "--json", "--address", cluster.grpc[0])
        rows = json.loads(done.out or "[]")
        if (rows and not any(row.get("failure") for row in rows)) or time.monotonic() > deadline:
            break
        time.sleep(0.2)
    assert rows, done.err
    partitions: dict[int, list[dict[str, str]]] = {}
    for row in rows:
        partitions.setdefault(row["partition"], []).append(row)
    return done.code, partitions


def check_replicas(cluster: Cluster) -> None:
    """Check that the replicas are equal, and that no node has ended or logged a traceback."""
    code, partitions = verify(cluster)
    assert code == 0, partitions
    for node in cluster.nodes:
        node.check_alive()
        assert not unexpected_tracebacks(node), node.log
