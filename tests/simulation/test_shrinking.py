"""Shrinking removes the parts of a failing plan that do not contribute to the failure."""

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
def test_shrinking_retains_exactly_the_needed_items(needed: set[int]) -> None:
    def fails(items: Sequence[int]) -> bool:
        return needed <= set(items)

    assert shrunk(range(100), fails) == sorted(needed)


def test_shrinking_stops_after_the_maximum_number_of_tries() -> None:
    tried: list[int] = []

    def fails(items: Sequence[int]) -> bool:
        tried.append(len(items))
        return sum(items) > 2000

    assert fails(shrunk(range(100), fails, tries_max=20))
    assert len(tried) <= 21


def test_a_failing_plan_becomes_a_small_one_that_fails_in_the_same_way(monkeypatch: pytest.MonkeyPatch) -> None:
    """With a WAL that trusts the page cache after a failed sync, only that sync and one call should remain."""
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
