"""Counts each namespace's new calls from clients that wait for a limit, a paused service or their key.

The invoker does not know these calls, but they count towards a backlog quota. Their ids take memory, so tracking begins
only with the first request for a count: the tables are then read a few rows at a time, and actions report the changes.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict

from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.command import InvokedBy
from holdfast_partition_processor.model.invocation import QUEUED, Invocation
from holdfast_proto.names.namespaces import namespace_of

ROWS_PER_PAGE = 250


class WaitingCalls:
    """The waiting calls of one partition, for one term of its leader."""

    def __init__(self, storage: t.Storage) -> None:
        self.is_tracking = False
        self._storage = storage
        self._ids = defaultdict[str, set[bytes]](set)
        self._reading: asyncio.Handle | None = None
        self._scanned = asyncio.Event()

    def count(self, namespace: str) -> int:
        """Return the number of a namespace's waiting calls. It may be too low until `scan` has returned."""
        self._start()
        return len(self._ids.get(namespace, ()))

    async def scan(self) -> None:
        """Wait until the calls from before the start of the tracking are counted, or the term has ended."""
        self._start()
        await self._scanned.wait()

    def changed(self, row: Invocation) -> None:
        """Update the count from an invocation's new row. Call this only while ``is_tracking``."""
        ids = self._ids[namespace_of(row.target.service)]
        is_waiting = row.status in QUEUED and not row.has_started and not row.is_waiting_update
        if is_waiting and row.by not in (InvokedBy.SERVICE, InvokedBy.SCHEDULE):
            ids.add(row.id)
        else:
            ids.discard(row.id)

    def close(self) -> None:
        if self._reading is not None:
            self._reading.cancel()
        self._ids.clear()
        self._scanned.set()

    def _start(self) -> None:
        if not self.is_tracking and not self._scanned.is_set():
            self.is_tracking = True
            self._read(b"")

    def _read(self, start: bytes) -> None:
        rows = list(self._storage.scan(t.INVOCATIONS, b"", start, ROWS_PER_PAGE))
        for _, row in rows:
            self.changed(row)
        if len(rows) == ROWS_PER_PAGE:
            self._reading = asyncio.get_running_loop().call_soon(self._read, rows[-1][0] + b"\x00")
        else:
            self._scanned.set()
