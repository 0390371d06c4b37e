"""A node sends few messages besides those that replicate entries, and its followers still learn of commits soon."""

from __future__ import annotations

import pytest

from holdfast_log.network.messages import Content, DiskMessage, NodeHeartbeat, Parcel
from holdfast_log.raft.message import Append, Heartbeat
from tests.log.cluster import OPTIONS, Cluster
from tests.log.node.test_bad_disks import slow_down, started, write_for

TICK_SECONDS = OPTIONS.tick_seconds
TRAVEL_SECONDS = 0.0005


def record_messages(cluster: Cluster, sender: str, receiver: str) -> list[tuple[float, Content]]:
    """Return a list that grows by each message between the two nodes, with its time."""
    sent: list[tuple[float, Content]] = []

    def fate(source: str, to: str, parcel: Parcel) -> tuple[float]:
        if (source, to) == (sender, receiver):
            sent.append((cluster.time.now(), parcel.message))
        return (TRAVEL_SECONDS,)

    cluster.network.fate = fate
    return sent


def commit_in_each_tick(cluster: Cluster, ticks: int) -> None:
    for _ in range(ticks):
        cluster.nodes["a"].group().propose(b"x")
        cluster.run(TICK_SECONDS)


def test_groups_that_woke_up_in_different_ticks_send_their_heartbeats_together() -> None:
    cluster = started(partitions=4)
    for partition in (0, 3):
        assert cluster.nodes["a"].group(partition).raft.quiescent
        cluster.nodes["a"].group(partition).propose(b"x")
        cluster.run(TICK_SECONDS)
    sent = record_messages(cluster, "a", "b")
    write_for(cluster, 1.0)
    times = [at for at, message in sent if isinstance(message, Heartbeat)]
    times += [at for at, message in sent if isinstance(message, NodeHeartbeat) for _ in message.led]
    assert (len(times), len(set(times))) == (20, 10)


def test_a_busy_group_sends_no_appends_without_entries() -> None:
    cluster = started()
    commit_in_each_tick(cluster, 3)
    sent = record_messages(cluster, "a", "b")
    commit_in_each_tick(cluster, 20)
    assert [len(message.entries) for _, message in sent if isinstance(message, Append)] == [1] * 20


@pytest.mark.parametrize("pause_ticks", [0, 1])
@pytest.mark.parametrize(("busy_ticks", "ticks_max"), [(0, 1), (5, 2)])
def test_followers_deliver_the_last_entry_soon(pause_ticks: int, busy_ticks: int, ticks_max: int) -> None:
    cluster = started()
    cluster.run(pause_ticks * TICK_SECONDS)
    commit_in_each_tick(cluster, busy_ticks)
    cluster.propose(b"last")
    cluster.run(ticks_max * TICK_SECONDS + TRAVEL_SECONDS)
    assert [payloads[-1] for payloads in cluster.payloads().values()] == [b"last"] * 3


def test_a_healthy_disk_whose_speed_varies_is_reported_once_a_second() -> None:
    cluster = started()
    sent = record_messages(cluster, "a", "b")
    for seconds in (0.012, 0.001) * 3:
        slow_down(cluster, "a", seconds)
        write_for(cluster, 2.0)
    reported_ms = [message.report.sync_ms for _, message in sent if isinstance(message, DiskMessage)]
    assert len(reported_ms) <= 12
    assert max(reported_ms) >= 2 * min(reported_ms)


def test_notes_on_peers_join_the_flushes_of_entries() -> None:
    cluster = started()
    log = cluster.nodes["a"].log
    flushes = log.flushes
    for _ in range(8):
        cluster.propose(b"x")
        cluster.run(0.37)
    assert log.flushes - flushes == 8
    assert log.wal.index(0).peers["b"].acked_index >= log.group(0).last_index - 2


def test_the_last_notes_of_all_groups_share_one_flush_within_a_second() -> None:
    cluster = started(partitions=4)
    log = cluster.nodes["a"].log
    for partition in (0, 3):
        cluster.propose(b"x", partition=partition)
        cluster.run(0.15)
    flushes = log.flushes
    cluster.run(0.71)
    assert log.flushes - flushes == 1
    assert all(log.wal.index(each).peers["b"].acked_index == log.group(each).last_index for each in (0, 3))
