"""Journals, completions and results as formats 1 and 2 stored them, row by row, and their migration into chunks.

In a row's key, ``group`` identifies the invocation and ``sub`` the row.

While a partition's log has format 1 or 2, its file keeps that layout, so the node can be rolled back until the
partition has a leader of this release. From the write-back that records format 3 on, each write-back moves some
invocations into chunks, and also those that it writes to. A move is part of the write-back's transaction, and all rows
that an invocation has in a table move together, so a crash leaves each group whole in one of the two layouts. The
partition serves throughout.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any, Protocol

from holdfast_partition_processor.model.file_table import FileTable

MOVED_ROWS_MAX = 4_000
MOVED_BYTES_MAX = 4 * 1024 * 1024
"""These two limits end what one write-back moves of one table, so that the write-back is not held up for long."""

Groups = Mapping[bytes, dict[bytes, Any]]


class UnchunkedTable(FileTable, Protocol):
    def for_thread(self) -> UnchunkedTable: ...
    def write(self, writer: Any, groups: Groups, dropped: Collection[bytes]) -> None: ...


class UnchunkedResults:
    """Presents the results, which formats 1 and 2 stored in one group, as a group for each invocation."""

    def __init__(self, table: UnchunkedTable, tombstone: object) -> None:
        self._table = table
        self._tombstone = tombstone

    def for_thread(self) -> UnchunkedResults:
        return UnchunkedResults(self._table.for_thread(), self._tombstone)

    def get(self, reader: Any, group: bytes, sub: bytes) -> Any | None:
        return None if sub else self._table.get(reader, b"", group)

    def page(
        self, reader: Callable[[], Any], group: bytes, start: bytes, rows_max: int
    ) -> tuple[list[tuple[bytes, Any]], bool]:
        return list(self.rows(reader(), group, start)), False

    def rows(self, reader: Any, group: bytes, start: bytes, type: Any = None) -> Iterator[tuple[bytes, Any]]:
        if (value := self.get(reader, group, start)) is not None:
            yield b"", value

    def groups(self, reader: Callable[[], Any], prefix: bytes, start: bytes) -> Iterator[bytes]:
        start = max(start, prefix)
        while (found := self._table.page(reader, b"", start, rows_max=1)[0]) and found[0][0].startswith(prefix):
            yield found[0][0]
            start = found[0][0] + b"\x00"

    def write(self, writer: Any, groups: Groups, dropped: Collection[bytes]) -> None:
        values = dict.fromkeys(dropped, self._tombstone) | {group: rows[b""] for group, rows in groups.items() if rows}
        self._table.write(writer, {b"": values}, ())


class MigratingTable:
    """Implements `FileTable` for a file in which some groups may still have the earlier layout."""

    def __init__(self, old: FileTable, new: FileTable) -> None:
        self._old = old
        self._new = new

    def for_thread(self) -> MigratingTable:
        return MigratingTable(self._old.for_thread(), self._new.for_thread())

    def get(self, reader: Any, group: bytes, sub: bytes) -> Any | None:
        row = self._old.get(reader, group, sub)
        return self._new.get(reader, group, sub) if row is None else row

    def page(
        self, reader: Callable[[], Any], group: bytes, start: bytes, rows_max: int
    ) -> tuple[list[tuple[bytes, Any]], bool]:
        found = self._old.page(reader, group, start, rows_max)
        return found if found[0] else self._new.page(reader, group, start, rows_max)

    def rows(self, reader: Any, group: bytes, start: bytes, type: Any = None) -> Iterator[tuple[bytes, Any]]:
        yield from self._old.rows(reader, group, start)
        yield from self._new.rows(reader, group, start)

    def groups(self, reader: Callable[[], Any], prefix: bytes, start: bytes) -> Iterator[bytes]:
        """Yield the groups of both layouts. They are searched again after a write-back, which may move a group."""
        transaction = reader()
        while True:
            for group in heapq.merge(self._old.groups(reader, prefix, start), self._new.groups(reader, prefix, start)):
                yield group
                if reader() is not transaction:
                    transaction, start = reader(), group + b"\x00"
                    break
            else:
                return


def extract_for_chunking(old: UnchunkedTable, writer: Any, changed: Groups, dropped: Collection[bytes]) -> Groups:
    """Delete from ``old`` the groups that a write-back changes, and some more. Return all that is to be chunked."""
    moved = {group: {} if group in dropped else dict(old.rows(writer, group, b"")) for group in changed}
    count = size = 0
    for group in old.groups(lambda: writer, b"", b""):
        if group not in moved:
            rows = moved[group] = dict(old.rows(writer, group, b""))
            count += len(rows)
            size += sum(len(getattr(row, "raw", row)) for row in rows.values() if type(row) is not int)
            if count >= MOVED_ROWS_MAX or size >= MOVED_BYTES_MAX:
                break
    old.write(writer, {}, moved)
    return {group: rows | changed.get(group, {}) for group, rows in moved.items()}
