"""`holdfast cluster verify`: replicas compared while they work, and one whose disk says something else found."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
import threading
import time
import urllib.request
from pathlib import Path

import pytest

from examples.demo.cluster import Cluster, serving
from holdfast_partition_processor.model.tables import STATE
from holdfast_partition_processor.tables.store import LmdbStore

SCRIPT = str(Path(sys.executable).with_name("holdfast"))
LOOKING_SECONDS_MAX = 30.0
pytestmark = pytest.mark.slow


def verify(cluster: Cluster) -> tuple[int, dict[int, list[dict[str, str]]]]:
    """Asked again while a node can't look: one that stands still for two seconds is taken to be gone."""
    command = [SCRIPT, "cluster", "verify", "--json", "--address", cluster.grpc[0]]
    deadline = time.monotonic() + LOOKING_SECONDS_MAX
    while True:
        done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)
        assert done.stdout, done.stderr
        rows = json.loads(done.stdout)
        if not any(row.get("failure") for row in rows) or time.monotonic() > deadline:
            break
    partitions: dict[int, list[dict[str, str]]] = {}
    for row in rows:
        partitions.setdefault(row["partition"], []).append(row)
    return done.returncode, partitions


def test_replicas_are_compared_while_they_work_and_a_changed_row_is_found(tmp_path: Path) -> None:
    with serving("tests.app", tmp_path) as (cluster, _):
        over = threading.Event()

        def count() -> None:
            number = 0
            while not over.is_set():
                number += 1
                url = f"http://{cluster.http[number % 3]}/counter/{number % 20}/add"
                request = urllib.request.Request(url, b"1", {"content-type": "application/json"})
                urllib.request.urlopen(request, timeout=20).read()

        counting = [threading.Thread(target=count) for _ in range(4)]
        for thread in counting:
            thread.start()
        try:
            code, partitions = verify(cluster)
        finally:
            over.set()
            for thread in counting:
                thread.join()
        assert code == 0, partitions
        assert len(partitions) == 4
        for replicas in partitions.values():
            assert len(replicas) == 3
            assert len({(row["index"], row["rows"], row["digest"]) for row in replicas}) == 1
        assert sum(row["rows"] for row in partitions[1]) > 0, "there was something to compare"

        cluster.nodes[2].stop()
        asyncio.run(change_a_row(cluster.data(2)))
        cluster.nodes[2].start()
        cluster.wait_until_ready(range(3))
        code, partitions = verify(cluster)
        assert code == 1
        assert [number for number, rows in partitions.items() if len({row["digest"] for row in rows}) > 1] == [1]


async def change_a_row(data: Path) -> None:
    store = LmdbStore.open(data / "partitions" / "1", partition=1)
    store.put(STATE, b"somebody", b"total", b"9")
    await store.flush(store.durable_index)
    await store.close()
