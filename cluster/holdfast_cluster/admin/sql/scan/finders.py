"""Finds the stored rows of each SQL table, by their keys if a `Lookup` allows it, and otherwise by a scan.

A stored row's key has two parts: its group holds the rows that are read together, such as one journal or one object's
state, and its sub names the row within the group.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any

from holdfast_cluster.admin.invocations.view import log_lines
from holdfast_cluster.admin.sql.scan.grouping import RowGrouper, row_type_for
from holdfast_cluster.admin.sql.scan.table import (
    Batches,
    Counted,
    Lookup,
    PartitionView,
    Position,
    Read,
    SqlTable,
)
from holdfast_cluster.admin.sql.scan.values import time_text
from holdfast_partition_processor.machine.retention import scratch
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.features.schedule import Schedule
from holdfast_partition_processor.model.invocation import Invocation, Status
from holdfast_partition_processor.model.limits.flow import SCOPE, LimitState
from holdfast_proto import admin_pb2
from holdfast_proto.names.namespaces import local_name


def _sub(start: Position | None) -> bytes:
    return b"" if start is None else start[1]


def find_invocations(
    part: PartitionView, lookup: Lookup, start: Position | None, columns: frozenset[str]
) -> Iterator[tuple[Position, Invocation]]:
    ids = part.newest if lookup.ids is None else lookup.ids
    if ids is not None:
        for sub in sorted(map(t.sortable_id, ids)):
            row = part.view.get(t.INVOCATIONS, b"", sub) if start is None or sub >= start[1] else None
            if row is not None:
                yield (b"", sub), row
        return
    type = row_type_for(columns)
    for sub, row in part.view.scan(t.INVOCATIONS, b"", _sub(start), row=type):
        yield (b"", sub), row


def find_many_invocations(
    part: PartitionView, lookup: Lookup, start: Position | None, columns: frozenset[str]
) -> Batches:
    if part.newest is not None or lookup.ids is not None:
        yield from ((place, [row]) for place, row in find_invocations(part, lookup, start, columns))
        return
    place = start
    for next_sub, rows in part.view.bulk(t.INVOCATIONS, b"", _sub(start), row_type_for(columns)):
        yield place, rows
        place = b"", next_sub


def count_invocations(part: PartitionView, start: Position | None, alike: RowGrouper) -> Counted:
    place = start
    for next_sub, found in alike.counted(part.view, _sub(start)):
        yield place, found
        place = b"", next_sub


def find_in_flight(
    part: PartitionView, lookup: Lookup, start: Position | None, columns: frozenset[str]
) -> Iterator[tuple[Position, Invocation]]:
    """Yield the invocations that have a running attempt or wait for a retry."""
    for place, row in find_invocations(part, lookup, start, columns):
        if row.status in (Status.INVOKED, Status.BACKING_OFF):
            yield place, row


def _groups_by_id(table: t.Table[Any], part: PartitionView, lookup: Lookup, start: Position | None) -> Iterator[bytes]:
    first_group = b"" if start is None else start[0]
    if lookup.ids is None:
        return part.view.scan_groups(table, b"", first_group)
    return (group for group in sorted(map(t.sortable_id, lookup.ids)) if group >= first_group)


def by_id(table: t.Table[Any]) -> Callable[..., Iterator[tuple[Position, Any]]]:
    def find(
        part: PartitionView, lookup: Lookup, start: Position | None, columns: frozenset[str]
    ) -> Iterator[tuple[Position, tuple[bytes, bytes, Any]]]:
        """Yield each row as (invocation id, sub, row)."""
        for group in _groups_by_id(table, part, lookup, start):
            first = start[1] if start is not None and group == start[0] else b""
            for sub, row in part.view.scan(table, group, first):
                yield (group, sub), (t.from_sortable_id(group), sub, row)

    return find


def find_attributes(
    part: PartitionView, lookup: Lookup, start: Position | None, columns: frozenset[str]
) -> Iterator[tuple[Position, tuple[str, str, bytes, Any]]]:
    """Yield each attribute as (name, value, the invocation's sub, row)."""
    rows = by_object(t.ATTRIBUTES, scratch.INDEX_NAME)
    return rows(part, Lookup(ids=None, service=lookup.attribute, key=lookup.value), start, columns)


def find_logs(
    part: PartitionView, lookup: Lookup, start: Position | None, columns: frozenset[str]
) -> Iterator[tuple[Position, tuple[bytes, admin_pb2.LogLine]]]:
    for group in _groups_by_id(t.LOGS, part, lookup, start):
        first = int.from_bytes(start[1], "big") if start is not None and group == start[0] else 0
        invocation_id = t.from_sortable_id(group)
        for number, line in enumerate(log_lines(part.view, invocation_id)):
            if number >= first:
                yield (group, number.to_bytes(4, "big")), (invocation_id, line)


def by_object(table: t.Table[Any], hidden_service: str | None = None) -> Callable[..., Iterator[tuple[Position, Any]]]:
    def find(
        part: PartitionView, lookup: Lookup, start: Position | None, columns: frozenset[str]
    ) -> Iterator[tuple[Position, tuple[str, str, bytes, Any]]]:
        """Yield each row as (service, key, sub, row)."""
        first_group = b"" if start is None else start[0]
        if lookup.service is not None and lookup.key is not None:
            group = t.object_group(lookup.service, lookup.key)
            groups = iter((group,) if group >= first_group else ())
        else:
            prefix = b"" if lookup.service is None else t.service_prefix(lookup.service)
            groups = part.view.scan_groups(table, prefix, first_group)
        for group in groups:
            service, key = _object_of(group)
            if service == hidden_service:
                if lookup.service is None:  # Skip its groups in one step, since a page must not read without bound.
                    yield from find(part, lookup, (t.service_prefix(service) + b"\xff", b""), columns)
                return
            first = start[1] if start is not None and group == start[0] else b""
            for sub, row in part.view.scan(table, group, first):
                yield (group, sub), (service, key, sub, row)

    return find


def _object_of(group: bytes) -> tuple[str, str]:
    end = 4 + int.from_bytes(group[:4], "big")
    return group[4:end].decode(), group[end:].decode()


def find_locks(
    part: PartitionView, lookup: Lookup, start: Position | None, columns: frozenset[str]
) -> Iterator[tuple[Position, tuple[str, str, t.Lock]]]:
    if lookup.service is not None and lookup.key is not None:
        group = t.object_group(lookup.service, lookup.key)
        lock = part.view.get(t.LOCKS, b"", group)
        if lock is not None and (start is None or start[1] <= group):
            yield (b"", group), (lookup.service, lookup.key, lock)
        return
    for group, lock in part.view.scan(t.LOCKS, b"", _sub(start)):
        yield (b"", group), (*_object_of(group), lock)


def find_schedules(
    part: PartitionView, lookup: Lookup, start: Position | None, columns: frozenset[str]
) -> Iterator[tuple[Position, Schedule]]:
    for sub, row in part.view.scan(t.SCHEDULES, b"", _sub(start)):
        yield (b"", sub), row


def whole_table(table: t.Table[Any], columns: Mapping[str, Callable[[bytes, Any], Any]]) -> SqlTable:
    """Describe a table that has one group; see `admin_columns`."""

    def read(name: str) -> Read:
        is_time = name == "at" or name.endswith("_at")
        return lambda _, row: time_text(columns[name](*row)) if is_time else columns[name](*row)

    return SqlTable(
        lambda part, _, start, __: (((b"", row[0]), row) for row in part.view.scan(table, b"", _sub(start))),
        {name: read(name) for name in columns},
    )


def find_limits(
    part: PartitionView, lookup: Lookup, start: Position | None, columns: frozenset[str]
) -> Iterator[tuple[Position, tuple[bytes, LimitState]]]:
    for sub, row in part.view.scan(t.LIMITS, b"", _sub(start)):
        if row.used or row.waiting or row.paused_until_ms:
            yield (b"", sub), (sub, row)


def find_limits_of_scopes(
    part: PartitionView, lookup: Lookup, start: Position | None, columns: frozenset[str]
) -> Iterator[tuple[Position, tuple[bytes, LimitState]]]:
    return (
        found for found in find_limits(part, lookup, start, columns) if local_name(found[1][1].name).startswith(SCOPE)
    )
