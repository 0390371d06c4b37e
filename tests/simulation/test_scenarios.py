"""Runs that once broke a promise, made small by `holdfast simulate --shrink`, each named by what was wrong."""

from __future__ import annotations

from pathlib import Path

import pytest

from holdfast_partition_processor.simulation.plan import decode_plan
from holdfast_partition_processor.simulation.world import run

SCENARIOS = sorted((Path(__file__).parent / "scenarios").glob("*.json"))


@pytest.mark.parametrize("scenario", SCENARIOS, ids=lambda path: path.stem)
def test_what_was_once_broken_holds(scenario: Path) -> None:
    verdict = run(decode_plan(scenario.read_bytes()))
    assert verdict.ok, f"{verdict.rule}: {verdict.what}"


def test_a_permit_holder_does_not_block_its_call_until_the_inactivity_timeout() -> None:
    scenario = Path(__file__).parent / "scenarios" / "permit_holder_waits_for_a_queued_call.json"
    assert run(decode_plan(scenario.read_bytes())).virtual_seconds < 30
