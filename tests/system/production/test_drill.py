"""Nobody notices a restart, an upgrade or a release, and a crashing release loses and doubles nothing."""

from __future__ import annotations

import os
import time
from pathlib import Path

import pytest

from tests.system.harness.releases import PREVIOUS
from tests.system.production.drill import drill

HEALTHY_SECONDS = 60 * float(os.environ.get("HOLDFAST_DRILL_MINUTES", "3"))
SECONDS_BETWEEN_RELEASES = 45
"""Longer than the time after which a replaced version's invocations would be a trouble."""


@pytest.mark.slow(60)
@pytest.mark.long
def test_a_restart_a_release_and_an_undone_crashing_release_fail_no_call(tmp_path: Path) -> None:
    with drill(tmp_path) as played:
        played.shape.restart_node(0)
        played.wait_until_all_lead()
        with played.without_troubles(machine_may_stall=True):
            played.release()
            played.wait_until_served()
        played.release_crashing_code(crashes=1)
        played.undo()
        played.wait_until_served()


@pytest.mark.long
@pytest.mark.slow(300)
@pytest.mark.timeout(2_400)
def test_an_upgrade_a_rolling_restart_five_releases_and_undone_crashing_ones_need_no_operator(tmp_path: Path) -> None:
    with drill(tmp_path, PREVIOUS) as played:
        played.upgrade()
        played.wait_until_served()
        played.shape.restart_nodes()
        played.wait_until_all_lead()
        with played.without_troubles():
            for _ in range(5):
                played.release()
                played.wait_until_served()
        for after_rollout in (False, True):
            played.release_crashing_code(crashes=8, after_rollout=after_rollout)
            played.undo()
            played.wait_until_served()


@pytest.mark.long
@pytest.mark.slow(240)
@pytest.mark.timeout(HEALTHY_SECONDS + 900)
def test_healthy_load_with_releases_raises_no_trouble(tmp_path: Path) -> None:
    with drill(tmp_path) as played, played.without_troubles():
        deadline = time.monotonic() + HEALTHY_SECONDS
        while time.monotonic() < deadline:
            played.release()
            played.wait_until_served()
            time.sleep(SECONDS_BETWEEN_RELEASES)
