"""Runs a scenario of the search for repeated steps, and judges its ledger."""

from __future__ import annotations

from collections import Counter

from holdfast.testing import EngineFailed
from tests.programs.pairs.history import Violation
from tests.programs.pairs.once import coverage
from tests.programs.pairs.once.drawing import draw
from tests.programs.pairs.once.ledger import check
from tests.programs.pairs.once.minimising import minimise
from tests.programs.pairs.once.run import run
from tests.programs.pairs.once.scenario import Scenario
from tests.programs.pairs.search import Verdict


def judge(scenario: Scenario) -> Verdict:
    try:
        ledger = run(scenario)
    except EngineFailed as error:
        return Verdict([Violation("engine.has_no_internal_error", str(error))], Counter())
    return Verdict(list(check(ledger)), coverage.pairs_in(ledger))


def run_seed(seed: int) -> Verdict:
    return judge(draw(seed))


def describe(scenario: Scenario) -> tuple[str, list[Violation]]:
    """Return the scenario with all that happened in it, and its violations."""
    ledger = run(scenario)
    return f"{scenario}\n\n{ledger.describe()}", list(check(ledger))


def minimal(scenario: Scenario, violated: str) -> Scenario:
    """Return the smallest scenario that still violates this property."""
    return minimise(scenario, lambda simpler: any(each.property == violated for each in judge(simpler).violations))
