"""Members that need trimmed entries receive a snapshot while the group keeps running, under various faults."""

from __future__ import annotations

import random

import pytest
from msgspec.structs import replace

from holdfast_log.network.messages import CHUNK_BYTES, FetchSnapshot, Parcel, SnapshotChunk
from holdfast_log.raft.message import Append
from holdfast_log.simulated_disk import keep_some_sectors
from tests.log.cluster import Cluster, other_than, with_options

OPTIONS = with_options(tail_entries_max=5, segment_bytes=128 * 1024)
LARGE = random.Random(3).randbytes(40_000)


def lagging_follower(cluster: Cluster, *, entries: int = 40) -> tuple[str, str]:
    """Crash one follower, and let the others append and trim past it. Return the leader and that follower."""
    cluster.propose(b"before")
    leader = cluster.elect()
    away = next(name for name in cluster.names if name != leader)
    cluster.crash(away)
    for number in range(entries):
        cluster.propose(b"%d " % number + LARGE)
    trim(cluster)
    return leader, away


def trim(cluster: Cluster) -> None:
    cluster.settle()
    for node in cluster.nodes.values():
        node.group().trim(node.tables[0].write_back())
    cluster.propose(b"after the trim")
    cluster.settle()
    assert all(node.group().first_index > 10 for node in cluster.nodes.values())


def test_a_lagging_member_installs_a_snapshot_while_the_group_accepts_writes() -> None:
    cluster = Cluster(options=OPTIONS)
    leader, away = lagging_follower(cluster)
    node = cluster.start(away)
    while not node.tables[0].installed:
        cluster.propose(b"more")
    cluster.settle()
    assert cluster.payloads()[away] == cluster.payloads()[leader]
    assert len(node.tables[0].installed) == 1
    cluster.restart(away)
    cluster.settle()
    assert cluster.payloads()[away] == cluster.payloads()[leader]


def test_one_snapshot_suffices_although_the_log_is_trimmed_continuously() -> None:
    cluster = Cluster(options=OPTIONS)
    _, away = lagging_follower(cluster)
    node = cluster.start(away)
    cluster.network.fate = lambda sender, to, parcel: (0.02 if isinstance(parcel.message, SnapshotChunk) else 0.0005,)
    for _ in range(100):
        cluster.propose(*[b"more"] * 10)
        for each in cluster.nodes.values():
            each.group().trim(each.tables[0].write_back())
    assert len(node.tables[0].installed) == 1
    assert all(each.group().first_index > 900 for each in cluster.nodes.values()), "trimming has resumed"


def test_entries_after_a_snapshot_are_retained_for_a_slow_member() -> None:
    cluster = Cluster(options=OPTIONS)
    _, away = lagging_follower(cluster)
    node = cluster.start(away)
    cluster.until(lambda: bool(node.tables[0].installed))

    def slow(sender: str, to: str, parcel: Parcel) -> tuple[float, ...]:
        return () if to == away and isinstance(parcel.message, Append) else (0.0005,)

    cluster.network.fate = slow
    for _ in range(80):  # longer than the snapshot file is retained
        cluster.propose(b"more")
        cluster.run(1.0)
        for each in cluster.nodes.values():
            each.group().trim(each.tables[0].write_back())
    cluster.network.fate = lambda sender, to, parcel: (0.0005,)
    cluster.settle()
    assert len(node.tables[0].installed) == 1


def test_trim_now_retains_no_tail_is_durable_and_lets_absent_members_catch_up() -> None:
    cluster = Cluster()  # the default limits would retain the whole log
    for number in range(3):
        cluster.propose(b"%d" % number)
    leader = cluster.elect()
    away, stays = (name for name in cluster.names if name != leader)
    cluster.crash(away)
    cluster.propose(b"what it lacks")
    cluster.settle()
    for name in (leader, stays):
        replica = cluster.nodes[name].group()
        size, last = cluster.nodes[name].log.wal.index(0).bytes, replica.last_index
        assert replica.trim_now(cluster.nodes[name].tables[0].write_back() + 100) == size > 0
        cluster.until(lambda replica=replica, last=last: replica.first_index == last + 1)  # type: ignore[misc]
        assert replica.trim_now(last) == 0
    cluster.restart(stays)
    assert cluster.nodes[stays].group().first_index == last + 1
    cluster.start(away)
    cluster.propose(b"more")
    cluster.settle()
    assert cluster.payloads()[away] == cluster.payloads()[leader]


def test_a_crash_after_installing_does_not_commit_stale_entries() -> None:
    """The tables have the snapshot, but the WAL still ends with entries that this node proposed while isolated."""
    cluster = Cluster(options=OPTIONS)
    cluster.propose(b"before")
    deposed = cluster.elect()
    cluster.network.isolate(deposed)
    for number in range(100):
        cluster.nodes[deposed].group().propose(b"lost %d" % number)
    cluster.run(3.0)
    for number in range(40):
        cluster.propose(b"%d" % number)
    cluster.run(0.2)
    for name in cluster.names:
        cluster.nodes[name].group().trim(cluster.nodes[name].tables[0].write_back())
    cluster.propose(b"after the trim")
    cluster.network.heal()
    cluster.until(lambda: bool(cluster.nodes[deposed].tables[0].installed))
    [installed] = cluster.nodes[deposed].tables[0].installed
    cluster.restart(deposed)
    assert cluster.nodes[deposed].log.wal.index(0).last > installed
    cluster.propose(b"more")
    cluster.settle()
    assert len(set(map(tuple, cluster.payloads().values()))) == 1


def test_a_crash_before_the_install_marker_is_removed_skips_no_later_entries() -> None:
    """The worker is busy with other groups, while entries after the snapshot are committed and durable."""
    cluster = Cluster(options=OPTIONS)
    _, away = lagging_follower(cluster)
    node = cluster.start(away)
    cluster.until(lambda: bool(node.tables[0].installed))
    [installed] = node.tables[0].installed
    cluster.time.job_seconds = lambda worker: 60.0 if worker == "snapshots" else 0.001
    cluster.propose(b"behind it")
    cluster.propose(b"and more")
    cluster.settle()
    cluster.time.job_seconds = lambda worker: 0.001
    node = cluster.restart(away)
    assert node.log.wal.index(0).commit > installed
    cluster.propose(b"more")
    cluster.settle()
    assert len(set(map(tuple, cluster.payloads().values()))) == 1


def test_trim_now_does_nothing_before_the_wal_records_the_snapshot() -> None:
    """The WAL's entry at that index is missing, or was never committed."""
    cluster = Cluster(options=OPTIONS)
    _, away = lagging_follower(cluster)
    node = cluster.start(away)
    cluster.until(lambda: bool(node.tables[0].installed))
    [installed] = node.tables[0].installed
    assert node.log.wal.index(0).last < installed
    assert node.group().trim_now(installed) == 0
    cluster.settle()


def test_installation_is_durable_and_leaves_no_files() -> None:
    cluster = Cluster(options=OPTIONS)
    _, away = lagging_follower(cluster)
    node = cluster.start(away)
    cluster.settle()
    cluster.run(1.0)
    assert [path for path in cluster.disks[away].paths() if "/snapshots/" in path] == []
    index = node.log.wal.index(0)
    [installed] = node.tables[0].installed
    assert index.first == installed + 1
    assert index.membership_at(installed) != b""


def test_an_unused_snapshot_file_is_removed_after_a_timeout() -> None:
    cluster = Cluster(options=OPTIONS)
    leader, away = lagging_follower(cluster)
    cluster.start(away)
    cluster.settle()
    assert [path for path in cluster.disks[leader].paths() if "/snapshots/" in path] != []
    cluster.run(70.0)
    assert [path for path in cluster.disks[leader].paths() if "/snapshots/" in path] == []


def test_the_partial_file_of_a_failed_snapshot_is_removed(caplog: pytest.LogCaptureFixture) -> None:
    """Otherwise a disk that the snapshot filled would stay full."""
    cluster = Cluster(options=OPTIONS)
    leader, away = lagging_follower(cluster)
    cluster.nodes[leader].tables[0].fails_to_copy = OSError(28, "No space left on device")
    cluster.start(away)
    for _ in range(3):
        cluster.propose(b"more")
        cluster.run(1.0)
    assert "taking a snapshot failed" in caplog.text
    cluster.crash(away)
    cluster.run(1.0)
    assert [path for path in cluster.disks[leader].paths() if "/snapshots/" in path] == []


@pytest.mark.parametrize("seed", range(12))
@pytest.mark.slow
def test_snapshot_transfer_survives_random_crashes_of_either_side(seed: int) -> None:
    rng = random.Random(seed)
    cluster = Cluster(options=OPTIONS, seed=seed)
    _, away = lagging_follower(cluster, entries=25)
    cluster.start(away)
    for _ in range(12):
        cluster.run(rng.random() * 0.4)
        victim = rng.choice([away, away, cluster.leader() or away])
        cluster.crash(victim, keep_some_sectors(rng))
        cluster.start(victim)
        cluster.propose(b"more")
    cluster.settle()
    assert len(set(map(tuple, cluster.payloads().values()))) == 1


def test_a_fetch_resumes_after_a_lost_connection() -> None:
    cluster = Cluster(options=OPTIONS)
    leader, away = lagging_follower(cluster)
    asked: list[int] = []

    def watch(sender: str, to: str, parcel: object) -> tuple[float, ...]:
        message = parcel.message  # type: ignore[attr-defined]
        if isinstance(message, FetchSnapshot):
            asked.append(message.offset)
        return (0.0005,)

    cluster.network.fate = watch
    cluster.start(away)
    cluster.until(lambda: len(asked) >= 4)
    cluster.network.disconnect(leader, away)
    cluster.run(0.1)
    cluster.network.heal()
    cluster.settle()
    size = max(asked)
    assert size >= 4 * CHUNK_BYTES
    assert len(asked) <= size // CHUNK_BYTES + 8, "the download did not restart"


def test_partial_downloads_of_obsolete_snapshots_are_removed() -> None:
    """Each leader takes its own snapshot. If all partial files stayed, they would eventually fill the disk."""
    cluster = Cluster(options=OPTIONS)
    leader, away = lagging_follower(cluster)
    cluster.network.fate = lambda sender, to, parcel: () if isinstance(parcel.message, SnapshotChunk) else (0.0005,)
    cluster.start(away)

    def parts() -> list[str]:
        return [path for path in cluster.disks[away].paths() if "/incoming-" in path]

    cluster.until(lambda: bool(parts()))
    [first] = parts()
    cluster.propose(b"more")
    cluster.run(0.2)  # let the next leader receive the entry
    cluster.nodes[leader].group().transfer_leadership(other_than(cluster, leader, away))
    cluster.until(lambda: cluster.leader() not in (None, leader))
    cluster.until(lambda: parts() not in ([], [first]))
    cluster.run(0.1)
    assert len(parts()) == 1
    cluster.network.fate = lambda sender, to, parcel: (0.0005,)
    cluster.settle()


def test_snapshot_transfer_works_through_the_wire_codec() -> None:
    cluster = Cluster(options=OPTIONS)
    cluster.network.through_codec = lambda: True
    leader, away = lagging_follower(cluster, entries=25)
    cluster.start(away)
    cluster.settle()
    assert cluster.payloads()[away] == cluster.payloads()[leader]


def test_a_failed_installation_keeps_the_old_state_and_is_retried_with_back_off(
    caplog: pytest.LogCaptureFixture,
) -> None:
    cluster = Cluster(options=OPTIONS)
    _, away = lagging_follower(cluster)
    node = cluster.start(away)
    node.tables[0].fails_to_install = OSError(28, "No space left on device")
    cluster.run(7.0)
    assert b"after the trim" not in node.tables[0].payloads
    assert 3 <= len([record for record in caplog.records if "is not installed" in record.getMessage()]) <= 4
    node.tables[0].fails_to_install = None
    cluster.settle()
    assert len(node.tables[0].installed) == 1


def test_a_snapshot_that_does_not_fit_is_not_downloaded(caplog: pytest.LogCaptureFixture) -> None:
    """The node's other groups need the remaining space."""
    cluster = Cluster(options=OPTIONS)
    _, away = lagging_follower(cluster)
    disk = cluster.disks[away]
    disk.capacity_bytes = disk.used_bytes() + 1_000_000
    node = cluster.start(away)
    cluster.run(10.0)
    assert disk.free_bytes("/") > 500_000
    assert node.log.full is None
    assert "bytes are free" in caplog.text
    disk.capacity_bytes += 10_000_000
    cluster.settle()
    assert len(node.tables[0].installed) == 1


def test_a_slightly_lagging_member_catches_up_from_the_retained_tail() -> None:
    cluster = Cluster(options=replace(OPTIONS, tail_entries_max=1000))
    cluster.propose(b"before")
    leader = cluster.elect()
    away = next(name for name in cluster.names if name != leader)
    cluster.crash(away)
    for number in range(30):
        cluster.propose(b"%d" % number)
    for node in cluster.nodes.values():
        node.group().trim(node.tables[0].write_back())
    cluster.propose(b"after")
    assert cluster.nodes[leader].group().first_index == 1
    cluster.start(away)
    cluster.settle()
    assert cluster.nodes[away].tables[0].installed == []


def test_a_member_can_install_successive_snapshots() -> None:
    cluster = Cluster(options=OPTIONS)
    leader, away = lagging_follower(cluster)
    for _ in range(2):
        node = cluster.start(away)
        cluster.settle()
        assert len(node.tables[0].installed) == 1
        node.tables[0].write_back()
        cluster.crash(away)
        for number in range(40):
            cluster.propose(b"%d " % number + LARGE)
        trim(cluster)
    cluster.start(away)
    cluster.settle()
    assert cluster.payloads()[away] == cluster.payloads()[leader]
