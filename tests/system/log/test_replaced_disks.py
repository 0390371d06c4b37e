"""A node that comes back with an empty disk, or an older one, must not help to forget what it had acknowledged."""

from __future__ import annotations

import asyncio
import os
import random
import shutil
from pathlib import Path

import pytest

from benchmarks.systems.log_cluster import LogCluster
from examples.demo.processes import Process
from holdfast.log import LogClient, LogUnavailable
from tests.durations import short_and_long
from tests.system.log.workload import Workload
from tests.waiting import eventually

pytestmark = pytest.mark.slow(15)

ROUNDS = int(os.environ.get("HOLDFAST_REPLACED_DISKS", "5"))
QUIET_SECONDS = 5.0  # a start, and several election timeouts
NOTED_SECONDS = 2.0  # nodes write down what they know of each other now and then


def empty(cluster: LogCluster, number: int) -> None:
    shutil.rmtree(cluster.data(number))


@pytest.mark.timeout(400)
@short_and_long("rounds", 2, ROUNDS)
async def test_an_empty_disk_is_filled_again_by_the_others(
    rounds: int, cluster: LogCluster, source: random.Random
) -> None:
    async with Workload(cluster.addresses) as workload:
        for _ in range(rounds):
            await workload.progress(100)
            number = source.randrange(3)
            cluster.nodes[number].kill()
            empty(cluster, number)
            await workload.progress(100)
            await start_until_it_votes(cluster.nodes[number])
    await workload.check()


async def start_until_it_votes(node: Process) -> None:
    said = "this node has caught up and is a voter"
    before = node.log.read_text().count(said)
    node.start()
    await asyncio.to_thread(eventually, lambda: node.log.read_text().count(said) > before, "it votes again")


async def in_step(cluster: LogCluster, number: int, seconds: float = 30.0) -> None:
    """The node has what all have, and could be the one that knows it after the next loss of another."""
    async with LogClient(cluster.addresses) as everywhere, LogClient([cluster.addresses[number]]) as one:
        tail = (await everywhere.find_tail()).tail_offset
        async with asyncio.timeout(seconds):
            while (await one.find_tail()).tail_offset < tail:  # noqa: ASYNC110 - there is no event for it
                await asyncio.sleep(0.05)


@pytest.mark.timeout(200)
@pytest.mark.parametrize("older", [False, True], ids=["empty", "older"])
async def test_a_replaced_disk_is_not_counted_for_what_it_forgot(
    cluster: LogCluster, tmp_path: Path, older: bool
) -> None:
    """One node has a record with the leader, the third was down. The first loses its disk, the leader dies: now the
    third and the one without memory are a majority that never heard of it. They must not go on without the leader."""
    leader = cluster.wait_for_leader()
    forgetful, ignorant = (leader + 1) % 3, (leader + 2) % 3
    async with LogClient(cluster.addresses) as log:
        for number in range(100):
            await log.append(b"%d" % number)
    if older:
        cluster.nodes[forgetful].stop()
        shutil.copytree(cluster.data(forgetful), tmp_path / "older")
        cluster.nodes[forgetful].start()
        await in_step(cluster, forgetful)
        leader = cluster.wait_for_leader()
        assert leader != forgetful
        ignorant = 3 - leader - forgetful
    await asyncio.sleep(NOTED_SECONDS)
    cluster.nodes[ignorant].kill()  # not stopped by a signal: what is in its sockets would still reach it
    async with LogClient([cluster.addresses[leader]]) as log:
        precious = await log.append(b"precious")
    cluster.nodes[forgetful].kill()
    empty(cluster, forgetful)
    if older:
        shutil.copytree(tmp_path / "older", cluster.data(forgetful))
    cluster.nodes[leader].kill()
    cluster.nodes[ignorant].start()
    cluster.nodes[forgetful].start()
    others = [address for number, address in enumerate(cluster.addresses) if number != leader]
    async with LogClient(others, timeout=QUIET_SECONDS) as log:
        with pytest.raises(LogUnavailable):
            await log.append(b"usurper")
    cluster.nodes[leader].start()
    async with LogClient(cluster.addresses) as log:
        await log.append(b"goes on")
        assert (await anext(log.tail(precious))).value == b"precious"
