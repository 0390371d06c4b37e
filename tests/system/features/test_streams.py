"""Streams are read through every node while nodes are killed. Each reader receives each item once, in order."""

from __future__ import annotations

import asyncio
from pathlib import Path
from random import Random

import pytest

from benchmarks.harness.cluster import serving
from holdfast import Client, Rewind
from tests.waiting import until

STREAMS = 9
ITEMS = 150
KILLS = 4


async def read(address: str, name: str, sent: set[str]) -> list[int]:
    async with Client(address, timeout=60) as client:
        handle = await client.options(idempotency_key=name).send_by_name("job", "recite", ITEMS, type=int)
        sent.add(name)
        items: list[int] = []
        async for item in handle.stream(int):
            if isinstance(item, Rewind):
                del items[item.keep :]
            else:
                items.append(item)
        assert await handle.result() == ITEMS
        return items


@pytest.mark.slow
@pytest.mark.long
async def test_readers_miss_nothing_while_leaders_are_killed(tmp_path: Path) -> None:
    rng, sent = Random(7), set[str]()
    with serving("tests.app", tmp_path) as (cluster, _):
        addresses = [cluster.grpc[number % len(cluster.grpc)] for number in range(STREAMS)]
        reading = [asyncio.create_task(read(each, f"s{number}", sent)) for number, each in enumerate(addresses)]
        await until(lambda: len(sent) == STREAMS)  # A client waits through a restart only if it was connected before.
        for _ in range(KILLS):
            await asyncio.sleep(rng.uniform(0.5, 1.5))
            if all(task.done() for task in reading):
                break
            victim = rng.choice(cluster.nodes)
            await asyncio.to_thread(victim.kill)
            await asyncio.to_thread(victim.start)
            await asyncio.to_thread(cluster.wait_until_ready, range(len(cluster.nodes)))
        assert await asyncio.gather(*reading) == [list(range(ITEMS))] * STREAMS
        print(cluster.logs())
