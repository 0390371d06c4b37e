"""However narrow the links are, snapshots and entries cross them about once."""

from __future__ import annotations

from itertools import permutations

import pytest
from msgspec.structs import replace

from holdfast_log.network.messages import FetchSnapshot, SnapshotChunk
from holdfast_log.network.transport_memory import NarrowLink
from holdfast_log.node.snapshot_window import TIMEOUT_TICKS
from tests.log.cluster import RAFT, Cluster, with_options

MB, MBIT = 1_000_000, 125_000
ENTRY = bytes(250_000)
OPTIONS = with_options(segment_bytes=4 * MB, tail_entries_max=5, raft=replace(RAFT, link_bytes_max=2 * MB))


class Rebuild:
    """Node a leads all groups, and node c starts on an empty disk behind a narrow link."""

    def __init__(self, mbit, *, partitions=4, megabytes=3, trims=True):
        self.cluster = cluster = Cluster(partitions=partitions, options=OPTIONS)
        self.groups, self.size = range(partitions), partitions * megabytes * MB
        for group in self.groups:
            cluster.settle(group)
            if (leader := cluster.elect(group)) != "a":
                cluster.nodes[leader].group(group).transfer_leadership("a")
        cluster.until(lambda: all(cluster.leader(group) == "a" for group in self.groups))
        cluster.crash("c")
        cluster.wipe("c")
        for group in self.groups:
            cluster.propose(*[ENTRY] * 4 * megabytes, partition=group)
            if trims:
                cluster.nodes["a"].group(group).trim_now(cluster.nodes["a"].tables[group].write_back())
        cluster.run(0.1)
        self.link = cluster.network.narrow["a", "c"] = NarrowLink(mbit * MBIT, queue_bytes_max=8 * MB)
        self.began, self.seconds = cluster.time.now(), self.size / (mbit * MBIT)
        self.node = cluster.start("c")

    def finish(self, meanwhile=lambda: None, *, extra_seconds=1.5):
        cluster = self.cluster
        ends = {group: cluster.nodes["a"].group(group).last_index for group in self.groups}
        while any(self.node.tables[group].applied_index < end for group, end in ends.items()):
            assert cluster.time.now() - self.began < 1.2 * self.seconds + extra_seconds, "the link is used well"
            cluster.time.run(0.5)
            meanwhile()
        cluster.check()
        assert self.link.sent_bytes < 1.2 * self.size


@pytest.mark.parametrize("mbit", [1000, 50, 5, pytest.param(0.3, marks=pytest.mark.slow)])
def test_snapshots_are_sent_once(mbit, caplog):
    Rebuild(mbit).finish()
    assert "is not installed" not in caplog.text


@pytest.mark.parametrize("mbit", [50, 10])
def test_a_log_that_exceeds_the_send_queue_is_sent_once(mbit):
    Rebuild(mbit, megabytes=6, trims=False).finish()


def test_a_fast_link_with_a_long_round_trip_is_filled():
    rebuild = Rebuild(1000, partitions=1, megabytes=24)
    rebuild.cluster.network.fate = lambda sender, to, parcel: (0.04,)
    rebuild.finish()


def test_a_rebuilt_group_is_served_promptly_while_the_others_are_fetched():
    rebuild = Rebuild(20)
    cluster, tables = rebuild.cluster, rebuild.node.tables
    cluster.until(lambda: any(each.installed for each in tables.values()))
    cluster.run(1.0)
    group = next(group for group in tables if tables[group].installed)
    cluster.propose(b"new", partition=group)
    cluster.until(lambda: b"new" in tables[group].payloads, 1.0)
    assert not all(each.installed for each in tables.values())


def test_a_download_continues_at_once_after_each_lost_connection():
    rebuild = Rebuild(40)

    def flap():
        rebuild.cluster.network.disconnect("a", "c")
        rebuild.cluster.network.heal()

    rebuild.finish(flap)


def test_a_dropped_request_is_repeated_without_a_timeout():
    rebuild = Rebuild(50, partitions=1)
    network = rebuild.cluster.network
    usual, network.fate = network.fate, lambda _, __, parcel: () if type(parcel.message) is FetchSnapshot else (0.0,)
    rebuild.cluster.run(1.0)
    network.fate = usual
    rebuild.node.transport.events.on_dropped("a", [0])
    rebuild.finish()


def test_a_request_that_is_lost_unnoticed_is_repeated_after_the_timeout():
    rebuild = Rebuild(50, partitions=1)
    network = rebuild.cluster.network
    usual, network.fate = network.fate, lambda _, __, parcel: () if type(parcel.message) is SnapshotChunk else (0.0,)
    rebuild.cluster.run(1.0)
    network.fate = usual
    rebuild.finish(extra_seconds=1 + TIMEOUT_TICKS * OPTIONS.tick_seconds)


def test_the_snapshot_of_a_lost_leader_is_given_up():
    rebuild = Rebuild(10, partitions=1)
    cluster = rebuild.cluster
    cluster.until(lambda: rebuild.link.sent_bytes > MB)
    cluster.network.fate = lambda _, __, parcel: () if type(parcel.message) is SnapshotChunk else (0.0005,)
    cluster.nodes["a"].group().transfer_leadership("b")  # It still has the whole log.
    cluster.run(1 + TIMEOUT_TICKS * OPTIONS.tick_seconds)
    before = rebuild.link.sent_bytes
    cluster.run(3 * TIMEOUT_TICKS * OPTIONS.tick_seconds)
    assert rebuild.link.sent_bytes - before < len(ENTRY)
    assert cluster.payloads()["c"] == cluster.payloads()["b"]


def test_entries_after_a_snapshot_are_retained_while_its_chunks_delay_the_heartbeats():
    rebuild = Rebuild(1, partitions=1)
    leader = rebuild.cluster.nodes["a"]

    def write_and_trim():
        rebuild.cluster.propose(b"one", b"two")
        leader.group().trim(leader.tables[0].applied_index)

    rebuild.finish(write_and_trim)
    rebuild.cluster.settle()
    assert len(rebuild.node.tables[0].installed) == 1


def test_a_probe_that_is_only_slow_does_not_carry_its_entries_again():
    cluster = Cluster(options=OPTIONS)
    cluster.settle()
    assert cluster.elect() == "a"
    link = cluster.network.narrow["a", "c"] = NarrowLink(10 * MBIT)
    cluster.network.fate = lambda sender, to, parcel: (0.4 if to == "c" else 0.0005,)
    cluster.run(1.0)
    cluster.nodes["a"].group().raft.report_unreachable("c")
    cluster.propose(ENTRY)
    cluster.settle()
    assert link.sent_bytes < 2 * len(ENTRY)


def test_a_member_without_room_is_offered_a_newer_snapshot(monkeypatch):
    monkeypatch.setattr("holdfast_log.node.snapshots.IDLE_TICKS_MAX", 20)
    rebuild = Rebuild(1000, partitions=1, megabytes=1)
    cluster, tables = rebuild.cluster, rebuild.node.tables[0]
    disk = cluster.disks["c"]
    disk.capacity_bytes = disk.used_bytes() + MB // 2
    cluster.run(1.0)
    cluster.propose(b"purge")
    index = cluster.nodes["a"].group().last_index
    cluster.run(8.0)
    disk.capacity_bytes += 100 * MB
    cluster.settle()
    assert tables.installed == [index]


def cluster_with_large_entry(narrow_nodes):
    """Each node leads a group, and an entry of node a needs 8 s to cross a link of the ``narrow_nodes``."""
    cluster = Cluster(partitions=3, options=OPTIONS)
    cluster.run(2.0)
    for link in permutations(cluster.names, 2):
        if set(link) & set(narrow_nodes):
            cluster.network.narrow[link] = NarrowLink(MBIT)
    cluster.nodes["a"].group(0).propose(bytes(MB))
    return cluster


def test_a_leader_that_alone_has_narrow_links_is_replaced():
    cluster = cluster_with_large_entry("a")
    cluster.until(lambda: cluster.leader() in ("b", "c"), 1.5)


def test_if_all_links_are_narrow_the_second_leader_delivers_the_entry():
    cluster = cluster_with_large_entry("abc")
    cluster.until(lambda: cluster.leader() in ("b", "c"))
    leader = cluster.nodes[cluster.leader()].group()
    term, index = leader.propose(bytes(MB))
    cluster.until(lambda: leader.commit_index >= index, 9.0)
    assert (leader.is_leader, leader.term) == (True, term)


def test_the_last_two_voters_hold_no_election_over_a_slow_entry():
    cluster = cluster_with_large_entry("a")
    cluster.crash("c")
    cluster.run(10.0)
    assert cluster.payloads()["b"] == [bytes(MB)]
    assert [(cluster.leader(group), cluster.nodes["b"].group(group).term) for group in (0, 1)] == [("a", 1), ("b", 1)]


def test_a_leader_that_is_lost_within_a_slow_entry_is_missed_in_time():
    cluster = cluster_with_large_entry("a")
    cluster.crash("c")
    cluster.run(2.0)
    follower = cluster.nodes["b"].group()
    assert follower.leader == "a"
    cluster.network.isolate("a")
    cluster.until(lambda: follower.leader is None, 1.1)
