"""Pausing and resuming all partitions."""

from __future__ import annotations

import pytest

from holdfast_cluster.admin.cluster.pause import set_cluster_paused
from holdfast_cluster.core.routing.admin_error import Unavailable
from holdfast_log.types import NotLeader
from tests.cluster.admin.conftest import MemoryNode


async def test_a_resume_names_the_partitions_that_it_missed_and_can_be_repeated(node: MemoryNode) -> None:
    assert list((await set_cluster_paused(node, paused=True)).changed) == [0, 1]
    node.partitions[0].refuse = NotLeader(0, None)
    with pytest.raises(Unavailable, match=r"1 of 2 partitions are resumed.*\(0\)"):
        await set_cluster_paused(node, paused=False)
    assert [each.paused_since_ms is None for each in node.partitions.values()] == [False, True]
    node.partitions[0].refuse = None
    assert list((await set_cluster_paused(node, paused=False)).changed) == [0]
    assert list((await set_cluster_paused(node, paused=False)).changed) == []
