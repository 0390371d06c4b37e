"""The simulation's log checks require exactly what nodes guarantee."""

from __future__ import annotations

from types import SimpleNamespace
from typing import cast

import pytest

from holdfast_log.raft.membership import Configuration
from holdfast_log.raft.raft import Raft
from holdfast_log.record import RecordKind, ScannedRecord
from holdfast_log.simulation.durable_log import DurableEntry, DurableGroup
from holdfast_log.simulation.history import Milestones, Violation
from holdfast_log.simulation.log_checks import GroupChecks

ENTRY = DurableEntry(1, 1, RecordKind.EMPTY, 0)


def committing_leader() -> Raft:
    """Return a fake leader of three voters in term 1, whose first entry is committed."""
    log = SimpleNamespace(first_index=1, term_at=lambda index: 1)
    about = {"term": 1, "vote": "a", "is_leader": True, "commit_index": 1, "log": log}
    return cast("Raft", SimpleNamespace(**about, configuration=Configuration.of("abc")))


@pytest.mark.parametrize("was_there", [True, False])
def test_entries_on_a_lost_disk_still_count_as_acknowledged(was_there: bool) -> None:
    """The acknowledgement may still be in flight while the leader's own disk is slow."""
    disks = {name: DurableGroup() for name in "abc"}
    checks = GroupChecks(0, disks, Milestones(lambda what: None))
    for name in ("b", "c") if was_there else ("b",):
        checks.on_record(name, disks[name], ScannedRecord(0, RecordKind.EMPTY, 1, 1, b"", 0, 0, 32), 0)
        disks[name].entries.append(ENTRY)
    checks.lose_disk("c")
    disks["c"].entries = []
    if was_there:
        checks.on_step("a", committing_leader())
    else:
        with pytest.raises(Violation, match="durable only on"):
            checks.on_step("a", committing_leader())
