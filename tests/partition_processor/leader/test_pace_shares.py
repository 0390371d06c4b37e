"""A `Pace` rests only while calls wait, and its shares take turns."""

from __future__ import annotations

import asyncio
from functools import partial

import pytest

from holdfast_partition_processor.leader.maintenance.pace import STEPS_AT_ONCE_MAX, Pace


async def test_a_share_does_not_wait_behind_all_steps_of_another() -> None:
    pace, order = Pace(lambda: True), list[str]()

    async def step(name: str) -> None:
        order.append(name)

    await asyncio.gather(*(pace.share(name).run(partial(step, name)) for name in "aaaabb"))
    assert "".join(order) == "ababaa"


@pytest.mark.parametrize("calls", ["none", "here", "elsewhere"])
async def test_steps_run_together_and_without_rest_unless_calls_wait(monkeypatch, calls) -> None:
    monkeypatch.setattr("holdfast_partition_processor.leader.maintenance.pace.STEP_WAIT_SECONDS", 600)
    monkeypatch.setattr("holdfast_partition_processor.leader.maintenance.pace.REPORT_VALID_SECONDS", 600)
    sleep, rests, running, most = asyncio.sleep, list[float](), set[int](), list[int]()

    async def rest(seconds: float) -> None:
        rests.append(seconds)

    async def step(number: int) -> None:
        running.add(number)
        for _ in range(20):
            await sleep(0)
        most.append(len(running))
        running.remove(number)

    monkeypatch.setattr(asyncio, "sleep", rest)
    pace = Pace(lambda: calls == "here")
    if calls == "elsewhere":
        pace.share("other").report_calls()
    await asyncio.gather(*(pace.share("a").run(partial(step, number)) for number in range(8)))
    assert (max(most), len(rests)) == ((STEPS_AT_ONCE_MAX, 0) if calls == "none" else (1, 8))
