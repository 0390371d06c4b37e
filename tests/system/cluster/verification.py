"""Compares the replicas of a cluster with `holdfast cluster verify`."""

from __future__ import annotations

import json
import subprocess
import sys
import time
from pathlib import Path

from examples.demo.cluster import Cluster

SCRIPT = str(Path(sys.executable).with_name("holdfast"))
RETRY_SECONDS_MAX = 60.0


def verify(cluster: Cluster) -> tuple[int, dict[int, list[dict[str, str]]]]:
    """Return the command's exit code, and the rows that it printed for each partition.

    The command is repeated while a leader or a replica can't be read, since a node that stalls for two seconds counts
    as down."""
    command = [SCRIPT, "cluster", "verify", "--json", "--address", cluster.grpc[0]]
    deadline = time.monotonic() + RETRY_SECONDS_MAX
    while True:
        done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)
        rows = json.loads(done.stdout or "[]")
        if (rows and not any(row.get("failure") for row in rows)) or time.monotonic() > deadline:
            break
    assert rows, done.stderr
    partitions: dict[int, list[dict[str, str]]] = {}
    for row in rows:
        partitions.setdefault(row["partition"], []).append(row)
    return done.returncode, partitions
