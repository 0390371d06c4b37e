"""Random programs do the same on this code as on the previous release. `python -m tests.system.oracle` runs more."""

from __future__ import annotations

import copy
import os
from pathlib import Path

import pytest

from tests.durations import short_and_long
from tests.system.oracle.comparison import compare_releases, differences
from tests.system.oracle.recording import record

FIRST_SEED = int(os.environ.get("HOLDFAST_SEED", "1"))


@pytest.mark.slow(10)
@short_and_long("seeds", 1, 3)
def test_results_journals_and_rows_are_those_of_the_previous_release(tmp_path: Path, seeds: int) -> None:
    found = compare_releases(tmp_path, range(FIRST_SEED, FIRST_SEED + seeds))
    assert not found, "\n\n".join(found)


@pytest.mark.slow
def test_the_comparison_notices_a_change_in_each_table(tmp_path: Path) -> None:
    recording = record(tmp_path / "node", {}, range(1, 2), 15)
    assert differences(recording, recording) == []
    columns = {"sys_invocation": "invoked_by", "sys_journal": "name", "state": "value_utf8", "sys_service": "public"}
    for table, column in columns.items():
        changed = copy.deepcopy(recording)
        changed.tables[table][-1][column] = "changed"
        assert "changed" in differences(recording, changed)[0], table
