"""Writing, reading, removing and compacting the WAL's segments."""

from __future__ import annotations

import random
from collections.abc import Iterator

import pytest

from holdfast_log import EntryKind, Trimmed, Wal, WalCorrupted
from holdfast_log.record import FLAG_MOVED, PeerNote, Record, RecordKind, peer_record
from holdfast_log.simulated_disk import SimulatedDisk, keep_first
from tests.log.support import contents, entry, open_wal, trim

SEGMENT = 8192


def remove_dead(wal: Wal) -> list[int]:
    dead = wal.take_dead()
    wal.remove(dead)
    return [segment.sequence for segment in dead]


def reopened(disk: SimulatedDisk) -> Wal:
    disk.crash()
    return open_wal(disk, segment_bytes=SEGMENT)


def before_and_after_a_crash(wal: Wal, disk: SimulatedDisk) -> Iterator[Wal]:
    yield wal
    yield reopened(disk)


def fill(wal: Wal, start: int, count: int, *, partition: int = 0, size: int = 1000) -> None:
    for index in range(start, start + count):
        wal.write([entry(index, bytes([index % 256]) * size, partition=partition)])


def test_a_flush_is_one_write_and_one_fdatasync_for_all_partitions() -> None:
    disk = SimulatedDisk()
    wal = open_wal(disk)
    before = disk.calls.copy()
    wal.write([entry(1, b"payload", partition=partition) for partition in range(20)])
    assert disk.calls - before == {"pwritev": 1, "fdatasync": 1}


def test_entries_are_read_back_with_term_index_kind_and_payload() -> None:
    disk = SimulatedDisk()
    wal = open_wal(disk, segment_bytes=SEGMENT)
    wal.write([Record(3, RecordKind.EMPTY, 7, 1), Record(3, RecordKind.NORMAL, 7, 2, b"payload")])
    for each in before_and_after_a_crash(wal, disk):
        found = each.read(3, 1, 3, 1000)
        assert [(e.term, e.index, e.kind, e.payload) for e in found] == [
            (7, 1, EntryKind.EMPTY, b""),
            (7, 2, EntryKind.NORMAL, b"payload"),
        ]


def test_a_read_stops_at_its_limit_but_returns_at_least_one() -> None:
    wal = open_wal(SimulatedDisk())
    wal.write([entry(index, bytes(100)) for index in range(1, 6)])
    assert [found.index for found in wal.read(0, 2, 6, 1)] == [2]
    assert [found.index for found in wal.read(0, 2, 6, 300)] == [2, 3]
    assert [found.index for found in wal.read(0, 2, 4, 10_000)] == [2, 3]
    assert wal.read(0, 6, 9, 10_000) == []


def test_interleaved_partitions_are_read_separately() -> None:
    rng = random.Random(7)
    disk = SimulatedDisk()
    wal = open_wal(disk, segment_bytes=SEGMENT)
    written: dict[int, list[bytes]] = {0: [], 1: [], 2: []}
    for _ in range(40):
        records = []
        for partition in rng.choices((0, 1, 2), k=3):
            written[partition].append(rng.randbytes(rng.randrange(400)))
            records.append(entry(len(written[partition]), written[partition][-1], partition=partition))
        wal.write(records)
    for each in before_and_after_a_crash(wal, disk):
        assert {partition: contents(each, partition) for partition in written} == written


def test_damage_is_detected_when_an_entry_is_read() -> None:
    disk = SimulatedDisk()
    wal = open_wal(disk)
    flush = wal.write([entry(1, b"payload")])
    disk.flip(flush.segment.path, flush.offset + 32 + 32 + 3)
    with pytest.raises(WalCorrupted, match="entry 1 of partition 0") as caught:
        wal.read(0, 1, 2, 1000)
    assert caught.value.offset == flush.offset + 32


def test_trimmed_entries_stay_trimmed_after_a_crash() -> None:
    disk = SimulatedDisk()
    wal = open_wal(disk, segment_bytes=SEGMENT)
    fill(wal, 1, 3)
    wal.write([trim(2)])
    for each in before_and_after_a_crash(wal, disk):
        assert (each.index(0).first, each.index(0).last) == (3, 3)
        with pytest.raises(Trimmed, match="index 2 was trimmed, the log starts at 3"):
            each.read(0, 2, 4, 1000)


def test_replacing_an_entry_truncates_the_entries_after_it() -> None:
    disk = SimulatedDisk()
    wal = open_wal(disk, segment_bytes=SEGMENT)
    wal.write([entry(index, b"old", term=1) for index in range(1, 6)])
    wal.write([entry(3, b"new", term=2)])
    for each in before_and_after_a_crash(wal, disk):
        assert contents(each) == [b"old", b"old", b"new"]


def test_dead_segments_are_removed_and_live_entries_survive_a_crash() -> None:
    disk = SimulatedDisk()
    wal = open_wal(disk, segment_bytes=SEGMENT)
    fill(wal, 1, 20)
    kept = contents(wal)[11:]
    assert remove_dead(wal) == []
    wal.write([trim(11)])
    assert remove_dead(wal) == [1, 2]  # five entries each
    used = disk.used_bytes()
    wal = reopened(disk)
    assert contents(wal) == kept
    assert disk.used_bytes() == used
    wal.write([trim(20), Record(0, RecordKind.HARD_STATE, 4, 20, b"node-1")])
    assert wal.segment_count > 1
    remove_dead(wal)
    assert wal.segment_count == 1
    index = reopened(disk).index(0)
    assert (index.first, index.last, index.term, index.commit, index.vote) == (21, 20, 4, 20, "node-1")


def test_hard_state_and_bounds_of_an_idle_partition_outlive_the_segments_that_held_them() -> None:
    disk = SimulatedDisk()
    wal = open_wal(disk, segment_bytes=SEGMENT)
    wal.write([Record(9, RecordKind.HARD_STATE, 5, 2, b"node-1"), entry(1, partition=9), entry(2, partition=9)])
    wal.write([trim(2, partition=9)])
    fill(wal, 1, 30)
    wal.write([trim(30)])
    assert 1 in remove_dead(wal)
    idle = reopened(disk).index(9)
    assert (idle.first, idle.last, idle.term, idle.commit, idle.vote) == (3, 2, 5, 2, "node-1")


def test_cleared_flag_and_peer_notes_are_not_restored_from_an_older_segment() -> None:
    """A resurrected flag would keep the node from voting after its next start."""
    disk = SimulatedDisk()
    wal = open_wal(disk, segment_bytes=SEGMENT)
    wal.write([entry(1, partition=9), Record(0, RecordKind.FLAG, 0, 1), peer_record(0, PeerNote("b", b"1", b"1"))])
    fill(wal, 1, 7)
    wal.write([Record(0, RecordKind.FLAG, 0, 0), peer_record(0, PeerNote("b", b"", b""))])
    fill(wal, 8, 10)
    wal.write([trim(17)])
    assert remove_dead(wal) == [2, 3]
    index = reopened(disk).index(0)
    assert (index.flagged, index.peers) == (False, {})


def rewrite_oldest(wal: Wal) -> int:
    segment = wal.mostly_dead(2, 0.3)
    assert segment is not None
    places = wal.locations_in(segment)
    entries = wal.fetch(places)
    wal.write(
        [
            Record(place.partition, found.kind, found.term, found.index, found.payload, FLAG_MOVED)
            for place, found in zip(places, entries, strict=True)
        ]
    )
    return segment.sequence


def test_a_dead_segment_stays_until_the_next_segments_state_records_are_durable() -> None:
    disk = SimulatedDisk()
    wal = open_wal(disk, segment_bytes=SEGMENT)
    fill(wal, 1, 4)
    wal.write([trim(4)])
    wal.adopt(wal.prepare(wal.plan_segment()))
    flush = wal.start_flush([entry(5, bytes(3000))])
    assert flush is not None
    assert wal.segment_count == 2
    assert remove_dead(wal) == []
    assert reopened(disk).index(0).first == 5


def test_state_records_are_written_again_after_a_segments_first_flush_was_torn() -> None:
    disk = SimulatedDisk()
    wal = open_wal(disk, segment_bytes=SEGMENT)
    fill(wal, 1, 4)
    wal.write([trim(4)])
    wal.adopt(wal.prepare(wal.plan_segment()))
    flush = wal.start_flush([entry(5, b"lost" * 750)])
    assert flush is not None
    disk.pwritev(flush.segment.handle, flush.buffers, flush.offset)
    disk.crash(keep_first(1000))
    wal = open_wal(disk, segment_bytes=SEGMENT)
    fill(wal, 5, 1)
    remove_dead(wal)
    for each in before_and_after_a_crash(wal, disk):
        assert each.index(0).first == 5
        assert contents(each, 0) == [bytes([5]) * 1000]


def test_compaction_moves_live_entries_to_the_end_of_the_wal() -> None:
    disk = SimulatedDisk()
    wal = open_wal(disk, segment_bytes=SEGMENT)
    wal.write([entry(1, b"kept", partition=5), entry(2, b"too", partition=5)])
    fill(wal, 1, 25)
    wal.write([entry(3, b"later", partition=5)])
    wal.write([trim(24)])
    remove_dead(wal)
    old = rewrite_oldest(wal)
    assert remove_dead(wal) == [old]
    for each in before_and_after_a_crash(wal, disk):
        assert contents(each, 5) == [b"kept", b"too", b"later"]
        assert contents(each, 0) == [bytes([25]) * 1000]


def test_a_crash_between_moving_entries_and_removing_their_segment_loses_nothing() -> None:
    disk = SimulatedDisk()
    wal = open_wal(disk, segment_bytes=SEGMENT)
    wal.write([entry(1, b"kept", partition=5)])
    fill(wal, 1, 25)
    wal.write([trim(25)])
    rewrite_oldest(wal)
    wal = reopened(disk)
    assert contents(wal, 5) == [b"kept"]
    remove_dead(wal)
    assert contents(reopened(disk), 5) == [b"kept"]


def test_a_moved_copy_does_not_restore_a_trimmed_or_replaced_entry() -> None:
    disk = SimulatedDisk()
    wal = open_wal(disk, segment_bytes=SEGMENT)
    wal.write([entry(index, b"old") for index in (1, 2, 3)])
    wal.write([trim(1), entry(2, b"new", term=2)])
    wal.write([Record(0, RecordKind.NORMAL, 1, index, b"old", FLAG_MOVED) for index in (1, 2, 3)])
    for each in before_and_after_a_crash(wal, disk):
        assert (each.index(0).first, contents(each)) == (2, [b"new"])


def test_an_entry_larger_than_a_segment_gets_a_larger_segment() -> None:
    disk = SimulatedDisk()
    wal = open_wal(disk, segment_bytes=SEGMENT)
    fill(wal, 1, 5)
    wal.adopt(wal.prepare(wal.plan_segment()))
    large = random.Random(1).randbytes(5 * SEGMENT)
    wal.write([entry(6, large)])
    fill(wal, 7, 2)
    assert contents(wal)[5] == large
    remove_dead(wal)  # the prepared segment that was too small
    assert contents(reopened(disk))[5] == large
    assert len(disk.paths()) == wal.segment_count


def test_a_prepared_segment_is_used_after_a_restart() -> None:
    disk = SimulatedDisk()
    wal = open_wal(disk, segment_bytes=SEGMENT)
    fill(wal, 1, 5)
    assert wal.needs_segment()
    wal.adopt(wal.prepare(wal.plan_segment()))
    wal = reopened(disk)
    assert not wal.needs_segment()
    fill(wal, 6, 5)
    assert len(disk.paths()) == 2
    assert len(contents(reopened(disk))) == 10


def test_the_first_flush_of_a_new_segment_waits_for_earlier_flushes() -> None:
    disk = SimulatedDisk()
    wal = open_wal(disk, segment_bytes=SEGMENT)
    wal.adopt(wal.prepare(wal.plan_segment()))
    first = wal.start_flush([entry(1, bytes(6000))])
    assert first is not None
    assert wal.start_flush([entry(2, bytes(6000))]) is None
    wal.write_flush(first)
    wal.finish_flush(first)
    assert wal.start_flush([entry(2, bytes(6000))]) is not None


def test_the_index_uses_twenty_bytes_per_entry() -> None:
    wal = open_wal(SimulatedDisk())
    for start in range(1, 1000, 100):
        wal.write([entry(index, b"x") for index in range(start, start + 100)])
    index = wal.index(0)
    arrays = (index._terms, index._places, index._lengths)
    assert sum(array.itemsize for array in arrays) == 20


def test_segments_are_filled_with_zeros_only_while_flushes_are_small() -> None:
    """Zero-filling speeds up small flushes, but uses half of the disk's bandwidth when flushes are large."""
    disk = SimulatedDisk()
    wal = open_wal(disk, segment_bytes=1 << 20)
    for index in range(1, 1200):
        wal.write([entry(index, b"x" * 1_000)])
    assert wal.segment_count > 1
    assert not disk.calls["allocate"]
    for index in range(1200, 1220):
        wal.write([entry(index, b"y" * 200_000)])
    assert disk.calls["allocate"] >= 3
    disk.crash()
    wal = open_wal(disk, segment_bytes=1 << 20)
    assert contents(wal) == [b"x" * 1_000] * 1199 + [b"y" * 200_000] * 20
    for index in range(1220, 1230):
        wal.write([entry(index, b"z")])
    assert contents(wal)[-10:] == [b"z"] * 10
