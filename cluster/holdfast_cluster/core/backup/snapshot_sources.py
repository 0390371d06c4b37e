"""Takes the snapshots of partitions and of public logs for a backup, and uploads their parts.

A partition's snapshot is a copy of its tables' file, stored in pieces called *parts*. A public log has no state
besides its entries, so its snapshot only records where it starts.
"""

from __future__ import annotations

import asyncio
import os
import secrets
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import NamedTuple, Protocol

from holdfast_cluster.core.backup.archive import PART_BYTES, GroupArchive, SnapshotId
from holdfast_cluster.core.backup.object_store import BackupError, require_free_space
from holdfast_cluster.core.backup.threads import StoreThreads
from holdfast_log.node.replica import Replica
from holdfast_partition_processor.leader.processor import PartitionProcessor
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.cluster.history import BACKUP_FORMAT
from holdfast_partition_processor.model.operations.erasure import ERASURE_MARK

PART_RETRY_SECONDS = (0.5, 2.0, 8.0)
"""Waits between the attempts to upload one part, so that a brief failure does not restart a large snapshot."""


class Uploaded(NamedTuple):
    """A snapshot whose parts are in the store. The fields are those of `Snapshot`."""

    id: SnapshotId
    required_index: int
    parts: int = 0
    stored_bytes: int = 0
    deployments: tuple[str, ...] = ()


class SnapshotSource(Protocol):
    @property
    def erased_index(self) -> int:
        """Snapshots before this entry may hold erased values; 0 if nothing was erased."""

    async def upload(self, group: GroupArchive) -> Uploaded:
        """Take a snapshot and upload its parts. Raises BackupError, LogError, StoreError or OSError."""


class PublicLogSnapshots:
    erased_index = 0

    def __init__(self, replica: Replica, clock_ms: Callable[[], int]) -> None:
        self._replica = replica
        self._clock_ms = clock_ms

    async def upload(self, group: GroupArchive) -> Uploaded:
        """Note where the log starts. The entries so far are required, because they include the trim that led there."""
        replica = self._replica
        return Uploaded(SnapshotId(replica.first_index - 1, self._clock_ms(), secrets.token_hex(8)), replica.delivered)


class PartitionSnapshots:
    """Copies the tables to a local file first: their memory map can't grow during a copy, so it must be brief."""

    def __init__(
        self,
        processor: PartitionProcessor,
        directory: Path,
        lock: asyncio.Lock,
        threads: StoreThreads,
        deployments: Callable[[], Iterable[str]],
    ) -> None:
        """``lock`` is shared by a node's partitions, so that ``directory`` holds one copy at a time."""
        self._processor = processor
        self._directory = directory
        self._lock = lock
        self._threads = threads
        self._deployments = deployments

    @property
    def erased_index(self) -> int:
        return self._processor.storage.get(t.META, b"", ERASURE_MARK) or 0

    async def upload(self, group: GroupArchive) -> Uploaded:
        processor, token = self._processor, secrets.token_hex(8)
        await self._upgrade_tables()
        path = self._directory / f"{token}.mdb"
        async with self._lock:
            try:
                await processor.save()
                await asyncio.to_thread(self._create, path, processor.file_bytes)
                id = SnapshotId(await self._copy(path), processor.clock_ms(), token)
                deployments = tuple(self._deployments())
                parts = -(-path.stat().st_size // PART_BYTES)
                return Uploaded(id, id.applied_index, parts, await self._send(group, id, path, parts), deployments)
            finally:
                await asyncio.to_thread(path.unlink, missing_ok=True)

    async def _upgrade_tables(self) -> None:
        """Wait until tables that an older release has left have a format that can be backed up. Raises BackupError."""
        while (self._processor.storage.get(t.META, b"", t.FORMAT) or 0) < BACKUP_FORMAT:
            if not self._processor.is_leading:
                raise BackupError("the partition's leader has not yet upgraded its tables")
            self._processor.raise_format(BACKUP_FORMAT)
            await asyncio.sleep(0.05)

    def _create(self, path: Path, size_bytes: int) -> None:
        self._directory.mkdir(mode=0o700, exist_ok=True)
        require_free_space(self._directory, size_bytes)
        path.touch(mode=0o600)

    async def _copy(self, path: Path) -> int:
        copied: asyncio.Future[int] = asyncio.get_running_loop().create_future()

        def done(index: int | None, error: BaseException | None) -> None:
            if copied.cancelled():
                path.unlink(missing_ok=True)
            elif error is not None:
                copied.set_exception(error)
            else:
                assert index is not None
                copied.set_result(index)

        self._processor.take_snapshot(str(path), done)
        return await copied

    async def _send(self, group: GroupArchive, id: SnapshotId, path: Path, parts: int) -> int:
        """Upload the file and return its stored size."""

        def send_part(number: int) -> int:
            with path.open("rb") as file:
                return group.add_part(id, number, os.pread(file.fileno(), PART_BYTES, number * PART_BYTES))

        stored_bytes = 0
        for number in range(parts):
            for seconds in (*PART_RETRY_SECONDS, None):
                try:
                    stored_bytes += await self._threads.run(send_part, number)
                    break
                except BackupError:
                    if seconds is None:  # Otherwise the attempts would fill a store that has too little space.
                        keys = [group.part_key(id, each) for each in range(number + 1)]
                        await self._threads.run(group.archive.store.delete, keys)
                        raise
                    await asyncio.sleep(seconds)
        return stored_bytes
