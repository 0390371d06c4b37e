"""Regression plans, shrunk by `holdfast simulate --shrink` and named after the bug that each one found."""

from __future__ import annotations

from pathlib import Path

import pytest

from holdfast_partition_processor.simulation.plan import decode_plan
from holdfast_partition_processor.simulation.world import run

SCENARIOS = sorted((Path(__file__).parent / "scenarios").glob("*.json"))


@pytest.mark.parametrize("scenario", SCENARIOS, ids=lambda path: path.stem)
def test_a_regression_plan_violates_no_invariant(scenario: Path) -> None:
    verdict = run(decode_plan(scenario.read_bytes()))
    assert verdict.ok, f"{verdict.rule}: {verdict.what}"


def test_a_permit_holder_does_not_block_its_call_until_the_inactivity_timeout() -> None:
    scenario = Path(__file__).parent / "scenarios" / "permit_holder_waits_for_a_queued_call.json"
    assert run(decode_plan(scenario.read_bytes())).virtual_seconds < 30
