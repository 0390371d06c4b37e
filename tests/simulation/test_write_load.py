"""Random faults while followers and replays keep pausing, because a node may hold hardly any unwritten changes."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from holdfast_log.node.replica import Replica
from holdfast_partition_processor.simulation.plan_generator import draw_plan
from holdfast_partition_processor.simulation.world import run
from tests.durations import quick_and_slow


@pytest.mark.parametrize("seed", quick_and_slow([*range(5)], 2))
@pytest.mark.sampled(2)
def test_no_invariant_depends_on_prompt_deliveries(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    pauses: list[bool] = []
    pause_deliveries = Replica.pause_deliveries

    def pause(replica: Replica, is_paused: bool) -> None:
        pauses.append(is_paused)
        pause_deliveries(replica, is_paused)

    monkeypatch.setattr(Replica, "pause_deliveries", pause)
    plan = draw_plan(seed, 100)
    verdict = run(replace(plan, settings=replace(plan.settings, pending_bytes_max=8 * 1024)))
    assert verdict.ok, f"{verdict.rule}: {verdict.what}"
    assert any(pauses)
