"""Disk faults on one of three nodes: it stops or refuses work, the others continue, and no record is lost."""

from __future__ import annotations

import asyncio
import os
import random
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from benchmarks.harness.cluster import Machine
from benchmarks.systems.log_cluster import LogCluster
from holdfast.log import LogClient
from tests.durations import short_and_long
from tests.skips import needs_privileges
from tests.system.log.small_disk import NoMounts, filled, mounted
from tests.system.log.test_replaced_disks import start_until_it_votes
from tests.system.log.workload import Workload
from tests.system.node.test_disk_error import FAILING_NODE
from tests.waiting import eventually

pytestmark = pytest.mark.slow

DISK_MIB = 64  # a node reserves half of this when it creates a segment
FLIPS = int(os.environ.get("HOLDFAST_FLIPS", "4"))
SETTINGS = ("log.segment_size=1MiB",)


@pytest.mark.timeout(200)
async def test_a_disk_error_stops_the_leader_and_another_takes_over(tmp_path: Path) -> None:
    triggers = [tmp_path / f"the disk of {number} fails" for number in range(3)]
    machines = [Machine(program=(sys.executable, "-c", FAILING_NODE, str(trigger))) for trigger in triggers]
    cluster = LogCluster(tmp_path, machines)
    try:
        cluster.start()
        async with Workload(cluster.addresses) as workload:
            await workload.progress(100)
            leader = cluster.wait_for_leader()
            triggers[leader].touch()
            await workload.progress(100)
            await asyncio.to_thread(eventually, lambda: not cluster.nodes[leader].is_alive(), "the node ends by itself")
            assert "Input/output error" in cluster.nodes[leader].log.read_text()
            triggers[leader].unlink()
            cluster.nodes[leader].start()
            await workload.progress(100)
        await workload.check()
    finally:
        cluster.close()
        print(cluster.logs())


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    with ExitStack() as stack:
        try:
            disk = stack.enter_context(mounted(tmp_path / "disk", DISK_MIB))
        except NoMounts as error:
            needs_privileges(str(error))
        yield disk


@pytest.mark.timeout(200)
@pytest.mark.long
async def test_the_cluster_tolerates_a_full_disk_on_one_node_and_recovers(small_disk: Path, tmp_path: Path) -> None:
    cluster = LogCluster(tmp_path, settings=SETTINGS)
    (small_disk / "data").mkdir()
    cluster.data(0).symlink_to(small_disk / "data")
    try:
        cluster.start()
        async with Workload(cluster.addresses) as workload:
            await workload.progress(100)
            with filled(small_disk):
                async with LogClient(cluster.addresses) as filler:
                    for number in range(60):
                        await filler.append(b"filler %d " % number + bytes(50_000))
                await workload.progress(100)
                output = cluster.nodes[0].log  # The other two nodes may have acknowledged all this without it.
                await asyncio.to_thread(
                    eventually, lambda: "the disk of the log is full" in output.read_text(), "the node says so"
                )
            await workload.progress(100)
        for node in cluster.nodes:
            node.check_alive()
        await workload.check()
    finally:
        cluster.close()
        print(cluster.logs())


@pytest.mark.timeout(300)
@short_and_long("flips", 2, FLIPS)
async def test_a_flipped_bit_is_noticed_and_the_node_is_rebuilt_from_the_others(
    flips: int, cluster: LogCluster, source: random.Random
) -> None:
    async with Workload(cluster.addresses) as workload:
        for _ in range(flips):
            await workload.progress(300)
            number = source.randrange(3)
            node = cluster.nodes[number]
            node.kill()
            flip_a_record(cluster.data(number), source)
            await start_until_it_votes(node)
            assert "is damaged at offset" in node.log.read_text()
    await workload.check()


def flip_a_record(data: Path, source: random.Random) -> None:
    """Flip one bit of a writer's record in the first half of a segment's content."""
    paths = sorted((data / "journal").glob("*.segment"))
    for path in source.sample(paths, len(paths)):  # the newest may be prepared and still empty
        content = bytearray(path.read_bytes())
        written = len(content.rstrip(b"\0"))
        at = content.find(b"w0-", source.randrange(1024, max(1025, written // 4)), written // 2)
        if at >= 0:
            content[at] ^= 1 << source.randrange(8)
            path.write_bytes(content)
            return
    raise AssertionError("there is nothing to damage")
