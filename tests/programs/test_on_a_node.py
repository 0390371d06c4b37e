"""Random programs with context variables have the same results and state in `Engine` and on a real node."""

from __future__ import annotations

import asyncio
from collections import Counter
from pathlib import Path
from random import Random
from typing import Any

import pytest

from holdfast import Client
from holdfast.testing import Engine
from tests.programs.engine_run import EngineOperator, attempt
from tests.programs.interpreter import LAYERS, SERVICES, Program, layers
from tests.programs.model import GeneratorWithVariables, World
from tests.programs.operators import operator
from tests.system.harness.site import SECONDS_MAX, create

KEYS = 20
CONCURRENT_PROGRAMS = 20
PROGRAM_SECONDS_MAX = 180
Counts = Counter[tuple[int, str]]

pytestmark = pytest.mark.parametrize("replay", ["always", "never"])


def draw(count: int) -> tuple[list[tuple[str, Program]], list[Any], Counts]:
    """Return programs with their keys, and the results and final state that the model predicts."""
    generator, world = GeneratorWithVariables(Random(1), KEYS), World()
    programs = [(generator.key(), generator.program()) for _ in range(count)]
    return programs, [world.outcome(0, key, program) for key, program in programs], world.counts


async def results_of(client: Client, programs: list[tuple[str, Program]]) -> list[Any]:
    slots = asyncio.Semaphore(CONCURRENT_PROGRAMS)

    async def run(key: str, program: Program) -> Any:
        async with slots:
            handle = await client.send(layers[0].interpret[key], program)
            try:
                return await asyncio.wait_for(attempt(handle), PROGRAM_SECONDS_MAX)
            except TimeoutError:
                raise AssertionError(f"{program} never ends") from None

    return await asyncio.gather(*(run(*each) for each in programs))


async def counts_of(client: Client) -> Counts:
    objects = [(layer, f"k{key}") for layer in range(LAYERS) for key in range(KEYS)]
    counts = await asyncio.gather(*(client.call(layers[layer].peek[key]) for layer, key in objects))
    return Counter(dict(zip(objects, counts, strict=True)))


async def run_in_engine(programs: list[tuple[str, Program]], replay: Any) -> tuple[list[Any], Counts]:
    operators = EngineOperator()
    async with Engine(SERVICES, replay=replay, resources={operator: lambda: operators}, timeout=None) as engine:
        operators.engine = engine
        results = await results_of(engine, programs)
        await engine.advance("1d")  # One-way calls may still be waiting.
        return results, await counts_of(engine)


@pytest.mark.slow
async def test_the_engine_agrees_with_the_model(replay: str) -> None:
    """This is the part of the next test that needs no processes."""
    programs, results, counts = draw(15)
    assert await run_in_engine(programs, replay) == (results, counts)


@pytest.mark.slow
@pytest.mark.parametrize("count", [200])
@pytest.mark.long
async def test_a_node_agrees_with_the_engine_and_the_model(tmp_path: Path, replay: str, count: int) -> None:
    programs, results, counts = draw(count)
    with create(tmp_path) as site:
        address = f"127.0.0.1:{site.port + 1}"
        site.start_node()
        suspension = {"REPLAY": "1"} if replay == "always" else {}
        site.start_endpoint("tests.programs.interpreter", ADMIN=address, SECOND="0.005", **suspension)
        async with Client(address, timeout=SECONDS_MAX) as client:
            assert await results_of(client, programs) == results
            async with asyncio.timeout(SECONDS_MAX):  # One-way calls may still be running.
                while await counts_of(client) != counts:  # noqa: ASYNC110
                    await asyncio.sleep(0.2)
    assert await run_in_engine(programs, replay) == (results, counts)
