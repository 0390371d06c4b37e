"""WAL operations that only followers perform: replacing entries, restarting after a snapshot, rolling back memberships.

A restart must recover the same log, whichever segments were removed.
"""

from __future__ import annotations

import random
import time
from dataclasses import dataclass, field

import pytest

from holdfast_log import Wal
from holdfast_log.record import FLAG_MOVED, Record, RecordKind
from holdfast_log.simulated_disk import SimulatedDisk
from holdfast_log.wal.partition_index import LiveBytes, PartitionIndex
from tests.log.support import contents, entry, open_wal, trim

SEGMENT = 4096


@dataclass
class Model:
    """The expected log of one partition."""

    first: int = 1
    trimmed_term: int = 0
    entries: list[Record] = field(default_factory=list)
    membership: bytes = b"bootstrap"  # as of the last trimmed entry
    ever: set[tuple[int, int]] = field(default_factory=set)
    """(index, term) of every entry ever written. By Raft's log matching, each pair identifies one entry."""

    @property
    def last(self) -> int:
        return self.first + len(self.entries) - 1

    def term_at(self, index: int) -> int:
        return self.trimmed_term if index < self.first else self.entries[index - self.first].term

    def membership_at(self, index: int) -> bytes:
        configs = [e.payload for e in self.entries[: index + 1 - self.first] if e.kind == RecordKind.CONFIG]
        return configs[-1] if configs else self.membership

    def append(self, record: Record) -> None:
        self.ever.add((record.index, record.term))
        del self.entries[record.index - self.first :]
        self.entries.append(record)

    def trim(self, index: int) -> Record:
        record = Record(7, RecordKind.TRIM, self.term_at(index), index, self.membership_at(index))
        self.membership, self.trimmed_term = record.payload, record.term
        del self.entries[: index + 1 - self.first]
        self.first = index + 1
        return record

    def reset(self, index: int, term: int, membership: bytes) -> Record:
        self.first, self.trimmed_term, self.entries, self.membership = index + 1, term, [], membership
        return Record(7, RecordKind.SNAPSHOT, term, index, membership)


def check(wal: Wal, model: Model) -> None:
    index = wal.index(7)
    assert (index.first, index.last, index.trimmed_term) == (model.first, model.last, model.trimmed_term)
    found = wal.read(7, index.first, index.last + 1, 1 << 30) if model.entries else []
    assert [(e.index, e.term, e.kind, e.payload) for e in found] == [
        (e.index, e.term, e.kind, e.payload) for e in model.entries
    ]
    for at in range(model.first - 1, model.last + 1):
        assert index.term_at(at) == model.term_at(at)
        assert index.membership_at(at) == model.membership_at(at)
    assert index.term_at(model.last + 1) is None
    assert index.bytes == sum(32 + len(e.payload) for e in model.entries)


def remove_and_rewrite(wal: Wal) -> None:
    wal.remove(wal.take_dead())
    segment = wal.mostly_dead(2, 0.5)
    if segment is not None:
        places = wal.locations_in(segment)
        wal.write([
            Record(place.partition, e.kind, e.term, e.index, e.payload, FLAG_MOVED)
            for place, e in zip(places, wal.fetch(places), strict=True)
        ])  # fmt: skip


@pytest.mark.parametrize("seed", range(150))
@pytest.mark.slow
@pytest.mark.sampled(3)
def test_recovery_matches_the_model_after_random_replacements_trims_and_snapshots(seed: int) -> None:
    rng = random.Random(seed)
    disk, model, term, other = SimulatedDisk(), Model(), 1, 0
    wal = open_wal(disk, segment_bytes=SEGMENT)
    wal.write([model.reset(0, 0, b"bootstrap")])
    for step in range(rng.randrange(20, 120)):
        match rng.randrange(10):
            case 0 if model.entries:  # a conflict; the new entry's term may be lower than that of the one it replaces
                start = rng.randrange(model.first, model.last + 1)
                other_term = rng.choice([t for t in range(1, term + 9) if (start, t) not in model.ever])
                replacement = Record(7, RecordKind.NORMAL, other_term, start, rng.randbytes(50))
                model.append(replacement)
                term = max(term, other_term) + 1
                wal.write([replacement])
            case 1 if model.entries:
                wal.write([model.trim(rng.randrange(model.first, model.last + 1))])
            case 2 if rng.random() < 0.3:
                index = rng.randrange(model.first - 1, model.last + 10)
                term += 1
                wal.write([model.reset(index, term, b"snapshot %d" % step)])
            case 3:
                term += 1
            case 4:
                config = Record(7, RecordKind.CONFIG, term, model.last + 1, b"members %d" % step)
                model.append(config)
                wal.write([config])
            case 5:  # another partition's entry, which pins an old segment
                other += 1
                wal.write([entry(other, bytes(10), partition=9)])
            case _:
                records = [
                    Record(7, RecordKind.NORMAL, term, model.last + 1 + number, rng.randbytes(rng.randrange(400)))
                    for number in range(rng.randrange(1, 5))
                ]
                for record in records:
                    model.append(record)
                wal.write(records)
        remove_and_rewrite(wal)
        check(wal, model)
        if rng.random() < 0.2:
            disk.crash()
            wal = open_wal(disk, segment_bytes=SEGMENT)
            check(wal, model)
    assert len(contents(wal, 9)) == other


def test_replaced_entries_stay_replaced_after_the_replacing_segment_is_removed() -> None:
    """Segment 1 holds the old entries and is pinned by another partition; the replacement was in segment 2."""
    disk = SimulatedDisk()
    wal = open_wal(disk, segment_bytes=SEGMENT)
    wal.write([entry(1, b"needed", partition=9), *[entry(index, b"old") for index in range(1, 11)]])
    while wal.segment_count == 1:
        wal.write([entry(wal.index(3).last + 1, bytes(500), partition=3)])
    wal.write([entry(6, b"new", term=2)])
    while wal.segment_count == 2:
        wal.write([entry(wal.index(3).last + 1, bytes(500), partition=3)])
    wal.write([trim(6, term=2), trim(wal.index(3).last, partition=3)])
    while wal.segment_count < 4:
        wal.write([entry(wal.index(3).last + 1, bytes(500), partition=3)])
    removed = wal.take_dead()
    assert [segment.sequence for segment in removed] == [2]
    wal.remove(removed)
    disk.crash()
    index = open_wal(disk, segment_bytes=SEGMENT).index(0)
    assert (index.first, index.last, index.trimmed_term) == (7, 6, 2)


def test_retained_tail_is_limited_in_bytes_and_entries() -> None:
    wal = open_wal(SimulatedDisk())
    wal.write([entry(number, bytes(68)) for number in range(1, 11)])  # 100 bytes each
    index = wal.index(0)
    assert index.tail_start(1000, 10) == 1
    assert index.tail_start(999, 10) == 2
    assert index.tail_start(1000, 4) == 7
    assert index.tail_start(250, 4) == 9
    assert index.tail_start(0, 4) == 11
    wal.write([trim(8)])
    assert index.tail_start(1000, 10) == 9


def test_finding_the_tail_of_a_long_log_is_fast() -> None:
    index = PartitionIndex(LiveBytes())
    index.append_run(1, 1, 1, 512, [100] * 2_000_000)
    started = time.thread_time()
    assert index.tail_start(1 << 20, 100_000) == 2_000_001 - (1 << 20) // 100
    assert time.thread_time() - started < 0.1
