"""The backup as a whole: the name of its archive, its status across nodes, and flushing it.

The *archive* is this cluster's folder in the backup's object store. A *group* is the Raft group of a partition or of a
public log (a log that users append to); its leader uploads its entries and snapshots.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import Awaitable, Callable
from hashlib import sha256

from holdfast_cluster.admin.commands import submit_command
from holdfast_cluster.admin.leader_requests import at_leader
from holdfast_cluster.admin.node_requests import AdminNode, NodeRequests, ask_other_nodes
from holdfast_cluster.backup.node_backup import NodeBackup
from holdfast_cluster.backup.object_store import BackupError
from holdfast_cluster.routing.admin_error import AdminError, Refused
from holdfast_cluster.routing.router import Router
from holdfast_log.types import group_name, public_log_group
from holdfast_partition_processor.machine.deployments import CATALOG_PARTITION
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.command import PutDocument
from holdfast_partition_processor.model.history import ARCHIVE_DOCUMENT
from holdfast_proto import admin_pb2 as pb

ARCHIVE_NAME, BACKUP_OF_NODE, FLUSH_BACKUP_OF_NODE = "ArchiveName", "BackupOfNode", "FlushBackupOfNode"

FLUSH_SECONDS_MAX = 1.5
"""Longest time that a node waits for its uploads before it responds; it must fit the deadline of `ask_other_nodes`."""
FLUSH_REQUEST_SECONDS_MAX = 3.0
"""Time after which the first pass of a request ends, so that the caller can check its own deadline."""
RETRY_SECONDS = 0.1


async def ask_archive_name(router: Router) -> str:
    """Return the name of the cluster's archive, from the leader of partition 0. Raises BackupError."""
    try:
        return (await at_leader(router, CATALOG_PARTITION, ARCHIVE_NAME, b"")).decode()
    except AdminError as error:
        raise BackupError(f"the name of the archive is not known yet: {error.message}") from error


class BackupAdmin:
    """Serves the admin operations on the continuous backup, by combining the reports of all partitions' leaders.

    ``between_nodes`` has the handlers of the internal methods that nodes call on each other for that.
    """

    def __init__(
        self,
        node: AdminNode,
        backup: NodeBackup | None,
        public_logs: int,
        others: Callable[[], NodeRequests | None],
    ) -> None:
        """``backup`` is None if this node has no ``backup.url``."""
        self.between_nodes: dict[str, Callable[[bytes], Awaitable[bytes]]] = {
            ARCHIVE_NAME: self._archive_name,
            BACKUP_OF_NODE: self._status_here,
            FLUSH_BACKUP_OF_NODE: self._flush_here,
        }
        self._node = node
        self._backup = backup
        self._groups = [*range(node.router.partitions), *map(public_log_group, range(public_logs))]
        self._others = others
        self._naming = asyncio.Lock()

    async def status(self) -> pb.BackupStatus:
        """Combine the reports of all leaders."""
        reports = [report for report in await self._ask_all(BACKUP_OF_NODE, b"") if report.enabled]
        if not reports:
            return pb.BackupStatus()
        reported = {group.name: group for report in reports for group in report.groups}
        unreported = "its backup is unknown: it has no leader, or the leader does not respond or has no backup.url"
        groups = [
            reported.get(name) or pb.BackupGroup(name=name, number=number, problem=unreported)
            for number, name in zip(self._groups, map(group_name, self._groups), strict=True)
        ]
        status = pb.BackupStatus(enabled=True, url=max((report.url for report in reports), key=len), groups=groups)
        status.lag_ms = max(group.lag_ms for group in groups)
        status.problem = next((f"{group.name}: {group.problem}" for group in groups if group.problem), "")
        if other := next((report.url for report in reports if not f"{status.url}/".startswith(f"{report.url}/")), ""):
            status.problem = f"the nodes back up to different places, {status.url} and {other}; set the same backup.url"
        elif all(group.restorable_from_ms for group in groups):
            status.restorable_from_ms = max(group.restorable_from_ms for group in groups)
            status.restorable_until_ms = max(status.restorable_from_ms, time.time_ns() // 1_000_000 - status.lag_ms)
        if all(group.oldest_snapshot_ms for group in groups):
            status.oldest_snapshot_ms = max(group.oldest_snapshot_ms for group in groups)
        return status

    async def flush(self, request_id: str = "") -> pb.FlushBackupResponse:
        """Wait a few seconds until a restore would include all that was acknowledged before this call.

        A snapshot that is taken during the first pass may depend on later entries of other partitions, which the second
        pass uploads.
        """
        if not (await self.status()).enabled:
            raise Refused("this cluster has no backup: set backup.url on every node")
        deadline = time.monotonic() + FLUSH_REQUEST_SECONDS_MAX
        flush_id = sha256(request_id.encode()).digest() if request_id else secrets.token_bytes(16)
        complete = await self._flush_all(flush_id + b"1", deadline) and await self._flush_all(
            flush_id + b"2", deadline + FLUSH_REQUEST_SECONDS_MAX
        )
        status = await self.status()
        return pb.FlushBackupResponse(complete=complete and status.restorable_from_ms > 0, status=status)

    async def _flush_all(self, flush_id: bytes, deadline: float) -> bool:
        """Ask the leaders until each group has been flushed once. Return False at the deadline."""
        remaining = set(self._groups)
        while True:
            for report in await self._ask_all(FLUSH_BACKUP_OF_NODE, flush_id):
                remaining -= {group.number for group in report.groups}
            if not remaining or time.monotonic() >= deadline:
                return not remaining
            await asyncio.sleep(RETRY_SECONDS)

    async def _ask_all(self, method: str, request: bytes) -> list[pb.BackupStatus]:
        own, others = await asyncio.gather(
            self.between_nodes[method](request), ask_other_nodes(self._node, self._others(), method, request)
        )
        return [pb.BackupStatus.FromString(each) for each in (own, *others.values()) if each is not None]

    # ------------------------------------------------------------ requests of other nodes

    async def _archive_name(self, request: bytes) -> bytes:
        """On the leader of partition 0, return the archive's name, choosing it the first time. Raises AdminError.

        The name is part of the replicated state. So a cluster that was founded again or restored has another archive,
        even with the same settings.
        """
        async with self._naming:
            processor = self._node.processors[CATALOG_PARTITION]
            name = processor.storage.get(t.DOCUMENTS, b"", ARCHIVE_DOCUMENT.encode())
            if name is None:
                founded = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
                name = f"{self._node.cluster}-{founded}-{secrets.token_hex(4)}".encode()
                await submit_command(processor, lambda number: PutDocument(ARCHIVE_DOCUMENT, name, number))
            return name

    async def _status_here(self, request: bytes) -> bytes:
        if self._backup is None:
            return b""
        groups = [
            pb.BackupGroup(
                name=group_name(number),
                number=number,
                node=self._node.name,
                archived_index=archiver.archived_index,
                lag_ms=archiver.lag_ms,
                restorable_from_ms=archiver.restorable_from_ms,
                oldest_snapshot_ms=archiver.snapshots[0].time_ms if archiver.snapshots else 0,
                newest_snapshot_ms=archiver.snapshots[-1].time_ms if archiver.snapshots else 0,
                problem=archiver.problem,
            )
            for number, archiver in self._backup.archivers.items()
        ]
        return pb.BackupStatus(enabled=True, url=self._backup.url, groups=groups).SerializeToString()

    async def _flush_here(self, flush_id: bytes) -> bytes:
        """Return a status that lists only the groups that were flushed."""
        flushed = [] if self._backup is None else await self._backup.flush(FLUSH_SECONDS_MAX, flush_id)
        return pb.BackupStatus(groups=[pb.BackupGroup(number=number) for number in flushed]).SerializeToString()
