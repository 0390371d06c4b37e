"""The record of process starts is exact, bounded, and never prevents a start."""

from __future__ import annotations

import errno

import pytest

from holdfast_log.network.hello import START_BYTES
from holdfast_log.node.log_directory import STARTS_MAX, record_start
from holdfast_log.simulated_disk import SimulatedDisk


def split(starts: bytes) -> list[bytes]:
    return [starts[at : at + START_BYTES] for at in range(0, len(starts), START_BYTES)]


def test_starts_are_recorded_latest_first() -> None:
    disk, seen = SimulatedDisk(), list[bytes]()
    for _ in range(STARTS_MAX + 20):
        found = split(record_start(disk, "/data"))
        disk.crash()
        assert found[1:] == seen[: STARTS_MAX - 1]
        seen = found
    assert len(set(seen)) == STARTS_MAX


def test_an_interrupted_start_loses_only_its_own_record() -> None:
    disk = SimulatedDisk()
    before = [record_start(disk, "/data") for _ in range(3)][-1]
    disk.fail_next("fdatasync", errno.EIO)
    with pytest.raises(OSError):
        record_start(disk, "/data")
    disk.crash()
    assert split(record_start(disk, "/data"))[1:] == split(before)


def test_a_damaged_slot_falls_back_to_the_other() -> None:
    disk = SimulatedDisk()
    older, newer = record_start(disk, "/data"), record_start(disk, "/data")
    disk.flip("/data/starts", 20)
    assert split(record_start(disk, "/data"))[1:] in (split(older), split(newer))


def test_a_start_is_recorded_on_a_full_disk() -> None:
    disk = SimulatedDisk()
    record_start(disk, "/data")
    disk.capacity_bytes = disk.used_bytes()
    assert len(split(record_start(disk, "/data"))) == 2
