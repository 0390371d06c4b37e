"""The interface through which a partition's store reads one table from its LMDB file.

It hides how the rows are laid out in the file. A row's key has two parts, ``group`` and ``sub``; see `model.tables`.

The group names the rows that are read together, and the sub orders them. ``start`` is a sub, except in `groups`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, Protocol


class FileTable(Protocol):
    """A table in the store's file. Every method takes the read transaction.

    A callable ``reader`` returns the current transaction, which may be replaced between two steps of an iteration.
    """

    def get(self, reader: Any, group: bytes, sub: bytes) -> Any | None:
        """Return the decoded row with this key, or None if the file has none."""

    def page(
        self, reader: Callable[[], Any], group: bytes, start: bytes, rows_max: int
    ) -> tuple[list[tuple[bytes, Any]], bool]:
        """Return about ``rows_max`` rows from ``start`` on, perhaps still encoded, and whether more may follow."""

    def rows(self, reader: Any, group: bytes, start: bytes, type: Any = None) -> Iterator[tuple[bytes, Any]]:
        """Yield all rows from ``start`` on. ``type`` may have only the first fields of the table's rows."""

    def groups(self, reader: Callable[[], Any], prefix: bytes, start: bytes) -> Iterator[bytes]:
        """Yield the groups that begin with ``prefix`` and have rows, ascending, from ``start`` on."""

    def for_thread(self) -> FileTable:
        """Return a copy of this table object for use in another thread."""
