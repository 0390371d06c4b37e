"""Builds an archive of two partitions object by object, for tests that need an exact layout and no node."""

import asyncio
import os
from contextlib import asynccontextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from holdfast_cluster.core.backup.archive import (
    Archive,
    ArchivedEntry,
    Chunk,
    Manifest,
    Snapshot,
    SnapshotId,
    open_store,
)
from holdfast_log.types import EntryKind
from holdfast_partition_processor.model.log_encoding import encode_batch
from holdfast_partition_processor.tables.store import LmdbStore

TERM = 5_000_000


def time_of(index: int) -> int:
    """Entry ``index`` of every group is written and committed at this time."""
    return 1_000 * index


@asynccontextmanager
async def open_tables(directory: Path, partition: int):
    store = LmdbStore.open(directory, partition=partition)
    try:
        yield store
    finally:
        await store.close()


def watch_tables(monkeypatch) -> tuple[set[int], list[int]]:
    """Collect the inodes that ``os.fsync`` is called for, and the indexes at which tables are written back."""
    synced, flushed, fsync, flush = set(), [], os.fsync, LmdbStore.flush

    def note_fsync(descriptor):
        synced.add(os.fstat(descriptor).st_ino)
        fsync(descriptor)

    def note_flush(store, index):
        flushed.append(index)
        return flush(store, index)

    monkeypatch.setattr(os, "fsync", note_fsync)
    monkeypatch.setattr(LmdbStore, "flush", note_flush)
    return synced, flushed


class BuiltArchive(Archive):
    def __init__(self, directory: Path) -> None:
        super().__init__(open_store(f"file://{directory}"))
        self.directory = directory
        self.claim(Manifest("old", 2))

    def add_entries(self, group: int, first: int, *contents) -> str:
        """Add a chunk with an entry for each command or payload, and return its key."""
        numbered = list(enumerate(contents, first))
        payloads = [each if type(each) is bytes else encode_batch(time_of(index), [each]) for index, each in numbered]
        entries = [ArchivedEntry(TERM, EntryKind.NORMAL, payload) for payload in payloads]
        times = [(index, time_of(index)) for index, _ in numbered]
        self.group(group).add_chunk(Chunk(first, numbered[-1][0], 0, entries, times))
        return self.group(group).chunk_key(first)

    def add_snapshot(
        self, group: int, index: int, *parts: bytes, chunk_first=1, required_index=None, time_ms=None
    ) -> SnapshotId:
        id = SnapshotId(index, time_ms or time_of(index) + 1, "0" * 16)
        for number, part in enumerate(parts):
            self.group(group).add_part(id, number, part)
        required_index = index if required_index is None else required_index
        self.group(group).add_snapshot(id, Snapshot(chunk_first, required_index, len(parts)))
        return id

    async def tables(self, partition: int, index: int, *rows) -> bytes:
        """Return a tables' file after entry ``index``. ``rows`` are the arguments of `Storage.put`."""
        with TemporaryDirectory(dir=self.directory.parent) as directory:
            async with open_tables(Path(directory), partition) as store:
                for row in rows:
                    store.put(*row)
                store.time_ms = time_of(index)
                await store.flush(index)
            return await asyncio.to_thread(Path(directory, "data.mdb").read_bytes)

    def damage(self, key: str) -> None:
        (self.directory / key).write_bytes(b"damaged")

    def stored_keys(self) -> set[str]:
        return {str(path.relative_to(self.directory)) for path in self.directory.glob("*/*/*")}


class InlineThreads:
    """A `StoreThreads` that does the work in the event loop."""

    async def run(self, work, *args):
        await asyncio.sleep(0)
        return work(*args)
