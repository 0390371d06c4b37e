"""Runs the scenario of a seed, and judges its history."""

from __future__ import annotations

from collections import Counter
from typing import NamedTuple

from holdfast.testing import EngineFailed
from tests.programs.pairs import coverage, model_calls, model_limits, model_schedules, model_state, model_steps
from tests.programs.pairs.drawing import draw
from tests.programs.pairs.history import History, Violation
from tests.programs.pairs.run import run
from tests.programs.pairs.scenario import Scenario


class Verdict(NamedTuple):
    violations: list[Violation]
    pairs: coverage.Pairs


def violations_in(history: History) -> list[Violation]:
    models = (model_calls, model_state, model_schedules, model_limits, model_steps)
    return [violation for model in models for violation in model.check(history)]


def run_seed(seed: int) -> Verdict:
    try:
        history = run(draw(seed))
    except EngineFailed as error:
        return Verdict([Violation("engine.has_no_internal_error", str(error))], Counter())
    return Verdict(violations_in(history), coverage.pairs_in(history))


def describe(scenario: Scenario) -> tuple[str, list[Violation]]:
    """Return all that happened in a scenario, and its violations."""
    history = run(scenario)
    return history.describe(), violations_in(history)
