"""A seed always gives the same run, in any process and under any hash seed."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest
from msgspec.structs import replace

from holdfast_partition_processor.simulation.plan import decode_plan, encode_plan
from holdfast_partition_processor.simulation.plan_generator import draw_plan
from holdfast_partition_processor.simulation.world import run


def output(*arguments: str, hash_seed: str) -> bytes:
    program = "from holdfast_cluster.cli.main import main; main()"
    command = [sys.executable, "-c", program, "simulate", *arguments]
    environment = {**os.environ, "PYTHONHASHSEED": hash_seed}
    return subprocess.run(command, env=environment, capture_output=True, check=True).stdout


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("form", [(), ("--json",)])
@pytest.mark.sampled(2)
def test_a_seed_prints_the_same_under_any_hash_seed(form: tuple[str, ...]) -> None:
    arguments = ("--seed", "7", "--runs", "2", "--steps", "100", *form)
    first, second = output(*arguments, hash_seed="1"), output(*arguments, hash_seed="2")
    assert first == second
    assert b"hash" in first or b"digest" in first


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.slow
@pytest.mark.sampled(3)
def test_an_encoded_and_decoded_plan_gives_the_same_run(seed: int) -> None:
    plan = draw_plan(seed, 100)
    again = decode_plan(encode_plan(plan))
    assert again == plan
    assert run(again) == run(plan)


@pytest.mark.slow
def test_different_seeds_give_different_runs() -> None:
    assert len({run(draw_plan(seed, 50)).digest for seed in range(5)}) == 5


def test_removing_a_late_fault_does_not_change_earlier_events() -> None:
    """Shrinking depends on this: removing a fault must not change the other random choices."""
    plan = draw_plan(4, 100)
    assert plan.faults
    last = plan.faults[-1].at
    cut = replace(plan, faults=plan.faults[:-1], work=())
    whole = replace(plan, work=())
    short = int(last / 0.05) - 1
    assert run(replace(cut, steps=short)).digest == run(replace(whole, steps=short)).digest
