"""Simulations violate no invariant, for a few fixed seeds and for fresh seeds of each revision.

The fresh seeds are derived from the revision, so a failure is reproducible. It may reveal a bug that is older than the
change under test, which must be fixed all the same. To search further, ``HOLDFAST_FRESH_SECONDS=3600 pytest -m long
tests/simulation/test_seeds.py`` runs random seeds for an hour in each of two parts, and ``HOLDFAST_FRESH_RUNS=1000``
runs that many of the revision's seeds in each part. A search that is long enough must also reach the states in
`SOMETIMES`.
"""

from __future__ import annotations

import os
import secrets
import time
from collections import Counter
from collections.abc import Iterator
from itertools import count

import pytest

from holdfast_partition_processor.simulation.plan_generator import draw_plan
from holdfast_partition_processor.simulation.world import Verdict, run
from tests.durations import quick_and_slow
from tests.revision import first_seed

STEPS = 200
FRESH_SECONDS = float(os.environ.get("HOLDFAST_FRESH_SECONDS", "0"))
FRESH_PARTS = 2
"""The number of separate tests, so that pytest workers can share the search."""
FRESH_RUNS = int(os.environ.get("HOLDFAST_FRESH_RUNS", "40"))
"""The number of seeds per part. 40 seeds take about 70 seconds on one core."""

SOMETIMES = {
    "another leader": 10,
    "a call waits for room under a limit": 90,
    "a step runs under a limit": 90,
    "an offered output is stored": 90,
    "a long queue spills": 90,
    "a call awaits its app": 120,
    "commit without everybody": 10,
    "linearizable read": 20,
    "asked again after it was accepted": 50,
    "public log trimmed": 20,
    "leadership is moved": 50,
    "snapshot installed": 50,
    "refused for lack of space": 100,
    "served during a lasting fault": 70,
    "membership changes": 70,
    "commit by a joint majority": 300,
    "orderly stop": 110,
    "disk lost": 70,
    "a message comes again": 450,
    "torn tail at restart": 12_000,
    "resumed after a pause": 1800,
}
"""States that some runs must reach, with the number of runs after which a miss is a failure.

At the measured frequencies, the chance of a false alarm is one in a million.
"""


def check(verdict: Verdict) -> None:
    again = f"holdfast simulate --seed {verdict.seed} --steps {verdict.steps} --shrink --save-plan failing.json"
    assert verdict.ok, "\n".join([f"{verdict.rule}: {verdict.what}", *verdict.last[-30:], f"again: {again}"])


@pytest.mark.parametrize(
    "seed", quick_and_slow([*range(10), 2_583_897_170, 156_798_904, 156_799_028, 1_454_497_201], 2)
)
@pytest.mark.sampled(4)
def test_a_fixed_seed_violates_no_invariant(seed: int) -> None:
    check(run(draw_plan(seed, STEPS)))


def fresh_seeds(part: int) -> Iterator[int]:
    if FRESH_SECONDS:
        end = time.monotonic() + FRESH_SECONDS
        first = secrets.randbelow(2**32)
        for seed in count(first):
            if time.monotonic() > end:
                return
            yield seed
    first = first_seed(f"world {part}")
    yield from range(first, first + FRESH_RUNS)


@pytest.mark.long
@pytest.mark.slow(70)
@pytest.mark.timeout(900 + 2 * FRESH_SECONDS)
@pytest.mark.parametrize("part", range(FRESH_PARTS))
def test_fresh_seeds_violate_no_invariant(part: int) -> None:
    runs = 0
    reached: Counter[str] = Counter()
    for seed in fresh_seeds(part):
        verdict = run(draw_plan(seed, STEPS))
        check(verdict)
        reached.update(verdict.milestones.keys())
        runs += 1
    print(f"{runs} seeds up to {seed}: all invariants held; runs that reached", dict(reached))
    missing = [state for state, enough in SOMETIMES.items() if runs >= enough and not reached[state]]
    assert not missing, f"never reached in {runs} runs: {missing}"
