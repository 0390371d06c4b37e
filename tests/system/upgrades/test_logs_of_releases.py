"""Tests of upgrades judge all that this release logs, and nothing that an earlier one does."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from benchmarks.harness.processes import Process
from tests.system.harness.releases import PREVIOUS, environment_of, unexpected_tracebacks
from tests.waiting import eventually

FAILING = "import os; print('2026-01-01 ERROR Zoë failed', flush=True); raise OSError(os.environ['RUN'])"


@pytest.mark.needs("git history")
def test_only_the_tracebacks_of_this_release_count_while_a_process_goes_back_and_forth(tmp_path: Path) -> None:
    previous = environment_of(PREVIOUS, tmp_path)
    process = Process("node", [sys.executable, "-S", "-c", FAILING], tmp_path / "node.log")
    runs = {"old": previous, "upgraded": {}, "back": previous, "forward": {"PYTHONPATH": "."}, "last": previous}
    for name, release in runs.items():
        process.environment = {**release, "RUN": name}
        process.start()
        eventually(lambda: not process.is_alive(), "the process ends")
    assert [each.split()[-1] for each in unexpected_tracebacks(process)] == ["upgraded", "forward"]
