"""Runs a few seeds. `python -m tests.programs` runs more, and can start at a seed that failed."""

from __future__ import annotations

import os

import pytest

from tests.programs.engine_run import run_seed

FIRST_SEED = int(os.environ.get("HOLDFAST_SEED", "1"))
SEEDS = 3


@pytest.mark.parametrize("seed", range(FIRST_SEED, FIRST_SEED + SEEDS))
@pytest.mark.slow
@pytest.mark.sampled(3)
async def test_results_and_final_state_match_the_model(seed: int) -> None:
    await run_seed(seed)
