"""Simulated clusters back up to a faulty store, and each restore has what the archive states; see `backup.run`."""

from collections import Counter

import pytest

from tests.simulation.backup.run import run

FAULTS = ("an error", "a conflict", "a lost response", "a late request", "a late response", "an outage")


@pytest.mark.slow(15)
def test_restores_have_every_acknowledged_call_once():
    reached = run(1).milestones + run(2).milestones
    assert {"three nodes", "one server with two processes", "a restore has some calls"} <= reached.keys()


@pytest.mark.long
@pytest.mark.slow(60)
@pytest.mark.timeout(1_200)
@pytest.mark.parametrize("first_seed", [100, 120, 140])
def test_a_longer_search_meets_every_fault_of_the_store(first_seed):
    reached = sum((run(seed).milestones for seed in range(first_seed, first_seed + 20)), Counter())
    assert {"objects are deleted", *(f"the store has {fault}" for fault in FAULTS)} <= reached.keys()


@pytest.mark.long
@pytest.mark.slow(15)
def test_a_seed_determines_the_run_despite_its_threads():
    assert run(3) == run(3)
