"""The backup of one node: an `Archiver` for each group that the node leads.

A *group* is the Raft group of a partition or of a public log (an append-only log that clients use directly). Its
archiver uploads its entries and snapshots to the *archive*, the cluster's folder in the object store.
"""

from __future__ import annotations

import asyncio
import logging
import shutil
from collections.abc import Awaitable, Callable, Iterable, Mapping
from pathlib import Path

from holdfast_cluster.backup.archive import Archive, Manifest, open_store
from holdfast_cluster.backup.archiver import Archiver, Shared
from holdfast_cluster.backup.snapshot_sources import PartitionSnapshots, PublicLogSnapshots, SnapshotSource
from holdfast_cluster.config.config import Config
from holdfast_log.node.log_node import LogNode
from holdfast_log.node.replica import Replica
from holdfast_log.types import PUBLIC_LOG_FIRST, LogError
from holdfast_partition_processor.leader.processor import PartitionProcessor

logger = logging.getLogger(__name__)

POLL_SECONDS = 0.1
"""Interval at which leaderships and commit indexes are read. It is the precision of a public log's restore time."""
LAST_UPLOAD_SECONDS = 2.0
"""Longest time that a stopping node waits for the upload of its last entries."""
CLAIM_SECONDS = 1.0
"""Time for which the archivers share one check of the archive's manifest."""


class NodeBackup:
    def __init__(
        self,
        config: Config,
        processors: Mapping[int, PartitionProcessor],
        *,
        clock_ms: Callable[[], int],
        archive_name: Callable[[], Awaitable[str]],
        deployments: Callable[[], Iterable[str]],
    ) -> None:
        """``archive_name`` asks the cluster for its archive's name, and raises BackupError. Raises BackupError."""
        open_store(config.backup.url)  # A missing package must stop the start, rather than every upload.
        self.archivers: dict[int, Archiver] = {}
        self.shared = Shared(config.backup, clock_ms, self._open_archive)
        self._config = config
        self._processors = processors
        self._archive_name = archive_name
        self._deployments = deployments
        self._directory = Path(config.node.data_dir) / "backup"
        self._archive: Archive | None = None
        self._claimed_until = 0.0
        self._archive_lock = asyncio.Lock()
        self._snapshot_lock = asyncio.Lock()
        self._timer: asyncio.TimerHandle | None = None
        self._ending: set[asyncio.Task[None]] = set()

    @property
    def url(self) -> str:
        """The archive's URL, or the store's until the archive's name is known."""
        return self._config.backup.url if self._archive is None else self._archive.url

    def start(self, log: LogNode) -> None:
        """Call this before the log starts, so that a restart trims no entry that waits for its upload."""
        if self._directory.exists():
            shutil.rmtree(self._directory)
        self._poll(log)

    async def flush(self, seconds_max: float, flush_id: bytes) -> list[int]:
        """Upload all that the groups led here have acknowledged, and return the groups that finished in time."""

        async def flushed(archiver: Archiver) -> bool:
            try:
                async with asyncio.timeout(seconds_max):
                    await archiver.flush(flush_id)
            except (TimeoutError, LogError):
                return False
            return True

        archivers = dict(self.archivers)
        results = await asyncio.gather(*map(flushed, archivers.values()))
        return [number for number, result in zip(archivers, results, strict=True) if result]

    async def close(self) -> None:
        """Upload the last entries if the store is fast enough, and stop."""
        if self._timer is not None:
            self._timer.cancel()
        if not any(archiver.problem for archiver in self.archivers.values()):
            await self.flush(LAST_UPLOAD_SECONDS, b"stop")
        for number in list(self.archivers):
            self._stop_archiver(number)
        if self._ending:
            await asyncio.wait(self._ending)

    def _poll(self, log: LogNode) -> None:
        self._timer = asyncio.get_running_loop().call_later(POLL_SECONDS, self._poll, log)
        replicas = {number: log.group(number) for number in log.hosted}
        for number, archiver in list(self.archivers.items()):
            if number not in replicas or not self._leads(replicas[number]) or replicas[number].term != archiver.term:
                self._stop_archiver(number)
        backlog_bytes_max = self._config.backup.backlog_max_bytes
        for number, replica in replicas.items():
            if number not in self.archivers and self._leads(replica):
                self.archivers[number] = Archiver(replica, self._source(replica), self.shared)
            if number in self.archivers:
                self.archivers[number].note_commits()
                replica.retain_after(self.archivers[number].archived_index, backlog_bytes_max)
            else:  # A follower retains a tail anyway, from which it continues if it is elected.
                replica.retain_after(0 if replica.alone or replica.leader is None else None, backlog_bytes_max)

    def _leads(self, replica: Replica) -> bool:
        if replica.partition >= PUBLIC_LOG_FIRST:
            return replica.raft.serves
        processor = self._processors.get(replica.partition)
        return processor is not None and processor.is_leading

    def _source(self, replica: Replica) -> SnapshotSource:
        if replica.partition >= PUBLIC_LOG_FIRST:
            return PublicLogSnapshots(replica, self.shared.clock_ms)
        processor = self._processors[replica.partition]
        return PartitionSnapshots(
            processor, self._directory, self._snapshot_lock, self.shared.threads, self._deployments
        )

    def _stop_archiver(self, number: int) -> None:
        for task in self.archivers.pop(number).cancel():
            self._ending.add(task)
            task.add_done_callback(self._ending.discard)

    async def _open_archive(self) -> Archive:
        """Return the cluster's archive, after checking that it exists and accepts writes. Raises BackupError."""
        loop, node = asyncio.get_running_loop(), self._config.node
        async with self._archive_lock:
            if self._archive is None:
                url = f"{self._config.backup.url}/{await self._archive_name()}"
                self._archive = Archive(await self.shared.threads.run(open_store, url))
                logger.info("backing up to %s", url)
            if loop.time() >= self._claimed_until:
                await self.shared.threads.run(self._archive.claim, Manifest(node.cluster, node.partitions))
                self._claimed_until = loop.time() + CLAIM_SECONDS
            return self._archive
