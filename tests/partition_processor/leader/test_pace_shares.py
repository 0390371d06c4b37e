"""Shares of a `Pace` take turns."""

from __future__ import annotations

import asyncio
from functools import partial

from holdfast_partition_processor.leader.pace import Pace


async def test_a_share_does_not_wait_behind_all_steps_of_another() -> None:
    pace, order = Pace(), list[str]()

    async def step(name: str) -> None:
        order.append(name)

    await asyncio.gather(*(pace.share(name).run(partial(step, name)) for name in "aaaabb"))
    assert "".join(order) == "ababaa"
