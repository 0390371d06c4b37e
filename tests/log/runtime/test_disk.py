"""The real and the simulated disk behave alike, and the file operations built on them are crash-safe."""

from __future__ import annotations

import errno
import os
import random
import resource
from contextlib import suppress
from pathlib import Path

import pytest

from holdfast_log.runtime.disk import FileDisk
from holdfast_log.runtime.files import Disk, create_filled, read_file, write_all, write_file
from holdfast_log.simulated_disk import SimulatedDisk, keep_everything, keep_first, keep_some_sectors


@pytest.fixture(params=["file", "simulated"])
def disk(request: pytest.FixtureRequest) -> Disk:
    return FileDisk() if request.param == "file" else SimulatedDisk()


@pytest.fixture
def directory(disk: Disk, tmp_path: Path) -> str:
    path = f"{tmp_path}/a/b"
    disk.make_directory(path)
    return path


def test_a_file_is_written_read_renamed_and_removed(disk: Disk, directory: str) -> None:
    handle = disk.create(f"{directory}/x")
    write_all(disk, handle, [b"hello ", b"", b"world"], 3)
    disk.fdatasync(handle)
    assert disk.size(handle) == 14
    assert disk.read(handle, 100, 0) == b"\0\0\0hello world"
    assert disk.read(handle, 5, 3) == b"hello"
    disk.close(handle)
    disk.rename(f"{directory}/x", f"{directory}/y")
    disk.sync_directory(directory)
    assert disk.list_directory(directory) == ["y"]
    assert read_file(disk, f"{directory}/y") == b"\0\0\0hello world"
    disk.unlink(f"{directory}/y")
    assert disk.list_directory(directory) == []
    with pytest.raises(FileNotFoundError):
        disk.open(f"{directory}/y")


def test_a_directory_is_renamed_with_its_content(disk: Disk, directory: str) -> None:
    handle = disk.create(f"{directory}/inner-x")
    disk.close(handle)
    disk.make_directory(f"{directory}/inner")
    write_file(disk, f"{directory}/inner/x", b"content")
    disk.rename(f"{directory}/inner", f"{directory}/other")
    disk.sync_directory(directory)
    assert read_file(disk, f"{directory}/other/x") == b"content"
    if isinstance(disk, SimulatedDisk):
        disk.crash()
        assert disk.paths() == [f"{directory}/inner-x", f"{directory}/other/x"]


def test_an_unsynced_directory_rename_is_undone_by_a_crash() -> None:
    disk = SimulatedDisk()
    write_file(disk, "/d/inner/x", b"content")
    disk.rename("/d/inner", "/d/other")
    disk.crash()
    assert disk.paths() == ["/d/inner/x"]


def test_a_lock_is_exclusive(disk: Disk, directory: str) -> None:
    held = disk.lock(f"{directory}/lock")
    with pytest.raises(BlockingIOError):
        disk.lock(f"{directory}/lock")
    disk.close(held)
    disk.close(disk.lock(f"{directory}/lock"))


def test_many_and_large_buffers_arrive_in_order(disk: Disk, directory: str) -> None:
    rng = random.Random(3)
    buffers = [rng.randbytes(rng.randrange(2000)) for _ in range(1500)]
    handle = disk.create(f"{directory}/x")
    write_all(disk, handle, buffers, 7)
    assert disk.read(handle, 1 << 30, 7) == b"".join(buffers)


def test_a_short_write_is_continued() -> None:
    disk = SimulatedDisk()
    disk.short_writes = True
    handle = disk.create("/x")
    write_all(disk, handle, [b"hello ", b"world"], 0)
    assert disk.content("/x") == b"hello world"


@pytest.mark.parametrize("size", [100, 1 << 20])
def test_write_synced_survives_a_crash(size: int) -> None:
    disk = SimulatedDisk()
    write_file(disk, "/d/x", b"head")
    disk.write_synced(disk.open("/d/x"), [b"a" * size, b"b" * size], 2)
    disk.crash()
    assert disk.content("/d/x") == b"he" + b"a" * size + b"b" * size


@pytest.mark.skipif(not hasattr(os, "RWF_DSYNC"), reason="this build of Python always writes, then syncs")
@pytest.mark.parametrize("size", [100, 1 << 20])
@pytest.mark.parametrize("knows_flags", [True, False])
def test_a_real_disk_syncs_with_the_write_or_after_it(
    size: int, knows_flags: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    done = []
    pwritev, fdatasync = os.pwritev, os.fdatasync

    def write(handle: int, buffers: list[bytes], offset: int, flags: int = 0) -> int:
        if flags and not knows_flags:
            raise OSError(errno.EOPNOTSUPP, os.strerror(errno.EOPNOTSUPP))
        done.append("synced write" if flags & os.RWF_DSYNC else "write")
        return pwritev(handle, buffers, offset, flags)

    def sync(handle: int) -> None:
        done.append("sync")
        fdatasync(handle)

    monkeypatch.setattr(os, "pwritev", write)
    monkeypatch.setattr(os, "fdatasync", sync)
    disk = FileDisk()
    handle = disk.create(f"{tmp_path}/x")
    disk.write_synced(handle, [b"a" * size, b"b" * size], 0)
    assert disk.read(handle, 1 << 30, 0) == b"a" * size + b"b" * size
    assert done[-1] in ("synced write", "sync")
    disk.close(handle)


def test_a_filled_file_has_zeros_after_its_head(disk: Disk, directory: str) -> None:
    handle = create_filled(disk, f"{directory}/x", b"head", 5_000_000)
    assert disk.read(handle, 1 << 30, 0) == b"head" + bytes(5_000_000 - 4)
    assert disk.list_directory(directory) == ["x"]


def test_a_filled_file_survives_an_immediate_crash() -> None:
    disk = SimulatedDisk()
    create_filled(disk, "/d/x", b"head", 10_000)
    disk.crash()
    assert disk.content("/d/x") == b"head" + bytes(9_996)


def test_a_filled_file_that_does_not_fit_is_removed() -> None:
    disk = SimulatedDisk(capacity_bytes=9_999)
    with pytest.raises(OSError, match="full"):
        create_filled(disk, "/d/x", b"head", 10_000)
    assert disk.paths() == []


@pytest.mark.parametrize("failing", ["pwritev", "fdatasync", "rename"])
def test_a_small_file_is_replaced_atomically(failing: str) -> None:
    disk = SimulatedDisk()
    write_file(disk, "/d/x", b"old")
    disk.fail_next(failing, errno.EIO)
    with pytest.raises(OSError, match="injected"):
        write_file(disk, "/d/x", b"new content")
    disk.crash(keep_first(3), keep_names=True)
    assert disk.content("/d/x") == b"old"
    write_file(disk, "/d/x", b"new content")
    disk.crash()
    assert disk.content("/d/x") == b"new content"


def test_the_simulated_disk_loses_unsynced_data() -> None:
    disk = SimulatedDisk()
    handle = disk.create("/d/x")
    disk.pwritev(handle, [b"durable"], 0)
    disk.fdatasync(handle)
    disk.crash()
    assert disk.paths() == []  # the name was not synced
    handle = disk.create("/d/x")
    disk.sync_directory("/d")
    disk.pwritev(handle, [b"lost"], 0)
    disk.crash()
    assert disk.content("/d/x") == b""
    disk.pwritev(disk.open("/d/x"), [b"kept by luck"], 0)
    disk.crash(keep_everything)
    assert disk.content("/d/x") == b"kept by luck"


def test_the_simulated_disk_serves_unwritten_pages_after_a_failed_sync() -> None:
    disk = SimulatedDisk()
    handle = disk.create("/d/x")
    disk.sync_directory("/d")
    disk.pwritev(handle, [b"never arrived"], 0)
    disk.fail_next("fdatasync", errno.EIO)
    with pytest.raises(OSError, match="injected"):
        disk.fdatasync(handle)
    disk.fdatasync(handle)
    assert disk.content("/d/x") == b"never arrived"
    disk.crash(keep_everything)
    assert disk.content("/d/x") == b""


def test_a_sector_written_in_two_calls_is_torn_as_one() -> None:
    """The end of a sector is never durable without its beginning."""
    for seed in range(200):
        disk = SimulatedDisk()
        handle = disk.create("/a")
        disk.allocate(handle, 512)
        disk.fdatasync(handle)
        disk.pwritev(handle, [b"a" * 200], 0)
        disk.pwritev(handle, [b"b" * 312], 200)
        disk.crash(keep_some_sectors(random.Random(seed)), keep_names=True)
        left = disk.content("/a").rstrip(b"\0")
        assert left == (b"a" * 200 + b"b" * 312)[: len(left)]


def test_spare_file_handles_let_the_wal_create_segments_when_all_others_are_used(tmp_path: Path) -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    disk, taken = FileDisk(), list[int]()
    lock = disk.lock(str(tmp_path / "lock"))
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(map(int, os.listdir("/dev/fd"))) + 20, hard))
    try:
        with suppress(OSError):
            while True:
                taken.append(os.open(os.devnull, os.O_RDONLY))
        for number in range(5):
            segment = create_filled(disk, str(tmp_path / f"{number}"), b"head", 1024)
            disk.close(segment)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
        for handle in taken:
            os.close(handle)
        disk.close(lock)


def test_a_parent_that_another_process_creates_meanwhile_is_used(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    mkdir = os.mkdir

    def lose_the_race(path: str) -> None:
        mkdir(path)
        mkdir(path)

    (tmp_path / "file").touch()
    with pytest.raises(FileExistsError):
        FileDisk().make_directory(str(tmp_path / "file" / "a"))
    monkeypatch.setattr(os, "mkdir", lose_the_race)
    FileDisk().make_directory(str(tmp_path / "shared" / "a"))
    assert (tmp_path / "shared" / "a").is_dir()


def test_a_simulated_write_tolerates_a_file_that_another_thread_creates_meanwhile() -> None:
    disk = SimulatedDisk()

    class Interrupting(bytearray):
        def __len__(self) -> int:
            disk.create("/next segment")
            return 0

    disk.create("/old segment")
    disk._names["/old segment"].view = Interrupting()
    assert disk.pwritev(disk.create("/segment"), [b"entry"], 0) == 5
