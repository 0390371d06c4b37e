"""The whole state of small objects that were read lately: each call of an object brings it to its handler.

Without this it is a scan of the file and two overlays for each call. What is kept is the state at some moment since the
last checkpoint began, so the active overlay has all that happened since, and saying that again does no harm.
"""

from __future__ import annotations

from typing import Any

from holdfast_partition_processor.model.tables import STATE
from holdfast_partition_processor.tables.overlay import ROW_BYTES, TOMBSTONE, Overlay, Rows, approximate_bytes
from holdfast_partition_processor.tables.stored_table import StoredRow

OBJECT_ROWS_MAX = 16
OBJECT_BYTES_MAX = 8 * 1024
BYTES_MAX = 4 * 1024 * 1024
"""Of one partition, roughly; all is forgotten when there is more."""


class RecentState:
    def __init__(self) -> None:
        self._objects: dict[bytes, Rows] = {}
        self._bytes = 0

    def of(self, group: bytes, active: Overlay) -> list[tuple[bytes, Any]] | None:
        """As a scan gives it. None: it is not known here."""
        rows = self._objects.get(group)
        if rows is None:
            return None
        changed = active.tables[STATE.name].get(group)
        if changed is not None:
            if len(changed) > OBJECT_ROWS_MAX:
                return None
            rows = changed if group in active.dropped[STATE.name] else rows | changed
        return sorted([pair for pair in rows.items() if pair[1] is not TOMBSTONE])

    def keep(self, group: bytes, found: list[tuple[bytes, Any]]) -> list[tuple[bytes, Any]]:
        """These are all its rows now. Returns them, decoded if they are kept. Raises StoreCorrupted."""
        if sum([row.size for _, row in found if type(row) is StoredRow]) > OBJECT_BYTES_MAX:
            return found
        found = [(sub, row.decode() if type(row) is StoredRow else row) for sub, row in found]
        self._forget(group)
        self._add(group, dict(found))
        return found

    def take_in(self, frozen: Overlay) -> None:
        """It is the active overlay no longer."""
        changes, dropped = frozen.tables[STATE.name], frozen.dropped[STATE.name]
        for group in self._objects.keys() & changes.keys():
            rows, changed = self._forget(group), changes[group]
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

    def _forget(self, group: bytes) -> Rows | None:
        rows = self._objects.pop(group, None)
        if rows is not None:
            self._bytes -= _size(group, rows)
        return rows


def _size(group: bytes, rows: Rows) -> int:
    return ROW_BYTES * (1 + len(rows)) + len(group) + sum(map(len, rows)) + sum(map(approximate_bytes, rows.values()))
