"""A failing run is made small: what does not matter is left out."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import pytest
from msgspec.structs import replace

from holdfast_log.wal.wal import Wal
from holdfast_partition_processor.simulation.plan import (
    ClockJump,
    DiskError,
    EndpointDown,
    Pause,
    SlowDisk,
    Stop,
    decode_plan,
)
from holdfast_partition_processor.simulation.shrinking import shrunk, shrunk_plan
from holdfast_partition_processor.simulation.world import run

PAGE_CACHE = Path(__file__).parent / "scenarios" / "page_cache_after_a_failed_sync.json"


@pytest.mark.parametrize("needed", [{7}, {0, 99}, {13, 14, 15}, set()])
def test_what_is_needed_is_left_and_nothing_else(needed: set[int]) -> None:
    def fails(items: Sequence[int]) -> bool:
        return needed <= set(items)

    assert shrunk(range(100), fails) == sorted(needed)


def test_shrinking_gives_up_in_time() -> None:
    tried: list[int] = []

    def fails(items: Sequence[int]) -> bool:
        tried.append(len(items))
        return sum(items) > 2000

    assert fails(shrunk(range(100), fails, tries_max=20))
    assert len(tried) <= 21


def test_a_failing_plan_becomes_a_small_one_that_fails_in_the_same_way(monkeypatch: pytest.MonkeyPatch) -> None:
    """Of a journal that believes the page cache after a failed sync only that sync is left, and somebody who asks."""
    monkeypatch.setattr(Wal, "_make_durable", lambda self, segments, recovery: None)
    small = decode_plan(PAGE_CACHE.read_bytes())
    work = [replace(call, at=0.3 + number / 20, number=100 + number) for number, call in enumerate(small.work * 20)]
    noise = (
        Pause(0.5, 0, 0.1),
        SlowDisk(0.6, 0, 0.2, 0.02),
        EndpointDown(0.7, 0.1),
        Stop(1.5, 0),
        ClockJump(1.8, 0, 500),
    )
    plan = replace(small, steps=100, work=(*work, *small.work), faults=(*small.faults, *noise))
    assert run(plan).rule == "majority"
    shrunk_again = shrunk_plan(plan, "majority")
    assert run(shrunk_again).rule == "majority"
    assert [type(fault) for fault in shrunk_again.faults] == [DiskError]
    assert len(shrunk_again.work) <= 1
    assert shrunk_again.steps < plan.steps
