"""A partition's snapshot is uploaded completely or not at all, and leaves no copy of the tables behind."""

import asyncio
import stat
from pathlib import Path
from types import SimpleNamespace

import pytest

from holdfast_cluster.core.backup import object_store, snapshot_sources
from holdfast_cluster.core.backup.object_store import BackupError, StoreUnavailable
from holdfast_cluster.core.backup.snapshot_sources import PartitionSnapshots, PublicLogSnapshots
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.cluster.history import BACKUP_FORMAT
from holdfast_partition_processor.tables.memory_store import MemoryStorage
from tests.cluster.backup.built_archive import BuiltArchive, InlineThreads

TABLES = b"0123456789"


class Processor:
    """It has applied entry 7, and has written its tables back up to entry 3."""

    is_leading, file_bytes = True, len(TABLES)

    def __init__(self):
        self.storage, self.saved_index, self.copy_error = MemoryStorage(), 3, None
        self.storage.put(t.META, b"", t.FORMAT, BACKUP_FORMAT)

    def clock_ms(self):
        return 1_000

    def raise_format(self, format_needed):
        self.storage.put(t.META, b"", t.FORMAT, format_needed)

    async def save(self):
        self.saved_index = 7

    def take_snapshot(self, path, done):
        assert stat.S_IMODE(Path(path).stat().st_mode) == 0o600
        Path(path).write_bytes(TABLES)
        done(None if self.copy_error else self.saved_index, self.copy_error)


@pytest.fixture
def site(tmp_path, monkeypatch):
    monkeypatch.setattr(snapshot_sources, "PART_BYTES", 4)
    monkeypatch.setattr(snapshot_sources, "PART_RETRY_SECONDS", (0,))
    archive, processor = BuiltArchive(tmp_path / "archive"), Processor()
    source = PartitionSnapshots(processor, tmp_path / "copies", asyncio.Lock(), InlineThreads(), lambda: ["dp_1"])
    yield SimpleNamespace(archive=archive, processor=processor, upload=lambda: source.upload(archive.group(0)))
    assert not list(tmp_path.glob("copies/*"))


def fail_last_part(site, monkeypatch, times):
    create, failures = site.archive.store.create, [StoreUnavailable("refused")] * times

    def failing(key, content):
        stored = create(key, content)
        if key.endswith("000002") and failures:
            raise failures.pop()
        return stored

    monkeypatch.setattr(site.archive.store, "create", failing)


async def test_a_snapshot_has_the_applied_entries_in_all_its_parts_despite_a_failure(site, monkeypatch):
    fail_last_part(site, monkeypatch, times=1)
    uploaded = await site.upload()
    assert (uploaded.id.applied_index, uploaded.required_index, uploaded.deployments) == (7, 7, ("dp_1",))
    assert b"".join(site.archive.group(0).part(uploaded.id, number) for number in range(uploaded.parts)) == TABLES


async def test_a_part_that_keeps_failing_fails_the_snapshot_and_removes_its_parts(site, monkeypatch):
    fail_last_part(site, monkeypatch, times=2)
    with pytest.raises(StoreUnavailable):
        await site.upload()
    assert not site.archive.stored_keys()


async def test_a_failed_copy_is_not_uploaded(site):
    site.processor.copy_error = OSError("bad sector")
    with pytest.raises(OSError, match="bad sector"):
        await site.upload()
    assert not site.archive.stored_keys()


async def test_a_copy_does_not_fill_the_nodes_disk(site, monkeypatch):
    monkeypatch.setattr(object_store, "FREE_BYTES_MIN", 2**62)
    with pytest.raises(StoreUnavailable, match="copies is full"):
        await site.upload()


async def test_tables_of_an_earlier_format_are_copied_only_after_their_upgrade(site):
    site.processor.storage.put(t.META, b"", t.FORMAT, BACKUP_FORMAT - 1)
    site.processor.is_leading = False
    with pytest.raises(BackupError, match="not yet upgraded"):
        await site.upload()
    site.processor.is_leading = True
    await site.upload()
    assert site.processor.storage.get(t.META, b"", t.FORMAT) == BACKUP_FORMAT


async def test_a_public_logs_snapshot_requires_the_entries_that_record_its_trim(site):
    uploaded = await PublicLogSnapshots(SimpleNamespace(first_index=5, delivered=9), lambda: 1_000).upload(None)
    assert (uploaded.id.applied_index, uploaded.required_index) == (4, 9)


async def test_a_copy_that_ends_after_its_upload_was_cancelled_is_removed(site):
    copying = asyncio.get_running_loop().create_future()
    site.processor.take_snapshot = lambda *arguments: copying.set_result(arguments)
    upload = asyncio.create_task(site.upload())
    path, done = await copying
    upload.cancel()
    await asyncio.wait([upload])
    await asyncio.to_thread(Path(path).write_bytes, TABLES)
    done(7, None)
    assert not await asyncio.to_thread(Path(path).exists)
