"""A storm with a few faults, or with each fault once. ``python -m tests.system.cluster`` runs longer ones."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.durations import short_and_long
from tests.system.cluster.storm import distinct_faults, storm

SECONDS_MAX = 500.0


@pytest.mark.slow(30)
@pytest.mark.timeout(600)
@short_and_long("faults_max", 4, None)
def test_the_guarantees_hold_under_random_faults(tmp_path: Path, faults_max: int | None, seed: int) -> None:
    print(f"history, logs and data are in {tmp_path}")
    violations = storm(
        tmp_path, seed, distinct_faults(faults_max), fault_seconds_max=1.0, seconds_max=SECONDS_MAX, report=print
    )
    assert not violations, "\n".join(violations[:30])
