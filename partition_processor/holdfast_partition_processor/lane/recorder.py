"""Rows of one call that has the tables for itself, so that the ordinary functions show what they do with them."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, TypeVar

from holdfast_partition_processor.model.tables import Table

V = TypeVar("V")
Key = tuple[Table[Any], bytes, bytes | None]
"""Table, group and sub; None: the whole group."""
Rows = dict[tuple[str, bytes, bytes], Any]
"""By the name of the table, group and sub."""


class NotPlain(Exception):
    """The lane is not for such calls. The message says why."""


def call_of(name: str, group: bytes, sub: bytes) -> bytes:
    """The id of the invocation that a row belongs to; or something that is none."""
    if group:
        return group[16:] + group[:16]  # `from_sortable_id`
    if name == "timers":
        return sub[9:33]
    if name == "running":
        return sub
    return sub[16:] + sub[:16]


class Recorder:
    """Implements `tables.Storage`."""

    def __init__(self, invocation_id: bytes) -> None:
        self.own: Rows = {}
        self.others: Rows = {}
        """Of its virtual object, say."""
        self.absent: list[Key] = []
        """Rows of others that were looked for in vain."""
        self._id = invocation_id

    def copy(self, *, own: bool = True) -> Recorder:
        """``own``: with the rows of the call itself."""
        made = Recorder(self._id)
        made.own, made.others = dict(self.own) if own else {}, dict(self.others)
        return made

    def _rows(self, table: Table[Any], group: bytes, sub: bytes) -> Rows:
        return self.own if call_of(table.name, group, sub) == self._id else self.others

    def get(self, table: Table[V], group: bytes, sub: bytes) -> V | None:
        rows = self._rows(table, group, sub)
        row: V | None = rows.get((table.name, group, sub))
        if row is None and rows is self.others:
            self.absent.append((table, group, sub))
        return row

    def put(self, table: Table[V], group: bytes, sub: bytes, row: V) -> None:
        self._rows(table, group, sub)[table.name, group, sub] = row

    def delete(self, table: Table[Any], group: bytes, sub: bytes) -> None:
        self._rows(table, group, sub).pop((table.name, group, sub), None)

    def delete_group(self, table: Table[Any], group: bytes) -> None:
        rows = self._rows(table, group, b"")
        for key in [key for key in rows if key[:2] == (table.name, group)]:
            del rows[key]

    def scan(
        self, table: Table[V], group: bytes, start: bytes = b"", limit: int | None = None
    ) -> Iterator[tuple[bytes, V]]:
        rows = self._rows(table, group, b"")
        if rows is self.others:
            self.absent.append((table, group, None))
        found = sorted((key[2], row) for key, row in rows.items() if key[:2] == (table.name, group))
        return iter([pair for pair in found if pair[0] >= start][:limit])

    def scan_groups(self, table: Table[Any], prefix: bytes, start: bytes = b"") -> Iterator[bytes]:
        raise NotPlain(f"it looks at all of {table.name}")
