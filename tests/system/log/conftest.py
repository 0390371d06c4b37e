"""Fixtures for clusters that host a public log. The nodes' output is shown when a test fails."""

from __future__ import annotations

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
def source(seed: int) -> random.Random:
    return random.Random(seed)
