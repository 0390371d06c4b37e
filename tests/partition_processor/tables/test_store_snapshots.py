"""Snapshots copy a partition's tables while they are in use, and replace the tables of another replica."""

from __future__ import annotations

import asyncio
import errno
import os
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from holdfast_partition_processor.model.tables import LOCKS, META, STATE, Lock
from holdfast_partition_processor.tables.memory_store import digest
from holdfast_partition_processor.tables.store import (
    LmdbStore,
    StoreCorrupted,
    StoreError,
    StoreFull,
    StoreOptions,
    WrongStore,
)
from holdfast_partition_processor.tables.write_back import WriteBackOptions, WriteBackScheduler
from tests.partition_processor.leader.fakes import FakeLog, invoke, loop_iterations
from tests.partition_processor.leader.fixture import Fixture, leading
from tests.partition_processor.tables.memory_snapshots import SnapshottingStore

SMALL_MAP = StoreOptions(map_bytes_initial=256 * 1024)


class Pair:
    """The stores of two replicas: ``source`` is ahead, and ``target`` installs its snapshots."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.source = LmdbStore.open(directory / "source", partition=3, options=SMALL_MAP)
        self.target = LmdbStore.open(directory / "target", partition=3, options=SMALL_MAP)

    async def copy(self, name: str = "copy") -> tuple[str, int]:
        path = str(self.directory / name)
        done: asyncio.Future[int] = asyncio.get_running_loop().create_future()

        def copied(index: int | None, error: BaseException | None) -> None:
            if error is not None:
                done.set_exception(error)
            else:
                done.set_result(index or 0)

        self.source.take_snapshot(path, 1 << 60, copied)
        return path, await done


@pytest.fixture
async def pair(tmp_path: Path) -> AsyncIterator[Pair]:
    pair = Pair(tmp_path)
    yield pair
    await pair.source.close()
    await pair.target.close()


async def fill(store: LmdbStore, index: int, rows: int = 500, mark: bytes = b"") -> None:
    for number in range(rows):
        store.put(STATE, b"object", b"%d" % number, mark + b"%d of entry %d" % (number, index))
    store.put(META, b"", b"index", index)
    await store.flush(index)


def names(directory: Path) -> list[str]:
    return [path.name for path in directory.iterdir()]


def cut(path: str) -> None:
    Path(path).write_bytes(Path(path).read_bytes()[:3000])


async def test_an_installed_snapshot_makes_two_replicas_equal(pair: Pair) -> None:
    await fill(pair.source, 70)
    await fill(pair.target, 5, mark=b"old")
    path, index = await pair.copy()
    assert index == 70
    await pair.target.install_snapshot(path, 70)
    assert pair.target.durable_index == 70
    assert digest(pair.target) == digest(pair.source)
    assert "copy" not in names(pair.directory), "it was moved, not copied again"


async def test_installing_a_snapshot_clears_the_caches(pair: Pair) -> None:
    await fill(pair.source, 70)
    pair.target.put(LOCKS, b"", b"counter", Lock(b"invocation"))
    await pair.target.flush(5)
    path, index = await pair.copy()
    await pair.target.install_snapshot(path, index)
    assert pair.target.get(LOCKS, b"", b"counter") is None


async def test_an_installed_snapshot_survives_later_writes_and_a_restart(pair: Pair) -> None:
    await fill(pair.source, 70)
    path, _ = await pair.copy()
    await pair.target.install_snapshot(path, 70)
    pair.target.put(STATE, b"object", b"7", b"later")
    await pair.target.flush(71)
    await pair.target.close()
    pair.target = LmdbStore.open(pair.directory / "target", partition=3)
    assert pair.target.durable_index == 71
    assert pair.target.get(STATE, b"object", b"7") == b"later"
    assert pair.target.get(STATE, b"object", b"8") == b"8 of entry 70"


async def test_replicas_with_the_same_rows_have_the_same_digest_however_they_were_written(pair: Pair) -> None:
    long = b"k" * 300
    for store, steps in ((pair.source, 1), (pair.target, 50)):
        for number in range(100):
            store.put(STATE, b"group", b"%d" % number, b"row %d" % number)
            store.put(STATE, long, long + b"%d" % number, b"row")
            store.delete(STATE, b"group", b"%d" % (number - 50))
            if number % steps == 0:
                await store.flush(number + 1)
        await store.flush(100)
    same = await pair.source.digest()
    assert same == await pair.target.digest()
    assert (same.index, same.rows) == (100, 150)
    pair.target.put(STATE, long, long + b"7", b"raw")
    await pair.target.flush(101)
    assert (await pair.target.digest()).digest != same.digest


async def test_a_digest_is_that_of_one_entry_while_others_are_applied(pair: Pair) -> None:
    options = WriteBackOptions(seconds=0.001)
    digests = []
    for store in (pair.source, pair.target):
        scheduler = WriteBackScheduler(store, FakeLog(), options, lambda failure: None)
        hashing = asyncio.create_task(scheduler.digest(40))
        for index in range(1, 80):
            store.put(STATE, b"group", b"%d" % (index % 7), b"after %d" % index)
            if index == scheduler.exact_index:
                scheduler.reached()
            scheduler.applied(index)
            await asyncio.sleep(0.002 if store is pair.source else 0)
        digests.append(await hashing)
        assert await scheduler.digest(40) is None, "entry 40 has passed"
        scheduler.stop()
    assert digests[0] == digests[1]
    assert digests[0] is not None
    assert digests[0].index == 40


async def test_a_snapshot_is_installed_from_another_file_system(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    await fill(pair.source, 70)
    path, _ = await pair.copy()
    replace = os.replace

    def across(old: Path, new: Path) -> None:
        if str(old) == path:
            raise OSError(errno.EXDEV, "Invalid cross-device link")
        replace(old, new)

    monkeypatch.setattr(os, "replace", across)
    await pair.target.install_snapshot(path, 70)
    assert digest(pair.target) == digest(pair.source)
    assert "copy" not in names(pair.directory)


async def test_installing_a_snapshot_discards_unwritten_changes(pair: Pair) -> None:
    await fill(pair.source, 70)
    pair.target.put(STATE, b"object", b"only here", b"old")
    path, _ = await pair.copy()
    await pair.target.install_snapshot(path, 70)
    assert pair.target.get(STATE, b"object", b"only here") is None
    assert not pair.target.is_dirty


async def test_a_snapshot_is_consistent_while_write_backs_grow_the_file(pair: Pair) -> None:
    """The map doubles several times meanwhile, but must not move while a copy reads through it."""
    await fill(pair.source, 1, rows=2000)
    for number in range(2, 30):
        copying = asyncio.ensure_future(pair.copy(f"copy {number}"))
        await fill(pair.source, number, rows=2000, mark=bytes(50 * number))
        path, index = await copying
        assert number - 1 <= index <= number
        await pair.target.install_snapshot(path, index)
        assert pair.target.get(META, b"", b"index") == index
        for row in (0, 1999):
            found = pair.target.get(STATE, b"object", b"%d" % row)
            assert found is not None
            assert found.endswith(b"%d of entry %d" % (row, index))


async def test_installing_a_snapshot_waits_for_a_running_write_back(pair: Pair) -> None:
    await fill(pair.source, 70)
    path, _ = await pair.copy()
    pair.target.put(STATE, b"object", b"1", b"old")
    pair.target.write_back(5)
    await pair.target.install_snapshot(path, 70)
    assert digest(pair.target) == digest(pair.source)


@pytest.mark.parametrize("damage", ["another partition", "another index", "no file", "cut"])
async def test_a_wrong_snapshot_is_refused_and_changes_nothing(pair: Pair, damage: str) -> None:
    await fill(pair.source, 70)
    await fill(pair.target, 5, mark=b"old")
    before = digest(pair.target)
    path, index = await pair.copy()
    error: type[Exception] = WrongStore
    if damage == "another partition":
        other = LmdbStore.open(pair.directory / "other", partition=4)
        await other.close()
        path = str(pair.directory / "other" / "data.mdb")
    elif damage == "another index":
        index = 71
    elif damage == "no file":
        path, error = str(pair.directory / "nothing"), FileNotFoundError
    else:
        cut(path)
        error = StoreCorrupted
    with pytest.raises(error):
        await pair.target.install_snapshot(path, index)
    assert (digest(pair.target), pair.target.durable_index) == (before, 5)
    pair.target.put(STATE, b"object", b"1", b"goes on")
    await pair.target.flush(6)


async def test_a_failed_snapshot_does_not_affect_the_store(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    await fill(pair.source, 70)
    with pytest.raises((StoreFull, OSError)):
        await pair.copy("no/such/directory")
    await fill(pair.source, 71)
    assert (await pair.copy())[1] == 71


# ------------------------------------------------------------ the processor


async def copied(source: Fixture, path: str) -> int:
    done: asyncio.Future[int | None] = asyncio.get_running_loop().create_future()
    source.processor.take_snapshot(path, lambda index, error: done.set_result(index))
    return await done or 0


async def installed(target: Fixture, path: str, index: int) -> BaseException | None:
    done: asyncio.Future[BaseException | None] = asyncio.get_running_loop().create_future()
    target.processor.install_snapshot(path, index, done.set_result)
    return await done


async def test_a_processor_continues_after_an_installed_snapshot() -> None:
    files: dict[str, bytes] = {}
    source = leading(SnapshottingStore(files))
    source.processor.submit(invoke(1))
    await source.commit()
    index = await copied(source, "snapshot")
    assert index == source.processor.applied_index
    target = Fixture(SnapshottingStore(files))
    assert await installed(target, "snapshot", index) is None
    assert target.processor.applied_index == index
    assert digest(target.store) == digest(source.store)
    source.processor.submit(invoke(2))
    await source.commit()
    target.processor.on_committed(source.log.entries[index:])
    await loop_iterations()
    assert digest(target.store) == digest(source.store)


async def test_a_snapshot_that_can_not_be_read_is_reported_and_changes_nothing() -> None:
    files: dict[str, bytes] = {}
    target = Fixture(SnapshottingStore(files))
    source = leading(SnapshottingStore(files))
    index = await copied(source, "snapshot")
    error = await installed(target, "snapshot", index + 1)
    assert isinstance(error, StoreError)
    assert target.processor.applied_index == 0


async def test_a_digest_waits_for_an_earlier_one(pair: Pair) -> None:
    scheduler = WriteBackScheduler(pair.source, FakeLog(), WriteBackOptions(), lambda failure: None)
    scheduler.applied(1)
    abandoned, repeated = (asyncio.create_task(scheduler.digest(index)) for index in (40, 1))
    await asyncio.sleep(0)
    abandoned.cancel()
    assert (await repeated).index == 1
    scheduler.stop()
