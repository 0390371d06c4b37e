"""Power failures on one node or on all: unsynced writes are lost, and acknowledged records are not."""

from __future__ import annotations

import asyncio
import os
import random
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from benchmarks.harness.cluster import Machine
from benchmarks.systems.log_cluster import LogCluster
from holdfast.log import LogError
from tests.durations import short_and_long
from tests.system.log.workload import Workload

pytestmark = pytest.mark.slow(15)

POWER_CUTS = int(os.environ.get("HOLDFAST_POWER_CUTS", "12"))
SETTINGS = ("log.segment_size=1MiB",)  # small, so that segments roll over during the test


@pytest.fixture
def volatile(tmp_path: Path) -> Iterator[LogCluster]:
    program = (sys.executable, "-m", "tests.system.log.volatile_node")
    volatile = LogCluster(tmp_path, [Machine(program=program)] * 3, settings=SETTINGS)
    try:
        volatile.start()
        yield volatile
    finally:
        volatile.close()
        print(volatile.logs())


@pytest.mark.timeout(400)
@short_and_long("power_cuts", 4, POWER_CUTS)
async def test_a_power_cut_everywhere_loses_nothing_acknowledged(
    power_cuts: int, volatile: LogCluster, source: random.Random
) -> None:
    async with Workload(volatile.addresses) as workload:
        for number in range(power_cuts):
            await workload.progress(100)
            await asyncio.sleep(source.uniform(0, 0.3))
            victims = volatile.nodes if number % 3 else [source.choice(volatile.nodes)]
            for node in victims:
                node.kill()
            for node in victims:
                node.start()
            await asyncio.to_thread(volatile.wait_for_leader)
        await workload.progress(100)
    await workload.check()


@pytest.mark.long
async def test_the_power_cut_check_detects_a_disk_that_does_not_sync(
    volatile: LogCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This proves that the test above can fail."""
    volatile.close()
    monkeypatch.setenv("LYING_DISK", "1")
    volatile.start()
    with pytest.raises((AssertionError, RuntimeError, LogError)):
        await cut_the_power_once(volatile)


async def cut_the_power_once(cluster: LogCluster) -> None:
    async with Workload(cluster.addresses, seconds_max=3.0) as workload:
        await workload.progress(100)
        for node in cluster.nodes:
            node.kill()
        cluster.start(seconds=15)  # there may be no leader, as nodes that lost data don't vote
        await workload.progress(100, seconds=10)
    await workload.check()
