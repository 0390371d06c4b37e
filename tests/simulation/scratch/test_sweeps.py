"""Sweeps between any two events lose nothing and leave nothing, and do not without each of their guards."""

from collections import Counter

import pytest

from holdfast._blobs.transfer import Access
from holdfast_cluster.core.backup import horizon
from holdfast_cluster.programs.blobs import sweep
from holdfast_partition_processor.machine.retention import scratch
from tests.simulation.scratch.world import Violation, World

EVENTS = 120


GUARDS = {
    "callees inherit the claim": (scratch, "passed_on", lambda row, target: "", "refused"),
    "only a claimant reads": (Access, "_check_claim", lambda self, name: None, "lost"),
    "two looks a day apart": (sweep, "LOOKS_APART_MS", 0, "lost"),
    "the oldest snapshot": (horizon, "restore_horizon_ms", lambda now_ms, *_: now_ms, "lost"),
    "other histories stay": (sweep.Sweep, "_swept_histories", lambda self, look: range(2**63), "lost"),
    "calls in an outbox": (scratch, "_claims_in_outbox", lambda storage: (), "lost|missed"),
    "claims that move": (
        scratch,
        "unclaimed",
        lambda folders, first, second: [each for each in folders if not any(each in one.claimants for one in first)],
        "missed",
    ),
    "claims that are not durable yet": (scratch, "_future_claimant", lambda storage, folder: None, "lost"),
    "a purge releases the claim": (scratch, "release", lambda context, row: None, "leaked"),
}


def search(seeds):
    happened = Counter()
    for seed in range(seeds):
        print("seed", seed)
        world = World(seed)
        world.run(EVENTS)
        happened += world.happened
    return happened


@pytest.mark.parametrize("seeds", [pytest.param(12, marks=pytest.mark.slow), pytest.param(300, marks=pytest.mark.long)])
def test_no_permitted_read_misses_and_no_file_stays(seeds):
    assert set(search(seeds)) == {
        "deleted",
        "reset",
        "restarted",
        "checkpointed",
        "delayed",
        "failure handler",
        "started run",
        "repartitioned",
    }


@pytest.mark.long
@pytest.mark.parametrize("guard", GUARDS)
def test_the_simulation_fails_without_a_guard(guard, monkeypatch):
    *patch, violation = GUARDS[guard]
    monkeypatch.setattr(*patch)
    with pytest.raises(Violation, match=f"^({violation}):"):
        search(300)
