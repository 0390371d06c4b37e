"""Stores the erasures as documents of partition 0, and drives them while this node leads it.

::

    rows deleted ─▶ ON_NODES ── every node has replaced its files ─▶ IN_BACKUP ── its objects have expired ─▶ ERASED
                       └──────────── a restore or a recovery ──▶ INTERRUPTED ◀──┘

A phase ends only on what the nodes and the backup's store report, never after a time.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from functools import partial
from pathlib import Path

import msgspec
from msgspec.structs import replace

from holdfast_cluster.admin.audit import AuditLog
from holdfast_cluster.admin.cluster.maintenance import ReplicaMaintenance
from holdfast_cluster.admin.commands import submit_command
from holdfast_cluster.admin.erasure.documents import Erasure, stored_erasures
from holdfast_cluster.admin.erasure.remains import (
    SCRUB_NODE,
    Marks,
    NodeScrubber,
    oldest_objects,
    other_archives,
)
from holdfast_cluster.admin.erasure.steps import ERASURE_STEP, Mark, Trim, run_step, serve_step
from holdfast_cluster.admin.node_core import NodeCore, ask_other_nodes
from holdfast_cluster.admin.node_methods import (
    NOTHING,
    TEXT,
    NodeMethod,
    as_msgpack,
    as_protobuf,
)
from holdfast_cluster.core.backup.node_backup import NodeBackup
from holdfast_cluster.core.backup.object_store import BackupError
from holdfast_cluster.core.config.config import Config
from holdfast_cluster.core.routing.admin_error import AdminError, ResourceExhausted
from holdfast_partition_processor.machine.deployments import CATALOG_PARTITION
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.cluster.history import ARCHIVE_DOCUMENT, HISTORY_START
from holdfast_partition_processor.model.command import PutDocument
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.names.namespaces import namespace_of
from holdfast_proto.system.back_off import BackOff

logger = logging.getLogger(__name__)

ERASURES_MAX = 5_000
"""Erasures that a namespace keeps. The oldest that has ended makes room; the audit log still has its records."""
POLL_SECONDS_MIN, POLL_SECONDS_MAX = 0.1, 10.0
"""The pause between two rounds doubles while nothing changes."""
BACKUP_POLL_SECONDS = 60.0
_ENDED = (pb.Erasure.ERASED, pb.Erasure.INTERRUPTED)


ADD_ERASURE = NodeMethod("AddErasure", as_msgpack(Erasure), NOTHING)

READ_ERASURES = NodeMethod("ReadErasures", TEXT, as_protobuf(pb.ListErasuresResponse))


class ErasureTracker:
    def __init__(
        self,
        node: NodeCore,
        config: Config,
        audit: AuditLog,
        maintenance: ReplicaMaintenance,
        backup: NodeBackup | None,
    ) -> None:
        self._backup = backup
        self._node = node
        self._backup_config = config.backup
        self._audit = audit
        self._scrubber = NodeScrubber(node.log, node.processors, Path(config.node.data_dir))
        self._batch: list[Erasure] = []  # Those being scrubbed. Later ones wait, or they would restart the work.
        self._waits_on_nodes: list[str] = []
        self._waits_in_backup: list[str] = []
        self._backup_check_due = 0.0
        self._woken = asyncio.Event()
        self._task: asyncio.Task[None] | None = None
        self._is_closed = False
        node.methods.serve(ADD_ERASURE, self._serve_add)
        node.methods.serve(READ_ERASURES, self._serve_read)
        node.methods.serve(ERASURE_STEP, partial(serve_step, node.processors, maintenance, backup))
        node.methods.serve(SCRUB_NODE, self._scrubber.serve)

    # ------------------------------------------------------------ on any node; these raise AdminError

    async def mark(self) -> Marks:
        router = self._node.router
        return tuple([(await run_step(router, each, Mark())).index for each in range(router.partitions)])

    async def add(self, erasure: Erasure) -> None:
        await ADD_ERASURE.at_leader(self._node.router, CATALOG_PARTITION, erasure)

    async def read(self, namespace: str) -> pb.ListErasuresResponse:
        return await READ_ERASURES.at_leader(self._node.router, CATALOG_PARTITION, namespace)

    # ------------------------------------------------------------ the documents

    @property
    def _storage(self) -> t.TableReader:
        return self._node.processors[CATALOG_PARTITION].storage

    @property
    def _history(self) -> int:
        return self._storage.get(t.META, b"", HISTORY_START) or 0

    def _now_ms(self) -> int:
        return self._node.processors[CATALOG_PARTITION].clock_ms()

    def _phase(self, erasure: Erasure) -> pb.Erasure.Phase.ValueType:
        if erasure.erased_at_ms:
            return pb.Erasure.ERASED
        if erasure.history != self._history:
            return pb.Erasure.INTERRUPTED
        return pb.Erasure.IN_BACKUP if erasure.scrubbed else pb.Erasure.ON_NODES

    async def _put(self, erasure: Erasure, *, delete: bool = False) -> None:
        content = None if delete else msgspec.msgpack.encode(erasure)
        await submit_command(self._node.processors[CATALOG_PARTITION], partial(PutDocument, erasure.name, content))

    async def _serve_add(self, erasure: Erasure) -> None:
        if len(others := stored_erasures(self._storage, namespace_of(erasure.service))) >= ERASURES_MAX:
            ended = next((each for each in others if self._phase(each) in _ENDED), None)
            if ended is None:
                raise ResourceExhausted(
                    f"the key's rows are deleted, but {ERASURES_MAX:,} erasures are unfinished; repeat this later"
                )
            await self._put(ended, delete=True)
        try:
            await self._put(replace(erasure, requested_at_ms=self._now_ms(), history=self._history))
        finally:
            self.wake()

    async def _serve_read(self, namespace: str) -> pb.ListErasuresResponse:
        waits = {
            pb.Erasure.ON_NODES: self._waits_on_nodes or ["the nodes are not checked yet"],
            pb.Erasure.IN_BACKUP: self._waits_in_backup or ["the backup is not checked yet"],
            pb.Erasure.INTERRUPTED: ["the cluster was restored or recovered meanwhile; erase the key again"],
        }
        response = pb.ListErasuresResponse()
        for each in reversed(stored_erasures(self._storage, namespace)):
            phase = self._phase(each)
            response.erasures.add(
                id=each.id,
                service=each.service,
                key_sha256=each.key_sha256,
                caller=each.caller,
                phase=phase,
                requested_at_ms=each.requested_at_ms,
                erased_at_ms=each.erased_at_ms,
                waits_for=waits.get(phase, ()),
                not_erased_count=each.not_erased_count,
            )
        return response

    # ------------------------------------------------------------ driving

    def wake(self) -> None:
        """Drive the unfinished erasures if this node leads partition 0. Call this when that may have changed."""
        self._woken.set()
        if not self._is_closed and self._leads() and (self._task is None or self._task.done()):
            self._task = asyncio.get_running_loop().create_task(self._run())

    async def close(self) -> None:
        self._is_closed = True
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])

    def _leads(self) -> bool:
        processor = self._node.processors.get(CATALOG_PARTITION)
        return processor is not None and processor.is_leading

    def _in_phase(self, *phases: int) -> list[Erasure]:
        return [each for each in stored_erasures(self._storage) if self._phase(each) in phases]

    async def _run(self) -> None:
        back_off = BackOff(POLL_SECONDS_MIN, POLL_SECONDS_MAX)
        while self._leads() and self._in_phase(pb.Erasure.ON_NODES, pb.Erasure.IN_BACKUP):
            self._woken.clear()
            before = self._waits_on_nodes
            try:
                self._waits_on_nodes = await self._scrub_nodes()
            except Exception as error:  # noqa: BLE001 - reported, and tried again
                self._waits_on_nodes = _described(error)
            if asyncio.get_running_loop().time() >= self._backup_check_due:
                try:
                    self._waits_in_backup = await self._check_backup()
                except Exception as error:  # noqa: BLE001 - as above
                    self._waits_in_backup = _described(error)
            if self._waits_on_nodes != before:
                back_off.reset()
            with suppress(TimeoutError):
                async with asyncio.timeout(back_off.next_pause()):
                    await self._woken.wait()

    async def _scrub_nodes(self) -> list[str]:
        """Advance all nodes, since one that hosts no replica any more may still have its log. Return what is left."""
        node, due, earlier = self._node, self._in_phase(pb.Erasure.ON_NODES), set(self._batch)
        self._batch = [each for each in due if each in earlier] or due
        if not self._batch:
            return []
        if not node.router.alone and not node.metadata.view.founded:
            return ["the members of the cluster are not known yet"]
        marks = tuple(map(max, zip(*(each.deleted for each in self._batch), strict=True)))
        for partition, index in enumerate(marks):
            await run_step(node.router, partition, Trim(index))
        answers = await ask_other_nodes(node, SCRUB_NODE, marks)
        answers[node.name] = await self._scrubber.serve(marks)
        silent = ["it does not answer; start it, or remove it and destroy its disk"]
        left = [
            f"{name}: {what}"
            for name, answer in sorted(answers.items())
            for what in (silent if answer is None else answer)
        ]
        if not left:
            scrubbed, self._backup_check_due = await self.mark(), 0.0
            for erasure in self._batch:
                await self._put(replace(erasure, scrubbed=scrubbed))
        return left

    async def _check_backup(self) -> list[str]:
        """End the erasures of which the backup has no copy, and return what the others wait for."""
        backup, config, due = self._backup, self._backup_config, self._in_phase(pb.Erasure.IN_BACKUP)
        if not due:
            return []
        seconds = min(BACKUP_POLL_SECONDS, config.retention_ms / 1_000)
        self._backup_check_due = asyncio.get_running_loop().time() + seconds
        oldest = []
        if backup is not None:
            archive, run = await backup.open_archive(), backup.shared.threads.run
            if self._history and (others := await run(other_archives, config.url, archive)):
                return [
                    f"the archive {name} may be from before a restore, and never expires; delete it" for name in others
                ]
            oldest = [await run(oldest_objects, archive.group(each)) for each in range(self._node.router.partitions)]
        elif (name := self._storage.get(t.DOCUMENTS, b"", ARCHIVE_DOCUMENT.encode())) is not None:
            return [f"the archive {name.decode()} can't be checked, and does not expire, until backup.url is set again"]
        left = []
        for erasure in due:
            if any(each.may_hold(erasure.deleted[n], erasure.scrubbed[n]) for n, each in enumerate(oldest)):
                left = ["the backup has older objects; they expire after backup.retention and two snapshot intervals"]
            else:
                target = f"key_sha256={erasure.key_sha256!r}"
                self._audit.event("ErasureCompleted", target, erasure.id, erasure.service)
                await self._audit.flush()  # First, so that a crash repeats the record instead of losing it.
                await self._put(replace(erasure, erased_at_ms=self._now_ms()))
        return left


def _described(error: Exception) -> list[str]:
    if isinstance(error, AdminError):
        return [error.message]
    if isinstance(error, BackupError):
        return ["the backup's store can't be read; see `holdfast backup status`"]
    logger.error("a round of erasures failed", exc_info=error)
    return ["an internal error; the node's log has the details"]
