"""Worlds drawn from seeds keep every promise: the same few always, and fresh ones for each revision.

Those are drawn from the code: whoever tests the same looks at the same ones, and sees what others found. What they find
may be older than the change that is tested, and is to be mended all the same. To look further:
``HOLDFAST_FRESH_SECONDS=3600 pytest -m long tests/simulation/test_seeds.py`` looks for an hour, twice, wherever
chance leads; ``HOLDFAST_FRESH_RUNS=1000`` at so many of the revision's, twice. Whoever looks for long enough has to see
the states that make it worth something.
"""

from __future__ import annotations

import os
import secrets
import time
from collections import Counter
from collections.abc import Iterator
from itertools import count

import pytest

from holdfast_partition_processor.simulation.drawing import draw_plan
from holdfast_partition_processor.simulation.world import Verdict, run
from tests.revision import first_seed

STEPS = 200
FRESH_SECONDS = float(os.environ.get("HOLDFAST_FRESH_SECONDS", "0"))
FRESH_PARTS = 2
"""Workers share them."""
FRESH_RUNS = int(os.environ.get("HOLDFAST_FRESH_RUNS", "40"))
"""Of each part, for a revision; 40 take a core some 70 seconds."""

SOMETIMES = {
    "another leader": 10,
    "a call waits for room under a limit": 90,
    "a step runs under a limit": 90,
    "commit without everybody": 10,
    "linearizable read": 20,
    "asked again after it was accepted": 50,
    "public log trimmed": 20,
    "leadership is moved": 50,
    "snapshot installed": 50,
    "membership changes": 70,
    "commit by a joint majority": 300,
    "orderly stop": 110,
    "disk lost": 70,
    "a message comes again": 450,
    "torn tail at restart": 12_000,
    "resumed after a pause": 1800,
}
"""States that runs should reach now and then, and after how many runs without one of them something is wrong: a million
to one, as often as they are reached today."""


def check(verdict: Verdict) -> None:
    again = f"holdfast simulate --seed {verdict.seed} --steps {verdict.steps} --shrink --save-plan failing.json"
    assert verdict.ok, "\n".join([f"{verdict.rule}: {verdict.what}", *verdict.last[-30:], f"again: {again}"])


@pytest.mark.parametrize("seed", [*range(10), 2_583_897_170])
def test_a_seed_keeps_every_promise(seed: int) -> None:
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
def test_fresh_seeds_keep_every_promise(part: int) -> None:
    runs = 0
    reached: Counter[str] = Counter()
    for seed in fresh_seeds(part):
        verdict = run(draw_plan(seed, STEPS))
        check(verdict)
        reached.update(verdict.milestones.keys())
        runs += 1
    print(f"{runs} seeds up to {seed}: every promise was kept; runs that reached", dict(reached))
    missing = [state for state, enough in SOMETIMES.items() if runs >= enough and not reached[state]]
    assert not missing, f"never reached in {runs} runs: {missing}"
