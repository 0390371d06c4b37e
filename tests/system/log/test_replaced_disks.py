"""A node that returns with an empty or older disk must not cause the loss of records that it had acknowledged."""

from __future__ import annotations

import asyncio
import os
import random
import shutil
from pathlib import Path

import pytest

from benchmarks.harness.processes import Process
from benchmarks.systems.log_cluster import LogCluster
from holdfast.log import LogClient, LogUnavailable
from tests.durations import short_and_long
from tests.system.log.workload import Workload
from tests.waiting import eventually

pytestmark = pytest.mark.slow(15)

ROUNDS = int(os.environ.get("HOLDFAST_REPLACED_DISKS", "5"))
QUIET_SECONDS = 5.0  # a start, and several election timeouts
NOTED_SECONDS = 2.0  # nodes save their notes about their peers periodically


def empty(cluster: LogCluster, number: int) -> None:
    shutil.rmtree(cluster.data(number))


@pytest.mark.timeout(400)
@short_and_long("rounds", 2, ROUNDS)
@pytest.mark.long
async def test_an_empty_disk_is_rebuilt_from_the_other_nodes(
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
    message = "this node has caught up and is a voter"
    before = node.log.read_text().count(message)
    node.start()
    await asyncio.to_thread(eventually, lambda: node.log.read_text().count(message) > before, "it votes again")


async def wait_until_caught_up(cluster: LogCluster, number: int, seconds: float = 30.0) -> None:
    """Wait until the node has the whole log, so that the cluster can tolerate the loss of another."""
    async with LogClient(cluster.addresses) as everywhere, LogClient([cluster.addresses[number]]) as one:
        tail = (await everywhere.find_tail()).tail_offset
        async with asyncio.timeout(seconds):
            while (await one.find_tail()).tail_offset < tail:  # noqa: ASYNC110 - there is no event for it
                await asyncio.sleep(0.05)


@pytest.mark.timeout(200)
@pytest.mark.parametrize("older", [False, True], ids=["empty", "older"])
@pytest.mark.sampled(2)
async def test_a_replaced_disk_does_not_form_a_majority_that_lacks_an_acknowledged_record(
    cluster: LogCluster, tmp_path: Path, older: bool
) -> None:
    """The leader and one follower hold a record; the third node was down. The follower loses its disk and the leader
    dies. The remaining majority lacks the record, and must not continue without the leader.
    """
    leader = cluster.wait_for_leader()
    forgetful, ignorant = (leader + 1) % 3, (leader + 2) % 3
    async with LogClient(cluster.addresses) as log:
        for number in range(100):
            await log.append(b"%d" % number)
    if older:
        cluster.nodes[forgetful].stop()
        shutil.copytree(cluster.data(forgetful), tmp_path / "older")
        cluster.nodes[forgetful].start()
        await wait_until_caught_up(cluster, forgetful)
        leader = cluster.wait_for_leader()
        assert leader != forgetful
        ignorant = 3 - leader - forgetful
    await asyncio.sleep(NOTED_SECONDS)
    cluster.nodes[ignorant].kill()  # not paused, since it would later read the data in its sockets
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
