"""The recovery scan discards a torn tail, refuses damage, and never mistakes one for the other."""

from __future__ import annotations

import copy
import errno
import random
from collections.abc import Iterator, Sequence

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from holdfast_log import FormatTooNew, NodeIdentity, Wal, WalCorrupted, WrongDirectory
from holdfast_log.record import NO_PARTITION, Record, RecordKind
from holdfast_log.runtime.files import write_all
from holdfast_log.simulated_disk import SimulatedDisk, Survival, keep_first, keep_some_sectors
from holdfast_log.wal.flush import SECTOR_BYTES, flush_span
from holdfast_log.wal.segment import segment_name
from holdfast_log.wal.wal import Flush
from tests.log.support import contents, entry, open_wal

FIRST = "/journal/0000000000000001.segment"
PAYLOADS = [b"a" * 40, b"b" * 700, bytes(1500), b"d" * 3]
"""The third payload is all zeros, like the sectors that a torn write leaves unwritten."""


@pytest.fixture(autouse=True, scope="module")
def _small_pieces() -> Iterator[None]:
    """Skip trailing zeros sector by sector, so that small segments exercise the same code as large ones."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("holdfast_log.wal.segment._ZEROS", bytes(SECTOR_BYTES))
        yield


def wal_with(payloads: Sequence[bytes], *, segment_bytes: int = 16 * 1024) -> tuple[SimulatedDisk, list[Flush]]:
    """Write each payload as an entry in its own durable flush, then crash."""
    disk = SimulatedDisk()
    wal = open_wal(disk, segment_bytes=segment_bytes)
    flushes = [wal.write([entry(index, payload)]) for index, payload in enumerate(payloads, 1)]
    disk.crash()
    return disk, flushes


def crash_in_last_flush(survive: Survival, last: Sequence[bytes]) -> SimulatedDisk:
    """Write PAYLOADS durably, then crash during one more flush, of which ``survive`` selects the remains."""
    disk, _ = wal_with(PAYLOADS)
    wal = open_wal(disk)
    start = len(PAYLOADS) + 1
    flush = wal.start_flush([entry(start + number, payload) for number, payload in enumerate(last)])
    assert flush is not None
    write_all(disk, flush.segment.handle, flush.buffers, flush.offset)
    disk.crash(survive)
    return disk


def assert_recovers(disk: SimulatedDisk, expected: Sequence[bytes]) -> None:
    """Assert that the WAL opens with ``expected``, accepts another entry, and has all of them after a crash."""
    wal = open_wal(disk)
    assert contents(wal) == list(expected)
    wal.write([entry(len(expected) + 1, b"after the crash")])
    disk.crash()
    assert contents(open_wal(disk)) == [*expected, b"after the crash"]


@pytest.mark.parametrize("sync_fails", [False, True])
@pytest.mark.parametrize("segment_bytes", [4096, 16 * 1024])
def test_recovery_syncs_data_that_a_killed_process_left_in_the_page_cache(sync_fails: bool, segment_bytes: int) -> None:
    """The flush was written but not synced, or its sync failed, after which Linux treats the pages as clean."""
    disk, _ = wal_with(PAYLOADS, segment_bytes=segment_bytes)
    wal = open_wal(disk, segment_bytes=segment_bytes)
    flush = wal.start_flush([entry(len(PAYLOADS) + 1, b"written, not synced")])
    assert flush is not None
    if sync_fails:
        disk.fail_next("fdatasync", errno.EIO)
        with pytest.raises(OSError, match="injected"):
            wal.write_flush(flush)
    else:
        write_all(disk, flush.segment.handle, flush.buffers, flush.offset)
    wal.close()
    seen = contents(open_wal(disk, segment_bytes=segment_bytes))
    disk.crash()
    assert contents(open_wal(disk, segment_bytes=segment_bytes)) == seen == [*PAYLOADS, b"written, not synced"]


def test_recovery_syncs_a_segment_name_that_a_killed_process_left_unsynced() -> None:
    disk, _ = wal_with(PAYLOADS, segment_bytes=4096)
    wal = open_wal(disk, segment_bytes=4096)
    plan = wal.plan_segment()
    path = f"{plan.directory}/{segment_name(plan.header.sequence)}"
    disk.fail_next("sync_directory", errno.EIO)
    with pytest.raises(OSError, match="injected"):
        wal.prepare(plan)
    wal.close()
    open_wal(disk, segment_bytes=4096)
    disk.crash()
    assert path in disk.paths(), "entries written to the segment would be lost with its name"


LAST = [b"x" * 300, bytes(600), b"z" * 500]


def test_a_crash_at_any_byte_of_the_last_flush_loses_that_flush_and_nothing_else() -> None:
    span = flush_span(sum(32 + len(payload) for payload in LAST))
    for count in range(span):
        assert_recovers(crash_in_last_flush(keep_first(count), LAST), PAYLOADS + (LAST if whole(count) else []))


def whole(count: int) -> bool:
    """Return whether the first ``count`` bytes of the last flush include everything but its padding."""
    return count >= 32 + sum(32 + len(payload) for payload in LAST)


@pytest.mark.parametrize("seed", range(60))
def test_the_last_flush_is_recovered_completely_or_not_at_all_from_any_subset_of_sectors(seed: int) -> None:
    rng = random.Random(seed)
    last = [rng.randbytes(rng.randrange(2000)) + bytes(rng.randrange(1500)) for _ in range(rng.randrange(1, 5))]
    disk = crash_in_last_flush(keep_some_sectors(rng), last)
    found = contents(open_wal(copy.deepcopy(disk)))
    assert found in (PAYLOADS, PAYLOADS + last)
    assert_recovers(disk, found)


@pytest.mark.parametrize("seed", range(20))
def test_a_crash_while_erasing_the_torn_tail_is_recoverable(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    rng = random.Random(seed)
    disk = crash_in_last_flush(keep_first(rng.randrange(32, 1400)), LAST)
    with monkeypatch.context() as patch:
        patch.setattr(disk, "fdatasync", power_cut)
        with pytest.raises(PowerCut):
            open_wal(disk)
    disk.crash(keep_some_sectors(rng))
    assert_recovers(disk, PAYLOADS)


class PowerCut(Exception):
    pass


def power_cut(handle: int) -> None:
    raise PowerCut


@settings(max_examples=300)
@given(st.data())
def test_a_flipped_bit_before_the_last_flush_is_refused_with_file_and_offset(data: st.DataObject) -> None:
    disk, flushes = wal_with(PAYLOADS)
    damaged = data.draw(st.sampled_from(flushes[:-1]))
    body_end = damaged.offset + 32 + sum(damaged.sizes)
    offset = data.draw(st.integers(damaged.offset, body_end - 1))
    disk.flip(FIRST, offset, data.draw(st.integers(0, 7)))
    with pytest.raises(WalCorrupted) as caught:
        open_wal(disk)
    assert caught.value.path == FIRST
    assert damaged.offset <= caught.value.offset < body_end
    assert f"{FIRST} is damaged at offset {caught.value.offset}" in str(caught.value)


@settings(max_examples=300)
@given(st.integers(SECTOR_BYTES, 16 * 1024 - 1), st.integers(0, 7))
def test_a_flipped_bit_anywhere_never_changes_an_entry(offset: int, bit: int) -> None:
    disk, _ = wal_with(PAYLOADS)
    disk.flip(FIRST, offset, bit)
    try:
        found = contents(open_wal(disk))
    except WalCorrupted:
        return
    assert found == PAYLOADS, "the flipped bit was in the padding"


@pytest.mark.parametrize("bit", range(8))
def test_no_flipped_bit_silently_loses_an_entry_after_a_clean_shutdown(bit: int) -> None:
    disk, flushes = wal_with([*PAYLOADS, bytes(4000)])
    open_wal(disk).write([Record(NO_PARTITION, RecordKind.CLOSED, 0, 0)])
    for offset in range(flushes[-1].offset, flushes[-1].offset + flushes[-1].span, 97):
        damaged = copy.deepcopy(disk)
        damaged.flip(FIRST, offset, bit)
        try:
            assert contents(open_wal(damaged)) == [*PAYLOADS, bytes(4000)]
        except WalCorrupted as error:
            assert error.offset >= flushes[-1].offset  # noqa: PT017 - either is right, a silent loss is not


def zero(disk: SimulatedDisk, path: str, start: int, size: int) -> None:
    handle = disk.open(path)
    disk.pwritev(handle, [bytes(size)], start)
    disk.fdatasync(handle)


def test_a_lost_sector_in_the_middle_is_damage() -> None:
    disk, flushes = wal_with(PAYLOADS)
    zero(disk, FIRST, flushes[1].offset, SECTOR_BYTES)
    with pytest.raises(WalCorrupted):
        open_wal(disk)


def test_a_lost_flush_in_the_middle_is_damage() -> None:
    disk, flushes = wal_with(PAYLOADS)
    zero(disk, FIRST, flushes[1].offset, flushes[1].span)
    with pytest.raises(WalCorrupted):
        open_wal(disk)


def test_a_torn_looking_segment_end_is_damage_if_a_later_segment_has_content() -> None:
    disk, flushes = wal_with([bytes([number]) * 1500 for number in range(1, 12)], segment_bytes=8192)
    last_of_first = [flush for flush in flushes if flush.segment.sequence == 1][-1]
    assert flushes[-1].segment.sequence > 1
    zero(disk, FIRST, last_of_first.offset + SECTOR_BYTES, 2 * SECTOR_BYTES)
    with pytest.raises(WalCorrupted) as caught:
        open_wal(disk, segment_bytes=8192)
    assert caught.value.path == FIRST


def test_swapped_flushes_are_damage() -> None:
    disk, flushes = wal_with([b"a" * 100, b"b" * 100, b"c" * 100])
    content = disk.content(FIRST)
    first, second = (content[flush.offset : flush.offset + flush.span] for flush in flushes[:2])
    handle = disk.open(FIRST)
    disk.pwritev(handle, [second, first], flushes[0].offset)
    with pytest.raises(WalCorrupted):
        open_wal(disk)


@pytest.mark.parametrize("missing", [1, 2, 3])
def test_a_missing_segment_is_detected(missing: int) -> None:
    disk, flushes = wal_with([bytes([number]) * 1500 for number in range(1, 20)], segment_bytes=8192)
    assert flushes[-1].segment.sequence > missing
    disk.unlink(f"/journal/{missing:016x}.segment")
    with pytest.raises(WalCorrupted, match="was one removed"):
        open_wal(disk, segment_bytes=8192)


def test_an_unreadable_sector_is_damage() -> None:
    disk, _ = wal_with(PAYLOADS)
    disk.fail_next("read", 5)
    with pytest.raises(WalCorrupted, match="can't read"):
        open_wal(disk)


def test_a_partially_created_segment_is_removed() -> None:
    disk, _ = wal_with(PAYLOADS)
    disk.create("/journal/0000000000000002.segment.new")
    assert contents(open_wal(disk)) == PAYLOADS
    assert disk.paths() == [FIRST]


def test_a_segment_of_another_node_is_refused() -> None:
    disk, _ = wal_with(PAYLOADS)
    with pytest.raises(WrongDirectory, match="'test-cluster'/'node-1', this node is 'test-cluster'/'node-2'"):
        Wal.open("/journal", disk=disk, identity=NodeIdentity("test-cluster", "node-2"))


def test_a_segment_from_another_wal_of_the_same_node_is_damage() -> None:
    disk, _ = wal_with(PAYLOADS)
    other, _ = wal_with([bytes(10_000), bytes(10_000)])
    second = "/journal/0000000000000002.segment"
    disk.pwritev(disk.create(second), [other.content(second)], 0)
    with pytest.raises(WalCorrupted, match="different WAL"):
        open_wal(disk)


def test_a_segment_of_a_newer_release_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    disk = SimulatedDisk()
    with monkeypatch.context() as patch:
        patch.setattr("holdfast_log.wal.wal.FORMAT_VERSION", 2)
        open_wal(disk)
    with pytest.raises(FormatTooNew, match="has format 2, this release knows up to 1"):
        open_wal(disk)


def test_a_record_of_an_unknown_kind_is_refused() -> None:
    disk = SimulatedDisk()
    wal = open_wal(disk)
    flush = wal.start_flush([Record(0, 99, 1, 1)])
    assert flush is not None
    wal.write_flush(flush)
    with pytest.raises(FormatTooNew, match="kind 99"):
        open_wal(disk)
