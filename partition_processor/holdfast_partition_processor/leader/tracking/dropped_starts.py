"""Tracks the invocations whose keys have made the partition drop a start; see `machine.invocation.dropped_starts`.

No action says that such a row was replaced or purged, so each reading checks a page of them.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import NamedTuple

from holdfast_partition_processor.machine.retention import kept_failures
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.invocation import Invocation

ROWS_PER_PAGE = 250


class Group(NamedTuple):
    """The holders that are reported together."""

    service: str
    handler: str
    has_failed: bool
    is_message: bool  # The row stands for the dropped start itself; see `machine.retention.unconsumed`.


class DroppedStarts:
    """For one term of a partition's leader."""

    def __init__(self, storage: t.Storage) -> None:
        self._storage = storage
        self._unchecked: dict[bytes, Group] = {}  # By invocation id, in the order in which they are looked at next.
        self._groups: dict[Group, dict[bytes, None]] = {}

    def add(self, row: Invocation) -> None:
        self._forget(row.id)  # An earlier run with this id may be in another group.
        group = Group(row.target.service, row.target.handler, row.failure is not None, row.unconsumed is not None)
        self._unchecked[row.id] = group
        self._groups.setdefault(group, {})[row.id] = None

    def read(self) -> Iterator[tuple[Invocation, int]]:
        """Yield the first row of each group, and the size of the group, which may lag behind a bulk action."""
        for invocation_id in list(islice(self._unchecked, ROWS_PER_PAGE)):
            self._check(invocation_id)
        for ids in list(self._groups.values()):
            rows = map(self._check, list(islice(ids, ROWS_PER_PAGE)))
            if (first := next((row for row in rows if row is not None), None)) is not None:
                yield first, len(ids)

    def close(self) -> None:
        self._unchecked.clear()
        self._groups.clear()

    def _check(self, invocation_id: bytes) -> Invocation | None:
        """Return the row if it is still marked, and forget it otherwise."""
        row = self._storage.get_invocation(t.sortable_id(invocation_id))
        if row is None or not row.dropped_start_ms or self._is_expected(row):
            self._forget(invocation_id)
            return None
        self._unchecked[invocation_id] = self._unchecked.pop(invocation_id)
        return row

    def _is_expected(self, row: Invocation) -> bool:
        """Return whether it has had a late repeat, and its handler has set the retention of its keys since then."""
        return row.failure is None and kept_failures.bounds_of(self._storage, row).is_key_retention_set

    def _forget(self, invocation_id: bytes) -> None:
        if (group := self._unchecked.pop(invocation_id, None)) is not None:
            del self._groups[group][invocation_id]
            if not self._groups[group]:
                del self._groups[group]
