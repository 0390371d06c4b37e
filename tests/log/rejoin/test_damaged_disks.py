"""In a cluster, a damaged WAL is detected, set aside and rebuilt from the other nodes."""

from __future__ import annotations

import pytest

from holdfast_log import WalCorrupted
from holdfast_log.raft.options import RaftOptions
from holdfast_log.simulated_disk import SimulatedDisk
from tests.log.cluster import Cluster, other_than, settle_membership, settled, with_options


def flip_in_the_middle(disk: SimulatedDisk) -> str:
    """Flip a bit in the first entry of the oldest segment, and return the segment's path."""
    path = min(path for path in disk.paths() if path.endswith(".segment"))
    disk.flip(path, 512 + 32 + 40)
    return path


def test_a_flipped_bit_is_noticed_at_the_start_and_the_node_is_rebuilt(caplog: pytest.LogCaptureFixture) -> None:
    cluster = settled()
    damaged = other_than(cluster, cluster.elect())
    cluster.crash(damaged)
    path = flip_in_the_middle(cluster.disks[damaged])
    node = cluster.start(damaged)
    assert node.group().trust.flagged
    [message] = [record.getMessage() for record in caplog.records if "is damaged at offset" in record.getMessage()]
    assert path in message
    assert "/data/journal.damaged-1" in message
    settle_membership(cluster)
    cluster.settle()
    assert len(set(map(tuple, cluster.payloads().values()))) == 1
    assert path.replace("/journal/", "/journal.damaged-1/") in cluster.disks[damaged].paths()
    cluster.restart(damaged)
    settle_membership(cluster)


def test_a_flipped_bit_found_at_run_time_stops_the_node() -> None:
    """A returning follower makes the leader read old entries from its WAL."""
    cluster = Cluster(options=with_options(raft=RaftOptions(tail_bytes_max=1000)))
    leader = cluster.elect()
    away = other_than(cluster, leader)
    cluster.crash(away)
    for _ in range(20):
        cluster.propose(bytes(900))
    node = cluster.nodes[leader]
    [place] = node.log.wal.locate(0, 10, 11, 1)
    cluster.disks[leader].flip(place.segment.path, place.offset + 100)
    cluster.start(away)
    assert cluster.time.run_until(lambda: bool(node.failures), 10.0)
    assert "is damaged at offset" in str(node.failures[0])
    cluster.crash(leader)
    cluster.start(leader)
    settle_membership(cluster)
    cluster.settle()
    assert len(set(map(tuple, cluster.payloads().values()))) == 1


def test_a_deleted_wal_is_rebuilt_under_the_remaining_tables() -> None:
    cluster = settled()
    lost = other_than(cluster, cluster.elect())
    applied = cluster.nodes[lost].tables[0].write_back()
    cluster.crash(lost)
    disk = cluster.disks[lost]
    for path in disk.paths():
        if "/journal/" in path:
            disk.unlink(path)
    node = cluster.start(lost)
    assert node.group().trust.flagged
    assert node.tables[0].applied_index == applied
    cluster.propose(b"more")
    settle_membership(cluster)
    cluster.settle()
    assert len(set(map(tuple, cluster.payloads().values()))) == 1


def test_a_single_node_refuses_to_start_on_a_damaged_wal() -> None:
    cluster = Cluster(names="a")
    cluster.propose(b"one", b"two")
    cluster.crash("a")
    path = flip_in_the_middle(cluster.disks["a"])
    with pytest.raises(WalCorrupted, match=f"{path} is damaged at offset"):
        cluster.start("a")
