"""A read cache of `LmdbStore`: the whole state of small, recently read virtual objects.

Each call sends its object's state to the handler. Without the cache, it would scan the file and two overlays (the
unwritten changes; see `overlay`). A cached state is from some moment since the last write-back started. The active
overlay has every change since then, and applying one of them twice is harmless.

Changes go to the *active* overlay. A write-back freezes it, starts a new one, and writes the frozen one to the file.
An object's rows form one ``group``, in which ``sub`` is the name of a state value.
"""

from __future__ import annotations

from typing import Any

from holdfast_partition_processor.model.tables import STATE
from holdfast_partition_processor.tables.overlay import ROW_BYTES, TOMBSTONE, Overlay, Rows, approximate_bytes
from holdfast_partition_processor.tables.stored_table import StoredRow

OBJECT_ROWS_MAX = 16
OBJECT_BYTES_MAX = 8 * 1024
BYTES_MAX = 4 * 1024 * 1024
"""Approximate maximum size of one partition's cache, which is cleared when it is full."""


class RecentState:
    """The cached rows of the STATE table, by object (`tables.object_group`)."""

    def __init__(self) -> None:
        self._objects: dict[bytes, Rows] = {}
        self._bytes = 0

    def get(self, group: bytes, active: Overlay) -> list[tuple[bytes, Any]] | None:
        """Return the object's current rows in scan order, or None if they are not cached."""
        rows = self._objects.get(group)
        if rows is None:
            return None
        changed = active.tables[STATE.name].get(group)
        if changed is not None:
            if len(changed) > OBJECT_ROWS_MAX:
                return None
            rows = changed if group in active.dropped[STATE.name] else rows | changed
        return sorted([pair for pair in rows.items() if pair[1] is not TOMBSTONE])

    def store(self, group: bytes, found: list[tuple[bytes, Any]]) -> list[tuple[bytes, Any]]:
        """Cache all rows of an object if it is small. Return them, possibly decoded. Raises StoreCorrupted."""
        if sum([row.size for _, row in found if type(row) is StoredRow]) > OBJECT_BYTES_MAX:
            return found
        found = [(sub, row.decode() if type(row) is StoredRow else row) for sub, row in found]
        self._evict(group)
        self._add(group, dict(found))
        return found

    def merge(self, frozen: Overlay) -> None:
        """Apply the changes of an overlay that has just been frozen."""
        changes, dropped = frozen.tables[STATE.name], frozen.dropped[STATE.name]
        for group in self._objects.keys() & changes.keys():
            rows, changed = self._evict(group), changes[group]
            if rows is not None and len(changed) <= OBJECT_ROWS_MAX:
                rows = changed if group in dropped else rows | changed
                self._add(group, {sub: row for sub, row in rows.items() if row is not TOMBSTONE})

    def _add(self, group: bytes, rows: Rows) -> None:
        size = _size(group, rows)
        if size > OBJECT_BYTES_MAX or len(rows) > OBJECT_ROWS_MAX:
            return
        if self._bytes + size > BYTES_MAX:
            self._objects.clear()
            self._bytes = 0
        self._objects[group] = rows
        self._bytes += size

    def _evict(self, group: bytes) -> Rows | None:
        rows = self._objects.pop(group, None)
        if rows is not None:
            self._bytes -= _size(group, rows)
        return rows


def _size(group: bytes, rows: Rows) -> int:
    return ROW_BYTES * (1 + len(rows)) + len(group) + sum(map(len, rows)) + sum(map(approximate_bytes, rows.values()))
