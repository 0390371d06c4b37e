"""kill -9 and SIGSTOP of leaders and followers under load lose no acknowledged record and duplicate none."""

from __future__ import annotations

import asyncio
import os
import random
import signal

import pytest

from benchmarks.harness.processes import Process
from benchmarks.systems.log_cluster import LogCluster
from tests.durations import short_and_long
from tests.system.log.workload import Workload

pytestmark = pytest.mark.slow(15)

KILLS = int(os.environ.get("HOLDFAST_KILLS", "20"))
PAUSES = int(os.environ.get("HOLDFAST_PAUSES", "6"))
ELECTION_SECONDS_MAX = 1.0  # twice election_ticks_min of 50 ms each


async def leader_of(cluster: LogCluster) -> int:
    return await asyncio.to_thread(cluster.wait_for_leader)


@pytest.mark.timeout(400)
@pytest.mark.parametrize("kills", [KILLS])
@pytest.mark.long
async def test_random_kills_lose_no_acknowledged_record(kills: int, cluster: LogCluster, source: random.Random) -> None:
    async with Workload(cluster.addresses) as workload:
        for number in range(kills):
            await workload.progress()
            leader = await leader_of(cluster)
            victims = choose(source, cluster, leader)
            for victim in victims:
                victim.kill()
            await asyncio.sleep(source.uniform(0, 0.7))  # the next victim may die before this one has caught up
            for victim in victims:
                victim.start()
            if number % 10 == 9:
                await asyncio.sleep(1)  # occasionally let all nodes run for a while
        await workload.progress(100)
    await workload.check()


def choose(source: random.Random, cluster: LogCluster, leader: int) -> list[Process]:
    """Choose the victims: usually the leader, sometimes a follower or all nodes."""
    chance = source.random()
    if chance < 0.55:
        return [cluster.nodes[leader]]
    if chance < 0.9:
        return [source.choice([node for number, node in enumerate(cluster.nodes) if number != leader])]
    return list(cluster.nodes)


@pytest.mark.timeout(300)
@short_and_long("pauses", 2, PAUSES)
@pytest.mark.long
async def test_pausing_a_node_past_an_election_loses_nothing(
    pauses: int, cluster: LogCluster, source: random.Random
) -> None:
    """A resumed leader briefly believes that it still leads, and must not respond incorrectly in that time."""
    async with Workload(cluster.addresses) as workload:
        for _ in range(pauses):
            await workload.progress()
            leader = await leader_of(cluster)
            number = leader if source.random() < 0.7 else (leader + 1) % 3
            os.kill(cluster.nodes[number].pid, signal.SIGSTOP)
            try:
                await asyncio.sleep(ELECTION_SECONDS_MAX + source.uniform(0.2, 1.5))
            finally:
                os.kill(cluster.nodes[number].pid, signal.SIGCONT)
            await workload.progress(50)
    await workload.check()
