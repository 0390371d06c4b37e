"""Nobody notices a restart, an upgrade or a release, and a crashing release loses and doubles nothing."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.system.production.drill import drill
from tests.system.production.shape import PREVIOUS_RELEASE


@pytest.mark.slow(60)
def test_a_restart_a_release_and_an_undone_crashing_release_fail_no_call(tmp_path: Path) -> None:
    with drill(tmp_path) as played:
        played.shape.restart_node(0)
        played.release()
        played.wait_until_served()
        played.release_crashing_code(crashes=1)
        played.undo()
        played.wait_until_served()


@pytest.mark.long
@pytest.mark.slow(300)
@pytest.mark.timeout(1_200)
def test_an_upgrade_a_rolling_restart_five_releases_and_undone_crashing_ones_need_no_operator(tmp_path: Path) -> None:
    with drill(tmp_path, PREVIOUS_RELEASE) as played:
        played.upgrade()
        played.wait_until_served()
        played.shape.restart_nodes()
        for _ in range(5):
            played.release()
            played.wait_until_served()
        for after_rollout in (False, True):
            played.release_crashing_code(crashes=8, after_rollout=after_rollout)
            played.undo()
            played.wait_until_served()
