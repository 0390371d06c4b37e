"""Fixed seeds of the programs in `holding`. ``HOLDFAST_SEED`` chooses others."""

from __future__ import annotations

import logging
import os
from collections import Counter

import pytest

from tests.durations import short_and_long
from tests.programs.holding import run_seed
from tests.programs.pairs.rig import Rig
from tests.programs.repartition.rig import DividingRig

FIRST_SEED = int(os.environ.get("HOLDFAST_SEED", "1"))


@pytest.mark.slow
@pytest.mark.timeout(1_200)
@pytest.mark.parametrize("kind", [Rig, DividingRig], ids=["restarts", "restores"])
@short_and_long("seeds", 4, 100)
def test_no_index_is_shared_and_every_permit_comes_back(kind: type[Rig], seeds: int, caplog) -> None:
    caplog.set_level(logging.CRITICAL, "holdfast")
    met: Counter[str] = Counter()
    for seed in range(FIRST_SEED, FIRST_SEED + seeds):
        violations, actions = run_seed(seed, kind)
        assert not violations, f"HOLDFAST_SEED={seed}"
        met += actions
    assert met.keys() >= {"cancel", "kill", "checkpoint", "deploy", "app", "node"}
