"""Random runs of a group, checked against the invariants of consensus in `oracle`.

A fixed set of seeds always runs, and a fresh set for each revision of the code. ``HOLDFAST_SEED=123 pytest
tests/log/raft/test_property.py`` runs one seed; ``HOLDFAST_SEEDS=100000`` sets the number of fresh ones.
"""

from __future__ import annotations

import os
from collections import Counter

import pytest

from tests.log.raft.simulation import run
from tests.revision import first_seed

STEPS = 2000
SEEDS = 200
SEEDS_FRESH = int(os.environ.get("HOLDFAST_SEEDS", "1000"))

MUST_BE_REACHED = {
    "committed by a joint majority",
    "crash in a joint configuration",
    "leadership transferred",
    "membership changes",
    "proposal refused",
    "read confirmed",
    "snapshot installed",
}


def check(seeds: range) -> None:
    chosen = os.environ.get("HOLDFAST_SEED")
    reached: Counter[str] = Counter()
    for seed in [int(chosen)] if chosen else seeds:
        reached.update(run(seed, STEPS).reached)
    if not chosen:
        assert reached.keys() >= MUST_BE_REACHED, f"never reached: {MUST_BE_REACHED - reached.keys()}"


@pytest.mark.slow
def test_invariants_hold_under_network_faults_and_crashes() -> None:
    check(range(SEEDS))


@pytest.mark.long
@pytest.mark.slow(30)
@pytest.mark.timeout(300 + SEEDS_FRESH)
def test_invariants_hold_for_fresh_seeds() -> None:
    first = first_seed("lives")
    check(range(first, first + SEEDS_FRESH))


def test_the_same_seed_gives_the_same_run() -> None:
    assert run(1, STEPS).committed == run(1, STEPS).committed
