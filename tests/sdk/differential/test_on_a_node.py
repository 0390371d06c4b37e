"""Random programs have the same events on plain asyncio, in `Engine`, and in an app that a real node calls."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from holdfast import Client, Handler
from tests.sdk.differential import app
from tests.sdk.differential.comparison import run_on_holdfast
from tests.sdk.differential.plain import run_on_asyncio
from tests.sdk.differential.programs import Case, draw_gated_case, draw_untimed_case
from tests.system.harness.site import SECONDS_MAX, create

CONCURRENT_CASES = 20

pytestmark = pytest.mark.parametrize("replay", ["always", "never"])


def draw(seed: int) -> Case:
    return draw_gated_case(seed) if seed % 3 == 2 else draw_untimed_case(seed)


async def run_on_node(address: str, cases: Sequence[Case]) -> list[tuple[list[str], int]]:
    main: Any = Handler(app.SERVICE.handlers["main"])
    slots = asyncio.Semaphore(CONCURRENT_CASES)
    async with Client(address, timeout=SECONDS_MAX) as client:

        async def run(index: int) -> tuple[list[str], int]:
            async with slots:
                await client.call(main, index, cases[index].program)
                return await client.call(app.trace_of, index)

        return await asyncio.gather(*map(run, range(len(cases))))


def test_asyncio_and_the_engine_agree(replay: str) -> None:
    """This is the part of the next test that needs no processes."""
    cases = [draw(seed) for seed in range(10)]
    in_engine = asyncio.run(run_on_holdfast(cases, replay))
    assert [set(each.events) for each in in_engine] == [set(run_on_asyncio(case).events) for case in cases]


@pytest.mark.slow
@pytest.mark.parametrize("count", [200])
@pytest.mark.long
def test_asyncio_the_engine_and_a_node_agree(tmp_path: Path, replay: str, count: int) -> None:
    cases = [draw(seed) for seed in range(count)]
    in_engine = asyncio.run(run_on_holdfast(cases, replay))
    with create(tmp_path) as site:
        site.start_node()
        site.start_endpoint(app.__name__, **({"REPLAY": "1"} if replay == "always" else {}))
        on_node = asyncio.run(run_on_node(f"127.0.0.1:{site.port + 1}", cases))
    for seed, (case, trace, (events, _)) in enumerate(zip(cases, in_engine, on_node, strict=True)):
        assert set(events) == set(trace.events), f"seed {seed} differs between a node and the engine: {case}"
        assert set(events) == set(run_on_asyncio(case).events), f"seed {seed} differs from asyncio: {case}"
    for starts in (sum(starts for _, starts in on_node), sum(trace.starts for trace in in_engine)):
        assert (starts > 2 * count) == (replay == "always"), "programs are suspended in one of the two ways"
