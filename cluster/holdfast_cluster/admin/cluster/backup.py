"""The backup as a whole: the name of its archive, its status across nodes, and flushing it.

A cluster that was neither restored nor recovered looks into the store once, before it names its archive. An archive
under its own name then means a *fresh start*: the data was lost. That is a trouble until an operator accepts it.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from hashlib import sha256
from typing import NamedTuple

from holdfast_cluster.admin.cluster.founding import POLL_SECONDS, Founding
from holdfast_cluster.admin.commands import submit_command
from holdfast_cluster.admin.node_core import NodeCore, ask_other_nodes
from holdfast_cluster.admin.node_methods import (
    NOTHING,
    TEXT,
    NodeMethod,
    as_msgpack,
    as_protobuf,
)
from holdfast_cluster.core.backup.archive_names import new_archive_name
from holdfast_cluster.core.backup.node_backup import NodeBackup
from holdfast_cluster.core.backup.object_store import BackupError
from holdfast_cluster.core.backup.recorder import NO_LEADER, Answer, Inquiry, misconfiguration
from holdfast_cluster.core.routing.admin_error import AdminError, Refused, Unavailable
from holdfast_cluster.core.routing.router import Router
from holdfast_log.types import group_name, public_log_group
from holdfast_partition_processor.leader.processor import PartitionProcessor
from holdfast_partition_processor.machine.deployments import CATALOG_PARTITION
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.cluster.history import ARCHIVE_DOCUMENT, FRESH_START_DOCUMENT, HISTORY_START
from holdfast_partition_processor.model.command import PutDocument
from holdfast_proto import admin_pb2 as pb

ARCHIVE_NAME = NodeMethod("ArchiveName", NOTHING, TEXT)
BACKUP_OF_NODE = NodeMethod("BackupOfNode", NOTHING, as_protobuf(pb.BackupStatus))
BACKUP_INQUIRY = NodeMethod("BackupInquiry", as_msgpack(Inquiry), as_msgpack(Answer))
RECORD_ACCEPTANCE = NodeMethod("RecordFreshStartAcceptance", NOTHING, as_msgpack(bool))

LISTING_SECONDS_MAX = 25.0
"""Shorter than the deadline of a request to a leader, so that the error blames the store."""
FOUNDING_SECONDS_MAX = 12.0
"""Longest wait for a cluster to form after its fresh start is accepted. It is below the CLI's timeout."""
FLUSH_REQUEST_SECONDS_MAX = 3.0
"""Time after which a request returns incomplete, so that the caller can check its own deadline."""


class BackupFailures(NamedTuple):
    """The first failure of each kind that a node reports; empty if there is none.

    A group on which no node reports is none, as that happens whenever its leader changes. If it lasts, no record can be
    written, which the recorder reports.
    """

    of_uploads: str = ""
    of_records: str = ""
    fresh_start: str = ""


def failures_in(by_node: Mapping[str, pb.BackupStatus]) -> BackupFailures:
    reports = [report for report in by_node.values() if report.enabled]
    if not reports:
        return BackupFailures()
    of_groups = (f"{group.name}: {group.problem}" for report in reports for group in report.groups if group.problem)
    return BackupFailures(
        of_uploads=misconfiguration({node: report.url for node, report in by_node.items()}) or next(of_groups, ""),
        of_records=next((report.problem for report in reports if report.problem), ""),
        fresh_start=next((report.fresh_start for report in reports if report.fresh_start), ""),
    )


async def ask_archive_name(router: Router) -> str:
    """Return the name of the cluster's archive, from the leader of partition 0. Raises BackupError."""
    try:
        return await ARCHIVE_NAME.at_leader(router, CATALOG_PARTITION, request=None)
    except AdminError as error:
        raise BackupError(f"the name of the archive is not known yet: {error.message}") from error


async def ask_other_backups(node: NodeCore, inquiry: Inquiry) -> list[Answer]:
    """Return the answers of the other nodes to this node's recorder."""
    responses = await ask_other_nodes(node, BACKUP_INQUIRY, inquiry, may_relay=True)
    return [each for each in responses.values() if each is not None]


def is_fresh_start_accepted(node: NodeCore) -> bool | None:
    """Return None unless this node leads partition 0 and a fresh start was reported. Accepting empties the document."""
    processor = node.processors.get(CATALOG_PARTITION)
    if processor is None or not processor.is_leading:
        return None
    earlier = processor.storage.get(t.DOCUMENTS, b"", FRESH_START_DOCUMENT.encode())
    return None if earlier is None else not earlier


def _document(processor: PartitionProcessor, name: str) -> str:
    return (processor.storage.get(t.DOCUMENTS, b"", name.encode()) or b"").decode()


class BackupAdmin:
    """Serves the admin operations on the continuous backup, by combining the reports of all partitions' leaders."""

    def __init__(
        self,
        node: NodeCore,
        backup: NodeBackup | None,
        public_logs: int,
        omitted_blobs: Callable[[], str] = lambda: "",
    ) -> None:
        """``backup`` is None if this node has no ``backup.url``."""
        node.methods.serve(ARCHIVE_NAME, self._archive_name)
        node.methods.serve(BACKUP_OF_NODE, self._status_here)
        node.methods.serve(BACKUP_INQUIRY, self._answer_inquiry)
        node.methods.serve(RECORD_ACCEPTANCE, self._record_acceptance)
        self.founding = Founding(node)
        self._node = node
        self._backup = backup
        self._omitted_blobs = omitted_blobs
        self._groups = [*range(node.router.partitions), *map(public_log_group, range(public_logs))]
        self._naming = asyncio.Lock()

    async def status(self) -> pb.BackupStatus:
        """Combine the newest record that any node knows with the reports of all leaders."""
        by_node = await self._reports()
        reports = [report for report in by_node.values() if report.enabled]
        if not reports:
            return pb.BackupStatus()
        reported = {group.name: group for report in reports for group in report.groups}
        groups = [
            reported.get(name) or pb.BackupGroup(name=name, number=number, problem=NO_LEADER)
            for number, name in zip(self._groups, map(group_name, self._groups), strict=True)
        ]
        newest = max(reports, key=lambda report: (report.restorable_until_ms, report.lag_ms))
        status = pb.BackupStatus(
            enabled=True,
            url=max((report.url for report in reports), key=len),
            groups=groups,
            restorable_until_ms=newest.restorable_until_ms,
            lag_ms=max(newest.lag_ms, *(group.lag_ms for group in groups)),
            verified_ms=max(report.verified_ms for report in reports),
            verification_failed_ms=max(report.verification_failed_ms for report in reports),
        )
        # The retention may have deleted snapshots since the record was written.
        oldest_ms = max(group.oldest_snapshot_ms for group in groups)
        if newest.restorable_from_ms and oldest_ms <= max(newest.restorable_from_ms, newest.restorable_until_ms):
            status.restorable_from_ms = max(newest.restorable_from_ms, oldest_ms)
            status.oldest_snapshot_ms = oldest_ms if all(group.oldest_snapshot_ms for group in groups) else 0
        failures = failures_in(by_node)
        unknown = next((f"{group.name}: {group.problem}" for group in groups if not group.node), "")
        status.problem = failures.of_uploads or unknown or failures.of_records
        status.fresh_start = failures.fresh_start
        status.omitted_blobs = self._omitted_blobs()
        return status

    async def failures(self) -> BackupFailures:
        return failures_in(await self._reports())

    async def flush(self, request_id: str = "") -> pb.FlushBackupResponse:
        """Wait a few seconds until the archive's record covers all that was acknowledged before this call."""
        if not (status := await self.status()).enabled:
            raise Refused("this cluster has no backup: set backup.url on every node")
        if self._backup is None:
            raise Refused(status.problem)
        flush_id = sha256(request_id.encode()).digest() if request_id else secrets.token_bytes(16)
        try:
            async with asyncio.timeout(FLUSH_REQUEST_SECONDS_MAX):
                await self._backup.recorder.flush(flush_id)
        except TimeoutError:
            return pb.FlushBackupResponse(complete=False, status=await self.status())
        return pb.FlushBackupResponse(complete=True, status=await self.status())

    async def accept_fresh_start(self) -> pb.AcceptFreshStartResponse:
        """Let waiting nodes found the cluster, and end the trouble. This works without the store."""
        if self._backup is None:
            raise Refused("this node has no backup.url")
        router, have_waited = self._node.router, False
        try:
            async with asyncio.timeout(FOUNDING_SECONDS_MAX):
                while not router.ready:  # A node may connect only now.
                    have_waited |= await self.founding.allow()
                    await asyncio.sleep(POLL_SECONDS)
        except TimeoutError:
            raise Unavailable("the cluster has not formed; start all nodes of cluster.nodes, and repeat this") from None
        was_reported = await RECORD_ACCEPTANCE.at_leader(router, CATALOG_PARTITION, request=None)
        return pb.AcceptFreshStartResponse(changed=have_waited or was_reported)

    async def _reports(self) -> dict[str, pb.BackupStatus]:
        own, others = await asyncio.gather(
            self._status_here(None), ask_other_nodes(self._node, BACKUP_OF_NODE, request=None, may_relay=True)
        )
        return {self._node.name: own} | {node: answer for node, answer in others.items() if answer is not None}

    # ------------------------------------------------------------ requests of other nodes

    async def _archive_name(self, _: None) -> str:
        """On the leader of partition 0, return the archive's name, choosing it the first time. Raises AdminError.

        The name is part of the replicated state. So a cluster that was founded again or restored has another archive,
        even with the same settings.
        """
        processor = self._node.processors[CATALOG_PARTITION]
        earlier = await self._earlier_archives(processor)  # A store that hangs must not hold the lock.
        async with self._naming:
            return await self._name_archive(processor, earlier)

    async def _earlier_archives(self, processor: PartitionProcessor) -> list[str]:
        """Return the archives whose data a new cluster lacks. Raises Unavailable."""
        is_continued = processor.storage.get(t.META, b"", HISTORY_START) is not None
        if self._backup is None or is_continued or _document(processor, ARCHIVE_DOCUMENT):
            return []
        try:
            async with asyncio.timeout(LISTING_SECONDS_MAX):
                return await self._backup.list_archives()
        except TimeoutError:
            raise Unavailable(f"{self._backup.url} was not listed within {LISTING_SECONDS_MAX:g} s") from None
        except BackupError as error:
            raise Unavailable(str(error)) from error

    async def _name_archive(self, processor: PartitionProcessor, earlier: Sequence[str] = ()) -> str:
        if not processor.is_leading:  # Its tables may have been closed while the store was listed.
            raise Unavailable("the leader of partition 0 has changed")
        if name := _document(processor, ARCHIVE_DOCUMENT):
            return name
        if earlier:  # This comes first, because nothing is checked once the archive has a name.
            await submit_command(processor, partial(PutDocument, FRESH_START_DOCUMENT, " and ".join(earlier).encode()))
        name = new_archive_name(self._node.cluster)
        await submit_command(processor, partial(PutDocument, ARCHIVE_DOCUMENT, name.encode()))
        return name

    async def _record_acceptance(self, _: None) -> bool:
        """On the leader of partition 0, end the trouble or prevent it, and return whether it had begun."""
        processor = self._node.processors[CATALOG_PARTITION]
        async with self._naming:
            await self._name_archive(processor)
            was_reported = bool(_document(processor, FRESH_START_DOCUMENT))
            if was_reported:
                await submit_command(processor, partial(PutDocument, FRESH_START_DOCUMENT, b""))
            return was_reported

    def _fresh_start_here(self) -> str:
        processor = self._node.processors.get(CATALOG_PARTITION)
        if processor is not None and processor.is_leading and (earlier := _document(processor, FRESH_START_DOCUMENT)):
            return f"this cluster started empty, and may repeat work, although it has a backup in {earlier}"
        return self.founding.reason

    async def _status_here(self, _: None) -> pb.BackupStatus:
        if self._backup is None:
            return pb.BackupStatus()
        recorder = self._backup.recorder
        recorder.look_for_verifications()
        recorded = {} if recorder.record is None else recorder.record.groups
        groups = [
            pb.BackupGroup(
                name=group_name(number),
                number=number,
                node=self._node.name,
                archived_index=archiver.archived_index,
                committed_index=archiver.committed_index,
                recorded_index=recorded[number].index if number in recorded else 0,
                lag_ms=archiver.lag_ms,
                restorable_from_ms=archiver.restorable_from_ms,
                oldest_snapshot_ms=archiver.snapshots[0].time_ms if archiver.snapshots else 0,
                newest_snapshot_ms=archiver.snapshots[-1].time_ms if archiver.snapshots else 0,
                problem=archiver.problem,
            )
            for number, archiver in self._backup.archivers.items()
        ]
        return pb.BackupStatus(
            enabled=True,
            url=self._backup.url,
            groups=groups,
            restorable_from_ms=0 if recorder.record is None else recorder.record.restorable_from_ms,
            restorable_until_ms=0 if recorder.record is None else recorder.record.time_ms,
            lag_ms=recorder.lag_ms,
            verified_ms=recorder.verified_ms,
            verification_failed_ms=recorder.verification_failed_ms,
            problem=recorder.problem,
            fresh_start=self._fresh_start_here(),
        )

    async def _answer_inquiry(self, inquiry: Inquiry) -> Answer:
        if self._backup is None:
            return Answer(self._node.name, url="")
        return await self._backup.answer(inquiry)
