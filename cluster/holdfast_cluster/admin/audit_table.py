"""Stores this node's audit records in the replicated table of partition 0.

::

    append ─▶ pending ─▶ the leader of partition 0 ─▶ table AUDIT
                 └─▶ the file `PENDING_FILE`, while the table can't be written

A change is acknowledged only when its record is in the table or in the file. So an operator can repair a cluster whose
partition 0 is down, and the records of the repair reach the table later, even if this node restarts meanwhile.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
from collections.abc import Callable, Mapping
from itertools import islice
from pathlib import Path

import msgspec

from holdfast_cluster.admin.commands import submit_command
from holdfast_cluster.admin.node_methods import NOTHING, NodeMethod, as_msgpack
from holdfast_cluster.core.routing.admin_error import AdminError
from holdfast_cluster.core.routing.router import Router
from holdfast_log.runtime.disk import FileDisk
from holdfast_log.runtime.files import write_file
from holdfast_partition_processor.leader.processor import PartitionProcessor
from holdfast_partition_processor.machine.audit import is_due
from holdfast_partition_processor.machine.deployments import CATALOG_PARTITION
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.action import Outcome
from holdfast_partition_processor.model.operations.audit import (
    CLUSTER,
    RECORD_ID_BYTES,
    SETTINGS,
    AuditOutcome,
    AuditRecord,
    RecordAudit,
)

logger = logging.getLogger(__name__)

STORE_AUDIT = NodeMethod("StoreAudit", as_msgpack(tuple[AuditRecord, ...]), NOTHING)
PENDING_FILE = "audit.pending"
PENDING_MAX = 10_000
PENDING_REFUSALS_MAX = 2_000
"""A refusal is dropped if this many records are pending, which leaves room for those of changes."""
BATCH_RECORDS = 100
STORE_SECONDS_MAX = 3.0
"""How long a response waits for the table, which is enough for an election. During an outage, only the first waits."""
RETRY_SECONDS = 1.0
SETTINGS_CHECK_SECONDS = 1.0
EXPIRY_SECONDS_MAX = 60.0
"""Longest time between two checks for records whose retention has ended."""
LOST_RECORDS = "AuditRecordsLost"
"""The operation of the record that counts the dropped ones."""


class AuditTable:
    def __init__(
        self,
        name: str,
        router: Router,
        processors: Mapping[int, PartitionProcessor],
        *,
        clock_ms: Callable[[], int],
        retention_ms: int,
        records_max: int,
    ) -> None:
        self._name = name
        self._router = router
        self._processors = processors
        self._clock_ms = clock_ms
        self._retention_ms = retention_ms
        self._records_max = records_max
        self._pending: dict[bytes, AuditRecord] = {}
        self._dropped = 0
        self._is_failing = False
        self._attempted = asyncio.Event()
        """Set and replaced after each attempt to store records."""
        self._file: Path | None = None
        self._saved: set[bytes] = set()
        """The ids of the records in the file."""
        self._file_lock = asyncio.Lock()
        self._writer: asyncio.Task[None] | None = None
        self._expiry: asyncio.Task[None] | None = None
        self._closed = False

    async def open(self, directory: Path) -> None:
        """Take up the records that an earlier process left in the data directory, and start expiring old ones."""
        self._file = directory / PENDING_FILE
        self._expiry = asyncio.create_task(self._expire())
        try:
            records = msgspec.msgpack.decode(await asyncio.to_thread(self._file.read_bytes), type=list[AuditRecord])
        except FileNotFoundError:
            return
        except (OSError, msgspec.DecodeError) as error:
            logger.error("the audit records in %s can't be read, and are only in the node's log: %s", self._file, error)
            return
        self._saved = {record.id for record in records}
        for record in records:
            self._enqueue(record)

    async def close(self) -> None:
        self._closed = self._is_failing = True
        self._attempted.set()
        for task in (tasks := [each for each in (self._writer, self._expiry) if each is not None]):
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await self._save()
        self._file = None  # The directory is about to be unlocked.

    def append(
        self, caller: str, operation: str, target: str, outcome: AuditOutcome, detail: str = "", service: str = ""
    ) -> None:
        """Add a record, and start storing it."""
        if len(self._pending) >= (PENDING_REFUSALS_MAX if outcome is AuditOutcome.REFUSED else PENDING_MAX):
            self._dropped += 1
            return
        record_id, now_ms = secrets.token_bytes(RECORD_ID_BYTES), self._clock_ms()
        self._enqueue(
            AuditRecord(
                id=record_id,
                at_ms=now_ms,
                caller=caller,
                node=self._name,
                operation=operation,
                target=target,
                outcome=outcome,
                detail=detail,
                service=service,
            )
        )

    async def flush(self) -> None:
        """Wait until the records that were appended so far are in the table or, failing that, in the file."""
        last = next(reversed(self._pending), None)
        while last in self._pending and not self._is_failing:
            await self._attempted.wait()
        if last in self._pending:
            await asyncio.shield(self._save())

    async def serve(self, records: tuple[AuditRecord, ...]) -> None:
        """Handle STORE_AUDIT. Raises AdminError."""
        await self._submit(self._processors[CATALOG_PARTITION], records)

    def _enqueue(self, record: AuditRecord) -> None:
        self._pending[record.id] = record
        if not self._closed and (self._writer is None or self._writer.done()):
            self._writer = asyncio.get_running_loop().create_task(self._write())

    async def _write(self) -> None:
        while self._pending:
            batch = tuple(islice(self._pending.values(), BATCH_RECORDS))
            try:
                await self._store(batch)
            except Exception as error:  # noqa: BLE001 - logged; responses wait for this task, so it must go on
                self._report(error)
                self._is_failing = True
            else:
                self._is_failing = False
                for record in batch:
                    del self._pending[record.id]
                if self._dropped:
                    dropped, self._dropped = self._dropped, 0
                    detail = "too many records were waiting; these are only in the node's log"
                    self.append(CLUSTER, LOST_RECORDS, f"count={dropped}", AuditOutcome.UNKNOWN, detail)
            self._attempted.set()
            self._attempted = asyncio.Event()
            if self._is_failing or not self._pending:
                await asyncio.shield(self._save())
            if self._is_failing:
                await asyncio.sleep(RETRY_SECONDS)

    def _report(self, error: Exception) -> None:
        """Log why the table can't be written, once for each outage."""
        if not self._is_failing:
            traceback = None if isinstance(error, AdminError) else error
            logger.warning("audit records wait on this node until they can be stored: %s", error, exc_info=traceback)

    async def _store(self, records: tuple[AuditRecord, ...]) -> None:
        router = self._router
        if router.alone:
            await self._submit(self._processors[CATALOG_PARTITION], records)
        else:
            await STORE_AUDIT.at_leader(router, CATALOG_PARTITION, records, seconds_max=STORE_SECONDS_MAX)

    async def _submit(self, processor: PartitionProcessor, records: tuple[AuditRecord, ...]) -> Outcome:
        def command(number: int) -> RecordAudit:
            return RecordAudit(records, self._retention_ms, self._records_max, number)

        return (await submit_command(processor, command, seconds_max=STORE_SECONDS_MAX)).outcome

    async def _save(self) -> None:
        """Make the file hold the pending records, or delete it if there are none."""
        async with self._file_lock:
            if self._file is None or self._saved == self._pending.keys():
                return
            records = list(self._pending.values())
            try:
                if records:
                    await asyncio.to_thread(write_file, FileDisk(), str(self._file), msgspec.msgpack.encode(records))
                else:
                    await asyncio.to_thread(self._file.unlink, missing_ok=True)
            except OSError as error:
                logger.warning("audit records wait in memory, because %s can't be written: %s", self._file, error)
            self._saved = {record.id for record in records}

    async def _expire(self) -> None:
        """Apply the settings while this node leads partition 0. New records do that too, but there may be none."""
        loop, expiry_due = asyncio.get_running_loop(), 0.0
        while True:
            await asyncio.sleep(SETTINGS_CHECK_SECONDS)
            processor = self._processors.get(CATALOG_PARTITION)
            if processor is None or not processor.is_leading:
                continue
            applied = tuple(processor.storage.get(t.META, b"", name) for name in SETTINGS)
            has_work = None not in applied and applied != (self._retention_ms, self._records_max)
            if loop.time() >= expiry_due:
                expiry_due = loop.time() + min(EXPIRY_SECONDS_MAX, self._retention_ms / 1_000)
                has_work |= is_due(processor.storage, processor.clock_ms(), self._retention_ms)
            try:
                while has_work and await self._submit(processor, ()) is Outcome.IN_PROGRESS:  # noqa: ASYNC110 - a pace
                    await asyncio.sleep(0.01)
            except AdminError as error:
                logger.debug("old audit records can't be deleted yet: %s", error.message)
