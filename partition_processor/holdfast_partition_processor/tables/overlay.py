"""What changed since the last checkpoint: row objects in memory, not encoded, over what the store holds on disk.

::

    active    what is being applied            a read looks here first,
    frozen    what a checkpoint is writing     then here,
    LMDB      the last durable checkpoint      then there

A row that is there hides the one below, and so does a tombstone. A group that was deleted as a whole hides everything
below it (`dropped`); rows that were put into it afterwards stand above that. Rows are immutable, so a frozen overlay
may be read by the thread that writes it while the event loop reads it too.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final

from holdfast_partition_processor.model.command import Attach, Deployment, InvocationResponse, Invoke, NotifySignal
from holdfast_partition_processor.model.flow import FairShare, LimitState
from holdfast_partition_processor.model.invocation import Invocation
from holdfast_partition_processor.model.stream import EmittedItems, size_of
from holdfast_partition_processor.model.tables import Expiring, Frame, Lock, Promise, Table

ROW_BYTES = 200
"""What a row costs beside its payload: key, dictionary entry, object headers."""
FRAME_BYTES = ROW_BYTES + 100
INVOCATION_BYTES = ROW_BYTES + 800

FEW = 32
"""So few keys are sorted anew for each scan, or inserted one by one into a long sorted list."""


class _Tombstone:
    def __repr__(self) -> str:
        return "TOMBSTONE"


TOMBSTONE: Final[Any] = _Tombstone()
MISSING: Final[Any] = object()

Rows = dict[bytes, Any]
"""Of one group: by sub, a row or TOMBSTONE."""


class Overlay:
    """The changed rows of all tables, with an estimate of the memory that they take."""

    __slots__ = ("_orders", "bytes", "dropped", "last_invocation", "tables")

    def __init__(self, tables: tuple[str, ...], last_invocation: bytes) -> None:
        self.tables: dict[str, dict[bytes, Rows]] = {name: {} for name in tables}
        self.dropped: dict[str, set[bytes]] = {name: set() for name in tables}
        """Groups of which nothing below counts."""
        self.bytes = 0
        self.last_invocation = last_invocation
        """No row of INVOCATIONS stands behind it, here or below. Ids begin with their time, so a new one is not
        looked for in vain."""
        self._orders: dict[tuple[str, bytes], _Order] = {}  # of long groups that were scanned

    def put(self, table: Table[Any], group: bytes, sub: bytes, row: Any) -> None:
        """Each invocation comes here a dozen times: so there are no calls in it for the rows that all have."""
        groups = self.tables[table.name]
        rows = groups.get(group)
        if rows is None:
            groups[group] = {sub: row}
            before = MISSING
        else:
            before = rows.get(sub, MISSING)
            rows[sub] = row
            if self._orders and (order := self._orders.get((table.name, group))) is not None:
                order.put(sub, row, is_new=before is MISSING)
        kind = type(row)
        if before is not MISSING:
            if kind is not type(before):
                self.bytes += approximate_bytes(row) - approximate_bytes(before)
                if kind is Invocation and sub > self.last_invocation:
                    self.last_invocation = sub
            elif kind is bytes:
                self.bytes += len(row) - len(before)
            elif kind not in _STEADY:
                self.bytes += approximate_bytes(row) - approximate_bytes(before)
        elif kind is Frame:
            self.bytes += FRAME_BYTES + len(row.raw)
        elif kind is bytes:
            self.bytes += ROW_BYTES + len(row)
        elif kind is int or row is TOMBSTONE:
            self.bytes += ROW_BYTES
        elif kind is Invocation:
            self.bytes += INVOCATION_BYTES
            if sub > self.last_invocation:
                self.last_invocation = sub
        else:
            self.bytes += ROW_BYTES + approximate_bytes(row)

    def delete(self, table: Table[Any], group: bytes, sub: bytes) -> None:
        assert not table.is_chunked, "its groups are deleted as a whole"
        self.put(table, group, sub, TOMBSTONE)

    def delete_group(self, table: Table[Any], group: bytes) -> None:
        groups, dropped = self.tables[table.name], self.dropped[table.name]
        for row in groups.get(group, {}).values():
            self.bytes -= ROW_BYTES + approximate_bytes(row)
        if group not in dropped:
            self.bytes += ROW_BYTES
            dropped.add(group)
        groups[group] = {}
        self._orders.pop((table.name, group), None)

    def is_empty(self) -> bool:
        return not any(self.tables.values())

    def changes(self) -> Iterator[tuple[str, Mapping[bytes, Rows], set[bytes]]]:
        """To be written in this order: table, rows by group, and the groups of which nothing older counts."""
        for name, groups in self.tables.items():
            if groups:
                yield name, groups, self.dropped[name]

    def page(self, table: str, group: bytes, start: bytes, count: int) -> tuple[list[bytes], bool]:
        """So many subs from ``start`` on, those of tombstones too, and whether there are more behind them."""
        rows = self.tables[table].get(group)
        if rows is None:
            return [], False
        if len(rows) <= FEW:
            keys, first = sorted([sub for sub in rows if sub >= start]), 0
        else:
            order = self._orders.get((table, group))
            if order is None:
                order = self._orders[table, group] = _Order(rows)
            keys = order.sorted()
            first = bisect_left(keys, start)
        return keys[first : first + count], first + count < len(keys)

    def first_alive(self, table: str, group: bytes) -> bytes:
        """No row that is alive, here or below, has a smaller sub."""
        order = self._orders.get((table, group))
        return b"" if order is None else order.floor

    def none_alive_before(self, table: str, group: bytes, sub: bytes) -> None:
        """Whoever scanned found it so."""
        order = self._orders.get((table, group))
        if order is not None:
            order.floor = sub


class _Order:
    """The subs of a group, sorted."""

    __slots__ = ("_keys", "_late", "floor")

    def __init__(self, rows: Rows) -> None:
        self.floor = b""
        """See `Overlay.first_alive`. Without it, taking the first of a long queue again and again would walk over the
        tombstones of all that were taken before."""
        self._keys = sorted(rows)
        self._late: list[bytes] = []  # not sorted in yet

    def put(self, sub: bytes, row: Any, is_new: bool) -> None:
        if row is TOMBSTONE:
            if sub == self.floor:
                self.floor = sub + b"\x00"  # the next possible one
        elif sub < self.floor:
            self.floor = sub
        if is_new:
            if not self._late and sub > self._keys[-1]:
                self._keys.append(sub)
            else:
                self._late.append(sub)

    def sorted(self) -> list[bytes]:
        if len(self._late) <= FEW:
            for sub in self._late:
                insort(self._keys, sub)
        else:
            self._keys += self._late
            self._keys.sort()  # a sorted list and a short tail: merged, not sorted anew
        self._late = []
        return self._keys


def approximate_bytes(row: Any) -> int:
    """Memory of a row's payload, roughly: what grows with what users send is counted, the rest is a constant."""
    size = _SIZE.get(type(row), 100)
    return size if isinstance(size, int) else size(row)


_SIZE: dict[type, int | Callable[[Any], int]] = {
    _Tombstone: 0,
    bytes: len,
    int: 0,
    Frame: lambda row: 100 + len(row.raw),
    Invocation: 800,
    EmittedItems: lambda row: 100 + size_of(row.values),
    Expiring: lambda row: 100 + len(row.value),
    Promise: lambda row: 100 + len(row.value or b"") + 200 * len(row.waiting),
    Invoke: lambda row: 600 + len(row.input),
    InvocationResponse: lambda row: 200 + len(row.notification),
    NotifySignal: lambda row: 200 + len(row.notification),
    Attach: 200,
    Deployment: lambda row: 10_000 * (1 + len(row.services)),
    LimitState: 0,
    Lock: 0,
}

_STEADY = frozenset({Invocation, LimitState, Lock, FairShare, int})
"""Rows that are replaced again and again, and stay as large as they are."""
