"""Reads a log forward from an offset in bounded batches: from memory near its end, otherwise from the WAL."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Sequence

from holdfast_log.public.entry_format import RecordsHeader, decode_header, decode_records
from holdfast_log.public.errors import BeyondTail, NotReady, OffsetTrimmed
from holdfast_log.public.public_log import PublicLog
from holdfast_log.public.recent import StoredRecords
from holdfast_log.types import Entry, EntryKind, ReadableLog, Trimmed


class LogReader:
    """A cursor in a public log; ``offset`` is the next record to read.

    All readers of a node share ``wal_lock``, so that only one reads the WAL at a time. Segment creation and reads
    for followers use the same worker, and must not queue behind many readers.
    """

    def __init__(self, log: PublicLog, offset: int, wal_lock: asyncio.Lock) -> None:
        self.offset = offset
        self._log = log
        self._wal_lock = wal_lock
        self._fetched: deque[StoredRecords] = deque()  # entries read from the WAL, from `offset` on

    async def next(self, records_max: int, bytes_max: int) -> list[bytes]:
        """Return the next records: as many as fit the limits but at least one, or none at the end of the log.

        Raises OffsetTrimmed and BeyondTail, and WalCorrupted or OSError if the records can't be read.
        """
        found: list[bytes] = []
        left = bytes_max
        while len(found) < records_max and self._has_next():
            entry = await self._entry()
            if entry is None:
                continue  # trimmed meanwhile
            start = self.offset - entry.header.first_offset
            records = decode_records(entry.payload, entry.header, start, records_max - len(found), left)
            size = sum(map(len, records))
            if found and size > left:
                break
            found += records
            self.offset += len(records)
            left -= size
            if left <= 0:
                break
        return found

    async def wait(self) -> None:
        """Wait until there is a record at `offset`. Raises NotReady if the node stops."""
        while self.offset >= self._log.state.next_offset:
            if self._log.closing:
                raise NotReady(f"log {self._log.number}: the node is stopping")
            await self._log.grown.wait()

    def _has_next(self) -> bool:
        state, number = self._log.state, self._log.number
        if not self._log.readable:
            raise NotReady(f"this replica is still reading log {number}")
        if self.offset < state.first_offset:
            raise OffsetTrimmed(number, self.offset, state.first_offset)
        if self.offset > state.next_offset:
            raise BeyondTail(number, self.offset, state.next_offset)
        return self.offset < state.next_offset

    async def _entry(self) -> StoredRecords | None:
        """Return the entry that holds `offset`, or None if it was trimmed during the read."""
        recent = self._log.recent.find(self.offset)
        if recent is not None:
            self._fetched.clear()
            return recent
        while self._fetched and self._fetched[0].end_offset <= self.offset:
            last = self._fetched.popleft()
            if not self._fetched:
                return await self._fetch(last.index + 1)
        if self._fetched and self._fetched[0].header.first_offset <= self.offset:
            return self._fetched[0]
        self._fetched.clear()
        index = self._log.state.offsets.seek(self.offset)
        assert index is not None, "a readable offset is in some entry"
        return await self._fetch(index)

    async def _fetch(self, index: int) -> StoredRecords | None:
        group = self._log.group
        while True:
            try:
                async with self._wal_lock:
                    entries = await fetch(group, index, self._log.applied_index + 1, self._log.options.read_bytes)
            except Trimmed:
                return None
            assert entries, "the requested entry was applied"
            self._fetched.extend(stored for stored in map(stored_records, entries) if stored is not None)
            while self._fetched and self._fetched[0].end_offset <= self.offset:
                self._fetched.popleft()
            if self._fetched:
                return self._fetched[0]
            index = entries[-1].index + 1


def stored_records(entry: Entry) -> StoredRecords | None:
    """Return the entry with its decoded header, or None if it holds no records."""
    if entry.kind is not EntryKind.NORMAL:
        return None
    header = decode_header(entry.payload)
    if not isinstance(header, RecordsHeader) or not header.count:
        return None
    return StoredRecords(entry.index, header, entry.payload)


async def fetch(group: ReadableLog, start: int, end: int, bytes_max: int) -> Sequence[Entry]:
    """Await `ReadableLog.read`. Raises Trimmed, WalCorrupted, OSError."""
    result: asyncio.Future[Sequence[Entry]] = asyncio.get_running_loop().create_future()

    def done(entries: Sequence[Entry] | None, error: BaseException | None) -> None:
        if result.done():
            return  # the caller was cancelled
        if entries is None:
            assert error is not None
            result.set_exception(error)
        else:
            result.set_result(entries)

    group.read(start, end, bytes_max, done)
    return await result
