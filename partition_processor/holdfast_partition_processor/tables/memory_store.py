"""A partition's tables in memory instead of LMDB, for tests and simulation.

`MemoryStorage` is enough for `apply`. `MemoryStore` replaces `LmdbStore`; it is never durable, so a restart replays the
whole log.
"""

from __future__ import annotations

import hashlib
from bisect import bisect_left, insort
from collections.abc import Callable, Iterator
from typing import Any, TypeVar

from holdfast_partition_processor.model.invocation import Invocation
from holdfast_partition_processor.model.tables import (
    ALL_TABLES,
    COMPLETED_COMMANDS,
    INVOCATIONS,
    JOURNAL,
    Frame,
    FrameHolder,
    HeldFrame,
    Table,
    TableReader,
    TablesDigest,
    in_memory,
)
from holdfast_partition_processor.tables.count_cache import KindCounts
from holdfast_partition_processor.tables.errors import StoreError, StoreFailed, StoreFull
from holdfast_partition_processor.tables.stored_table import Kinds
from holdfast_partition_processor.tables.view import View

V = TypeVar("V")


class MemoryStorage:
    """Implements `Storage` with dictionaries."""

    def __init__(self) -> None:
        self._tables: dict[str, dict[bytes, _Group]] = {table.name: {} for table in ALL_TABLES}

    def get(self, table: Table[V], group: bytes, sub: bytes) -> V | None:
        found = self._tables[table.name].get(group)
        if found is None:
            return None
        row: V | None = found.rows.get(sub)
        return row

    def put(self, table: Table[V], group: bytes, sub: bytes, row: V) -> None:
        groups = self._tables[table.name]
        found = groups.get(group)
        if found is None:
            found = groups[group] = _Group()
        found.put(sub, row)

    def get_invocation(self, sub: bytes) -> Invocation | None:
        return self.get(INVOCATIONS, b"", sub)

    def put_invocation(self, sub: bytes, row: Invocation) -> None:
        self.put(INVOCATIONS, b"", sub, row)

    def append_frame(self, group: bytes, index: int, raw: bytes, now_ms: int) -> None:
        self.put(JOURNAL, group, index.to_bytes(4, "big"), Frame(raw, now_ms))

    def append_notification(self, group: bytes, index: int, raw: bytes, now_ms: int, key: bytes) -> None:
        self.append_frame(group, index, raw, now_ms)
        self.put(COMPLETED_COMMANDS, group, key, index)

    def holder(self, journal_bytes: int) -> FrameHolder:
        return in_memory

    def copy_frame(self, group: bytes, index: int, frame: HeldFrame, appended_ms: int) -> None:
        self.append_frame(group, index, frame.raw, appended_ms)

    def delete(self, table: Table[Any], group: bytes, sub: bytes) -> None:
        assert not table.is_chunked, "its groups are deleted as a whole"
        groups = self._tables[table.name]
        found = groups.get(group)
        if found is not None:
            found.delete(sub)
            if not found.rows:
                del groups[group]

    def delete_group(self, table: Table[Any], group: bytes) -> None:
        self._tables[table.name].pop(group, None)

    def scan(
        self, table: Table[V], group: bytes, start: bytes = b"", limit: int | None = None
    ) -> Iterator[tuple[bytes, V]]:
        found = self._tables[table.name].get(group)
        return iter(()) if found is None else found.scan(start, limit)

    def scan_groups(self, table: Table[Any], prefix: bytes, start: bytes = b"") -> Iterator[bytes]:
        groups = self._tables[table.name]
        return iter(sorted(group for group in groups if group >= start and group.startswith(prefix)))


class _Group:
    """The rows of one group. They are kept sorted only after the first scan, since most groups are never scanned."""

    __slots__ = ("_subs", "rows")

    def __init__(self) -> None:
        self.rows: dict[bytes, Any] = {}
        self._subs: list[bytes] | None = None

    def put(self, sub: bytes, row: Any) -> None:
        if self._subs is not None and sub not in self.rows:
            insort(self._subs, sub)
        self.rows[sub] = row

    def delete(self, sub: bytes) -> None:
        if self.rows.pop(sub, None) is not None and self._subs is not None:
            del self._subs[bisect_left(self._subs, sub)]

    def scan(self, start: bytes, limit: int | None) -> Iterator[tuple[bytes, Any]]:
        """Return an iterator over a copy of the rows, which later changes don't affect."""
        if self._subs is None:
            self._subs = sorted(self.rows)
        first = bisect_left(self._subs, start)
        last = None if limit is None else first + limit
        rows = self.rows
        return iter([(sub, rows[sub]) for sub in self._subs[first:last]])


def digest(storage: TableReader) -> str:
    """Hash all rows of all tables. Replicas that applied the same log have the same hash, in any storage."""
    state = hashlib.sha256()
    for table in ALL_TABLES:
        encode = table.encoder().encode
        for group in storage.scan_groups(table, b""):
            state.update(encode((table.name, group, list(storage.scan(table, group)))))
    return state.hexdigest()


class _MemoryView(MemoryStorage):
    """A copy of all rows, which another thread can read safely."""

    def __init__(self, storage: MemoryStorage) -> None:
        super().__init__()
        for table in ALL_TABLES:
            for group in storage.scan_groups(table, b""):
                for sub, row in storage.scan(table, group):
                    self.put(table, group, sub, row)

    def scan(
        self, table: Table[V], group: bytes, start: bytes = b"", limit: int | None = None, row: Any = None
    ) -> Iterator[tuple[bytes, V]]:
        return super().scan(table, group, start, limit)

    def bulk(self, table: Table[V], group: bytes, start: bytes, row: Any) -> Iterator[tuple[bytes, list[V]]]:
        pairs = list(self.scan(table, group, start))
        if pairs:
            yield pairs[-1][0] + b"\x00", [found for _, found in pairs]

    def counted(self, table: Table[Any], start: bytes, kinds: Kinds) -> Iterator[tuple[bytes, KindCounts]]:
        for end, rows in self.bulk(table, group=b"", start=start, row=None):
            yield end, kinds.count(rows)

    def input_frame(self, sub: bytes, created_ms: int) -> Frame | None:
        return self.get(JOURNAL, sub, bytes(4))

    def close(self) -> None:
        """Do nothing; a copy holds no resources."""


class MemoryStore(MemoryStorage):
    """Implements `write_back.Store` without a file. It can neither take nor install a snapshot."""

    time_ms = 0
    pending_bytes = 0
    pending_bytes_max = 1
    is_dirty = False
    is_migrating = False
    file_bytes = 0

    def __init__(self) -> None:
        super().__init__()
        self.durable_index = 0
        self.on_durable: Callable[[int], None] | None = None
        self.on_error: Callable[[StoreFull | StoreFailed], None] | None = None
        self.failure: StoreFull | StoreFailed | None = None

    def write_back(self, applied_index: int) -> None:
        """Do nothing; there is no file."""

    async def flush(self, applied_index: int) -> None:
        """Do nothing; there is no file."""

    async def view(self) -> View:
        return _MemoryView(self)

    def take_snapshot(
        self, path: str, applied_index: int, done: Callable[[int | None, BaseException | None], None]
    ) -> None:
        done(None, StoreError("this store has no files for snapshots"))

    async def install_snapshot(self, path: str, index: int) -> None:
        raise StoreError("this store has no files for snapshots")

    async def digest(self) -> TablesDigest:
        return TablesDigest(self.durable_index, 0, digest(self))

    async def close(self) -> None:
        """Do nothing; there is no file."""
