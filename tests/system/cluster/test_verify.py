"""`holdfast cluster verify` compares replicas under load, and finds one whose tables differ."""

from __future__ import annotations

import asyncio
import itertools
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from benchmarks.harness.client import Client
from benchmarks.harness.cluster import serving
from holdfast_partition_processor.model.tables import STATE
from holdfast_partition_processor.tables.store import LmdbStore
from tests.system.cluster.verification import verify

pytestmark = pytest.mark.slow

KEYS = 20


def test_replicas_are_equal_under_load_and_a_changed_row_is_found(tmp_path: Path) -> None:
    with serving("tests.app", tmp_path) as (cluster, _):
        client, stopping = Client(cluster.http, time.monotonic() + 240), threading.Event()

        def add(number: int) -> None:
            assert client.request("POST", f"/counter/{number % KEYS}/add", 1).status == 200

        def add_until_stopped() -> None:
            for number in itertools.takewhile(lambda _: not stopping.is_set(), itertools.count()):
                add(number)

        for number in range(KEYS):  # so that every partition has rows to compare
            add(number)
        with ThreadPoolExecutor(4) as threads:
            load = [threads.submit(add_until_stopped) for _ in range(4)]
            try:
                for number in range(KEYS):  # Meanwhile the load gets under way.
                    add(number)
                code, partitions = verify(cluster)
            finally:
                stopping.set()
        for each in load:
            each.result()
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
    store.put(STATE, b"no such object", b"total", b"9")
    await store.flush(store.durable_index)
    await store.close()
