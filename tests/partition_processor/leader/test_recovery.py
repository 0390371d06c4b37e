"""A partition that is killed at any moment recovers the same state as one that was never killed."""

from __future__ import annotations

import asyncio
import os
import random
import signal
import sys
from pathlib import Path

import pytest

from holdfast_partition_processor.leader.messages.outbox import Outbox
from holdfast_partition_processor.model.tables import DEDUP, OUTBOX
from tests.partition_processor.leader.world import PARTITIONS, World
from tests.waiting import until


@pytest.fixture(autouse=True)
def prompt_reports(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("holdfast_partition_processor.leader.messages.outbox.REPORT_WAIT_SECONDS_MAX", 0.05)


async def test_a_new_leader_empties_the_outbox_without_new_work(tmp_path: Path, monkeypatch) -> None:
    def has_rows() -> bool:
        return any(list(store.scan_groups(OUTBOX, b"")) for store in world.stores)

    world = World(tmp_path, seed=0)
    with monkeypatch.context() as first_term:
        first_term.setattr(Outbox, "report", lambda self: None)  # The rows stay, as if they had not been shipped.
        world.start()
        await world.load(100)
        await until(lambda: not world.unfinished())
        await world.kill()
    world.start()
    assert has_rows()
    await until(lambda: not has_rows())
    await world.close()


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.slow
@pytest.mark.sampled(4)
async def test_partitions_killed_at_random_points_recover_and_finish_all_invocations(seed: int, tmp_path: Path) -> None:
    world = World(tmp_path, seed)
    world.start()
    for _ in range(15):
        await world.load(world.rng.randrange(1, 60))
        await asyncio.sleep(world.rng.random() * world.rng.choice((0, 0.005, 0.03)))
        await world.kill()
        world.start()
        world.check_against_twins()
    await world.load(200)
    await until(lambda: not world.unfinished())
    await until(lambda: not any(list(store.scan_groups(OUTBOX, b"")) for store in world.stores))
    world.check_against_twins()
    durable = [store.durable_index for store in world.stores]
    assert all(durable), "the tables were written back, so only a part of the log was replayed"
    results = {id: values for twin in world.twins for id, values in twin.results.items()}
    assert set(results) >= world.invoked
    assert all(len(values) == 1 for values in results.values()), "an invocation has exactly one result"
    shipped = [len(list(twin.storage.scan(DEDUP, b""))) for twin in world.twins]
    assert shipped == [1] * PARTITIONS, "messages went both ways"
    await world.close()


REPOSITORY = Path(__file__).parents[3]
KILLS = 12


async def run_process(directory: Path, seed: int, mode: str, seconds: float) -> list[list[str]]:
    """Run one process, kill it ``seconds`` after its first line of output, and return its lines."""
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "tests.partition_processor.leader.crash_program", str(directory), str(seed), mode,
        stdout=asyncio.subprocess.PIPE, cwd=REPOSITORY,
    )  # fmt: skip
    assert process.stdout is not None
    first = await process.stdout.readline()
    loop = asyncio.get_running_loop()
    killer = loop.call_later(seconds, os.kill, process.pid, signal.SIGKILL)
    rest = await process.stdout.read()
    killer.cancel()
    code = await process.wait()
    assert code == (-signal.SIGKILL if mode == "run" else 0)
    lines = [line.split(" ") for line in (first + rest).decode().split("\n")]
    return lines[:-1]  # The last line is incomplete or empty.


@pytest.mark.slow
@pytest.mark.long
async def test_a_process_that_is_killed_again_and_again_loses_nothing_it_acknowledged(tmp_path: Path) -> None:
    rng = random.Random(20)
    accepted: set[str] = set()
    results: dict[str, set[str]] = {}
    for seed in range(KILLS):
        for kind, id, *value in await run_process(tmp_path, seed, "run", rng.random() * 0.6):
            if kind == "A":
                accepted.add(id)
            else:
                results.setdefault(id, set()).add(value[0])
    lines = await run_process(tmp_path, KILLS, "check", 100)
    final = {line[1]: line[2] for line in lines if line[0] == "R"}
    assert len(accepted) > 100
    assert accepted <= set(final)
    assert all(values == {final[id]} for id, values in results.items()), "a reported result never changes"
    assert [line[3] for line in lines if line[0] == "D"] == ["same", "same"]
