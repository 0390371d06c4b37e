"""The simulated cluster starts random arrivals as the reference queue does."""

from __future__ import annotations

import pytest

from tests.simulation.starts.comparison import is_promised, violations
from tests.simulation.starts.scenario import draw


@pytest.mark.slow
@pytest.mark.parametrize("number", [1, 2, 11])
@pytest.mark.sampled(3)
def test_a_fixed_seed(number):
    assert not violations(draw(number, bursts=1))


@pytest.mark.long
@pytest.mark.parametrize("repetition", range(80))
def test_a_fresh_seed(seed, repetition):
    scenario = draw(seed)
    broken = [each for each in violations(scenario) if is_promised(each.rule, scenario.rules)]
    assert not broken, f"python -m tests.simulation.starts --seed {seed}"


@pytest.mark.long
@pytest.mark.parametrize("number", [161, 303])
def test_promoted_calls_neither_pile_up_nor_lose_their_age_while_workers_are_full(number):
    assert not violations(draw(number))


@pytest.mark.long
@pytest.mark.parametrize("number", [953338, 864838])
def test_priorities_hold_again_once_a_started_node_has_waited_for_its_workers(number):
    assert not violations(draw(number))


@pytest.mark.long
def test_calls_keep_their_age_through_several_absences_of_all_workers():
    assert not violations(draw(139))
