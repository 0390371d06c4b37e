"""`VolatileDisk` gives the guarantees of a real disk, and no more."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from holdfast_log.runtime.files import create_filled, read_file, write_all, write_file
from tests.system.log import volatile_disk
from tests.system.log.volatile_disk import VolatileDisk


def after_power_loss(directory: Path) -> VolatileDisk:
    disk = VolatileDisk()
    disk.make_directory(str(directory))
    return disk


@pytest.mark.parametrize("early_chance", [0.0, 1.0])
def test_only_synced_data_survives_a_power_loss(
    tmp_path: Path, early_chance: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(volatile_disk, "EARLY_CHANCE", early_chance)
    disk = VolatileDisk()
    write_file(disk, f"{tmp_path}/small", b"durable")
    handle = create_filled(disk, f"{tmp_path}/large", b"head", 10_000)
    write_all(disk, handle, [b"synced"], 4_096)
    disk.fdatasync(handle)
    written = bytes([1]) * 2_000
    write_all(disk, handle, [written], 6_000)
    assert disk.read(handle, 2_000, 6_000) == written, "reads see unsynced writes"
    nameless = disk.create(f"{tmp_path}/nameless")
    write_all(disk, nameless, [b"x"], 0)
    disk.fdatasync(nameless)
    assert disk.list_directory(str(tmp_path)) == ["large", "nameless", "small"]

    found = after_power_loss(tmp_path)
    assert found.list_directory(str(tmp_path)) == ["large", "small"]
    assert read_file(found, f"{tmp_path}/small") == b"durable"
    content = read_file(found, f"{tmp_path}/large")
    assert (len(content), content[:4], content[4_096:4_102]) == (10_000, b"head", b"synced")
    if not early_chance:
        assert content[6_000:8_000] == bytes(2_000)


def test_renames_and_removals_need_a_sync_of_the_directory(tmp_path: Path) -> None:
    disk = VolatileDisk()
    write_file(disk, f"{tmp_path}/a", b"old")
    write_file(disk, f"{tmp_path}/b", b"b")
    disk.rename(f"{tmp_path}/a", f"{tmp_path}/c")
    disk.unlink(f"{tmp_path}/b")
    assert disk.list_directory(str(tmp_path)) == ["c"]
    assert after_power_loss(tmp_path).list_directory(str(tmp_path)) == ["a", "b"]
    disk.sync_directory(str(tmp_path))
    found = after_power_loss(tmp_path)
    assert found.list_directory(str(tmp_path)) == ["c"]
    assert read_file(found, f"{tmp_path}/c") == b"old"


@pytest.mark.parametrize("seed", range(20))
def test_reads_match_a_plain_file(tmp_path: Path, seed: int) -> None:
    source, disk, model = random.Random(seed), VolatileDisk(), bytearray()
    handle = disk.create(f"{tmp_path}/x")
    for _ in range(60):
        offset, data = source.randrange(5_000), source.randbytes(source.randrange(1, 3_000))
        write_all(disk, handle, [data], offset)
        model.extend(bytes(max(0, offset - len(model))))
        model[offset : offset + len(data)] = data
        if source.random() < 0.2:
            disk.fdatasync(handle)
        at, size = source.randrange(6_000), source.randrange(4_000)
        assert disk.read(handle, size, at) == bytes(model[at : at + size])
        assert disk.size(handle) == len(model)
