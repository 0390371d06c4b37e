"""An idle log stops writing: it rewrites a segment only if that gains space, and a note only if it has changed."""

from __future__ import annotations

import pytest

from tests.log.cluster import Cluster, with_options


def written(groups: int) -> Cluster:
    """Return a node whose small segments each hold a few live entries, and repeat the state of all groups."""
    cluster = Cluster("a", partitions=groups, options=with_options(segment_bytes=4096, rewrite_segments_behind=1))
    for _ in range(30):
        cluster.propose(b"x")
    cluster.run(0.5)
    return cluster


@pytest.mark.parametrize("groups", [1, 20, 24, 32])
def test_rewriting_ends_however_much_of_a_segment_the_repeated_state_takes(groups: int) -> None:
    cluster = written(groups)
    flushes = cluster.nodes["a"].log.flushes
    cluster.run(0.2)
    assert cluster.nodes["a"].log.flushes == flushes


def test_sparse_segments_are_merged() -> None:
    assert written(groups=1).nodes["a"].log.wal.segment_count <= 3


def test_an_idle_learner_causes_no_writes() -> None:
    cluster = Cluster()
    leader = cluster.nodes[cluster.elect()]
    leader.group().change_members("ab", "c")
    cluster.run(3.0)
    flushes = leader.log.flushes
    cluster.run(3.0)
    assert leader.log.flushes == flushes
