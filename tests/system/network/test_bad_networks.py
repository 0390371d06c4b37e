"""A cluster under narrow links, loss, an MTU hole, flapping and a dead name server. See scenarios.py."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.harness.processes import ROOT
from tests.skips import needs_privileges
from tests.system.network.lab import sandbox

pytestmark = [
    pytest.mark.long,
    pytest.mark.slow(600),
    pytest.mark.timeout(1_800),
    pytest.mark.needs("bwrap", "ip", "nft", "ss", "tc"),
]


def play(directory: Path, *options: str) -> int:
    """Play all scenarios, and return the exit code. The findings are in the captured output."""
    if os.geteuid() != 0 or subprocess.call([*sandbox(directory), "true"]) != 0:
        needs_privileges("creating network namespaces needs root")
    return subprocess.call([sys.executable, "-m", "tests.system.network", directory / "run", *options], cwd=ROOT)


def test_calls_progress_and_only_the_steps_of_a_lost_worker_run_again(tmp_path: Path) -> None:
    assert play(tmp_path) == 0


@pytest.mark.needs("git history")
def test_replicas_stay_equal_and_no_call_is_lost_beside_a_node_of_0_7_0(tmp_path: Path) -> None:
    assert play(tmp_path, "--mixed") == 0
