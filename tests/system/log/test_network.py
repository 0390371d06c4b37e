"""One-way and two-way network partitions: an isolated node acknowledges nothing, and the others continue."""

from __future__ import annotations

import asyncio
import os
import random
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from benchmarks.systems.log_cluster import LogCluster
from benchmarks.systems.netlab import NetLab, NoNamespaces, net_lab
from holdfast.log import LogClient, LogUnavailable
from tests.durations import short_and_long
from tests.skips import needs_privileges
from tests.system.log.workload import Workload
from tests.waiting import SECONDS_MAX

pytestmark = pytest.mark.slow

CUTS = int(os.environ.get("HOLDFAST_CUTS", "10"))


@pytest.fixture
def lab() -> Iterator[NetLab]:
    with ExitStack() as stack:
        try:
            lab = stack.enter_context(net_lab(3))
        except NoNamespaces as error:
            needs_privileges(str(error))
        yield lab


@pytest.fixture
def spread(lab: NetLab, tmp_path: Path) -> Iterator[LogCluster]:
    """A cluster with each node in its own network namespace."""
    spread = LogCluster(tmp_path, lab.machines())
    try:
        spread.start()
        yield spread
    finally:
        spread.close()
        print(spread.logs())


@pytest.mark.timeout(400)
@short_and_long("cuts", 4, CUTS)
@pytest.mark.long
async def test_the_majority_continues_through_random_partitions_and_loses_nothing(
    cuts: int, lab: NetLab, spread: LogCluster, source: random.Random
) -> None:
    async with Workload(spread.addresses) as workload:
        for _ in range(cuts):
            await workload.progress()
            leader = await asyncio.to_thread(spread.wait_for_leader)
            follower = (leader + source.choice((1, 2))) % 3
            match source.randrange(4):
                case 0:
                    lab.isolate(leader)
                case 1:
                    lab.isolate(follower)
                case 2:
                    lab.cut(leader, follower)
                case _:
                    lab.cut(follower, leader)
            await workload.progress(50)
            await asyncio.sleep(source.uniform(0, 2))
            await workload.progress(50)
            lab.heal()
    await workload.check()


async def test_an_isolated_leader_acknowledges_and_confirms_nothing(lab: NetLab, spread: LogCluster) -> None:
    leader = spread.wait_for_leader()
    others = [address for number, address in enumerate(spread.addresses) if number != leader]
    async with LogClient(spread.addresses) as everywhere:
        assert await everywhere.append(b"before") == 0
    lab.isolate(leader)
    async with LogClient(others) as majority, LogClient([spread.addresses[leader]], timeout=2.0) as alone:
        assert await majority.append(b"after") == 1
        with pytest.raises(LogUnavailable):
            await alone.find_tail()
        with pytest.raises(LogUnavailable):
            await alone.append(b"never")
        assert [record.value for record in await alone.read(0)] == [b"before"], "it still serves local reads"
        lab.heal()
        async with LogClient([spread.addresses[leader]], timeout=SECONDS_MAX) as healed, asyncio.timeout(SECONDS_MAX):
            while (await healed.find_tail()).tail_offset < 2:  # noqa: ASYNC110 - there is no event for it
                await asyncio.sleep(0.05)
        records = [record.value for record in await majority.read(0)]
        assert records[:2] == [b"before", b"after"]
        assert records.count(b"never") <= 1
