"""Fixtures for clusters that host a public log. The nodes' output is shown when a test fails."""

from __future__ import annotations

import os
import random
from collections.abc import Iterator
from pathlib import Path

import pytest

from benchmarks.systems.log_cluster import LogCluster


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[LogCluster]:
    """Three running nodes with an elected leader."""
    cluster = LogCluster(tmp_path)
    try:
        cluster.start()
        yield cluster
    finally:
        cluster.close()
        print(cluster.logs())  # pytest shows it for a failed test only


@pytest.fixture
def source() -> random.Random:
    seed = int(os.environ.get("HOLDFAST_SEED", random.SystemRandom().randrange(10**9)))
    print(f"HOLDFAST_SEED={seed} repeats the same choices")
    return random.Random(seed)
