"""Random programs that cover the whole programming model run on three nodes while the app and the nodes are killed.
Their results and final state must match the model.

A failure prints the seed: ``HOLDFAST_SEED=123 pytest tests/system/model/test_programs_on_three_nodes.py``.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from random import Random
from typing import Any

import pytest

from benchmarks.harness.cluster import Cluster
from benchmarks.harness.processes import Process, app_process, free_ports, register
from holdfast import Client, TerminalError
from tests.programs.interpreter import layers
from tests.programs.model import ProgramGenerator, World

pytestmark = pytest.mark.slow(15)

KEYS = 20
PROGRAMS_PER_KILL = 25
SECONDS_MAX = 80.0


@pytest.mark.parametrize("kills", [4])
@pytest.mark.parametrize("replay", [False, True], ids=["live", "replayed"])
@pytest.mark.long
async def test_programs_match_the_model_while_processes_are_killed(
    tmp_path: Path, replay: bool, kills: int, seed: int
) -> None:
    rng = Random(seed)
    generator, world = ProgramGenerator(rng, KEYS), World()
    programs = [(rng.random() < 0.3, generator.key(), generator.program()) for _ in range(kills * PROGRAMS_PER_KILL)]
    expected = [world.outcome(0, key, program) for _, key, program in programs]
    with running(tmp_path, **({"REPLAY": "1"} if replay else {})) as (cluster, app):
        async with Client(cluster.grpc[0], timeout=SECONDS_MAX) as client:

            async def one(number: int) -> Any:
                lazily, key, program = programs[number]
                handler = layers[0].program(lazily, key)
                try:
                    handle = await client.send(handler, program, idempotency_key=str(number))
                    return await handle.result()
                except TerminalError as error:
                    return f"{error.code} {error}"

            work = asyncio.gather(*(one(number) for number in range(len(programs))))
            for _ in range(kills):
                await asyncio.sleep(rng.uniform(0.1, 1.0))
                victim = rng.choice((app, *cluster.nodes))
                await asyncio.to_thread(victim.kill)
                await asyncio.to_thread(victim.start)
                await asyncio.to_thread(cluster.wait_until_ready, range(len(cluster.nodes)))
            for program, result, wanted in zip(programs, await work, expected, strict=True):
                assert result == wanted, f"{program} gave {result} instead of {wanted}"
            async with asyncio.timeout(SECONDS_MAX):  # one-way calls may still be running
                while (counts := await stored_counts(client)) != world.counts:
                    print(f"too much: {counts - world.counts}, too little: {world.counts - counts}")
                    await asyncio.sleep(0.5)


@contextmanager
def running(directory: Path, **environment: str) -> Iterator[tuple[Cluster, Process]]:
    cluster, port = Cluster(directory), free_ports(1)
    environment |= {"ADMIN": cluster.grpc[0], "SECOND": "0.02"}
    app = app_process("tests.programs.interpreter", directory, port, **environment)
    try:
        app.start()
        cluster.start()
        register(cluster.grpc[0], f"127.0.0.1:{port}")
        yield cluster, app
    finally:
        app.kill()
        cluster.close()
        print(cluster.logs())


async def stored_counts(client: Client) -> Counter[tuple[int, str]]:
    objects = [(layer, f"k{key}") for layer in range(len(layers)) for key in range(KEYS)]
    counts = await asyncio.gather(*(client.call(layers[layer].peek[key]) for layer, key in objects))
    return Counter({which: count for which, count in zip(objects, counts, strict=True) if count})
