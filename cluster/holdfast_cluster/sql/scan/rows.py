"""Maps a partition's stored rows to SQL rows: how each table's rows are found, and how each column is computed.

Everything here runs in a worker thread over a `View`. A column without an entry is NULL.

A stored row's key has two parts: its group holds the rows that are read together, such as one journal or one object's
state, and its sub names the row within the group. The readers of columns index the tuple that their table's ``find``
yields: (invocation id, sub, row) from `_by_id`, (service, key, sub, row) from `_by_object`, (service, key, lock) from
`_locks`, and (sub, state) from `_limits`.

A scope is a namespace for keys and limits, and a limit key names a limit within a scope. An invocation's flow holds its
limits and priority.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from functools import lru_cache
from typing import Any

import msgspec

from holdfast_cluster.admin.display import format_target
from holdfast_cluster.admin.invocations.journal_view import describe, type_name
from holdfast_cluster.admin.invocations.listing import completion_result
from holdfast_cluster.admin.invocations.view import describe_wait, is_ready, log_lines
from holdfast_cluster.sql.columns import Value
from holdfast_cluster.sql.enumerations import INVOKED_BY, LIVE_STATUS, SERVICE_TYPES, STORED_STATUS
from holdfast_cluster.sql.scan.admin_columns import AUDIT_COLUMNS, JOB_COLUMNS
from holdfast_cluster.sql.scan.grouping import RowGrouper, row_type_for
from holdfast_cluster.sql.scan.journal_json import full_json, future_json, lite_json, restate_error_code, waiting_json
from holdfast_partition_processor.catalog.catalog import Catalog
from holdfast_partition_processor.catalog.flow_rules import format_rate
from holdfast_partition_processor.invoker.attempt import Attempt
from holdfast_partition_processor.machine.invocation.queries import callee_of
from holdfast_partition_processor.machine.limits import rate
from holdfast_partition_processor.machine.objects import lists
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.command import InvokedBy, Target
from holdfast_partition_processor.model.flow import SCOPE, LimitState
from holdfast_partition_processor.model.ids import partition_key_of
from holdfast_partition_processor.model.invocation import Invocation, Status
from holdfast_partition_processor.model.schedule import Schedule
from holdfast_partition_processor.model.scope import split as split_scope
from holdfast_partition_processor.model.trace import context_of
from holdfast_partition_processor.tables.count_cache import KindCounts
from holdfast_partition_processor.tables.view import View
from holdfast_proto import admin_pb2
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.framing import HEADER, HEADER_BYTES, PROTOCOL_VERSION_MAX, MessageType, is_command
from holdfast_proto.identifiers import encode_invocation_id, invocation_id_bytes

Position = tuple[bytes, bytes]
"""The group and sub of a stored row, which mark the position at which a page starts."""


class PartitionView(msgspec.Struct, frozen=True):
    """A view of one partition on its leader, with the node's state that some columns need."""

    number: int
    view: View
    attempt: Callable[[bytes], Attempt | None]
    catalog: Catalog
    release: str
    newest: Sequence[bytes] | None = None
    """The ids of the invocations created after `Lookup.after_ms`; None if they are not all known."""
    protocol_max: int = PROTOCOL_VERSION_MAX
    """The highest protocol version that this node uses with HTTP endpoints."""


class Lookup(msgspec.Struct, frozen=True):
    """The keys and bounds by which rows can be found without a full scan. None leaves a field unrestricted.

    They are invocation ids, an object's service and key, an attribute's name and value, and creation times.
    """

    ids: tuple[bytes, ...] | None = None
    service: str | None = None
    key: str | None = None
    attribute: str | None = None
    value: str | None = None
    after_ms: int | None = None
    before_ms: int | None = None


Read = Callable[[PartitionView, Any], Value]
Batches = Iterator[tuple[Position | None, list[Any]]]
"""Batches of rows, each with the position of its first row; None stands for the start of the table."""
Counted = Iterator[tuple[Position | None, KindCounts]]
"""Batches of grouped and counted rows, with positions as in `Batches`."""


class SqlTable(msgspec.Struct, frozen=True):
    """How one SQL table's rows are found and read."""

    find: Callable[[PartitionView, Lookup, Position | None, frozenset[str]], Iterator[tuple[Position, Any]]]
    """Yields rows in order from a position (inclusive). The last argument is the columns that will be read."""
    read: Mapping[str, Read]
    many: Callable[[PartitionView, Lookup, Position | None, frozenset[str]], Batches] | None = None
    """Like ``find``, but unordered and in batches of hundreds, for tables that can have a million rows."""
    alike: Callable[[frozenset[str]], RowGrouper | None] = lambda columns: None
    """Returns a grouper for these columns, or None if rows cannot be grouped by them."""
    counted: Callable[[PartitionView, Position | None, RowGrouper], Counted] | None = None
    """Counts all rows by group, for tables that can have a million rows."""


# ---------------------------------------------------------------- values


def time_text(milliseconds: int) -> str | None:
    """Format a time; 0 means that it is not set."""
    second = _second_text(milliseconds // 1000) if milliseconds else None
    return None if second is None else f"{second}.{milliseconds % 1000:03}Z"


@lru_cache(maxsize=1_024)
def _second_text(seconds: int) -> str | None:
    """Format a second. The cache pays because neighbouring invocations were mostly created in the same second."""
    try:
        return f"{datetime.fromtimestamp(seconds, UTC):%Y-%m-%dT%H:%M:%S}"
    except (OverflowError, ValueError, OSError):
        return None


def id_text(raw: bytes) -> str:
    """Return an id's text without caching it: the ids of a whole table would evict those of running calls."""
    return invocation_id_bytes.__wrapped__(raw).decode()


def signed(number: int) -> int:
    """Convert an unsigned 64-bit number to the signed form that SQLite holds."""
    return number - (1 << 64) if number >= 1 << 63 else number


def _utf8(value: bytes | None) -> str | None:
    try:
        return None if value is None else value.decode()
    except UnicodeDecodeError:
        return None


def _document(value: object) -> str:
    return json.dumps(value, ensure_ascii=False)


def _key_of(service: str, key: str) -> int:
    return signed(partition_key_of(service, key))


# ---------------------------------------------------------------- finding rows


def _sub(start: Position | None) -> bytes:
    return b"" if start is None else start[1]


def _invocations(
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


def _many_invocations(part: PartitionView, lookup: Lookup, start: Position | None, columns: frozenset[str]) -> Batches:
    if part.newest is not None or lookup.ids is not None:
        yield from ((place, [row]) for place, row in _invocations(part, lookup, start, columns))
        return
    place = start
    for next_sub, rows in part.view.bulk(t.INVOCATIONS, b"", _sub(start), row_type_for(columns)):
        yield place, rows
        place = b"", next_sub


def _counted_invocations(part: PartitionView, start: Position | None, alike: RowGrouper) -> Counted:
    place = start
    for next_sub, found in part.view.counted(t.INVOCATIONS, _sub(start), alike):
        yield place, found
        place = b"", next_sub


def _in_flight(
    part: PartitionView, lookup: Lookup, start: Position | None, columns: frozenset[str]
) -> Iterator[tuple[Position, Invocation]]:
    """Yield the invocations that have a running attempt or wait for a retry."""
    for place, row in _invocations(part, lookup, start, columns):
        if row.status in (Status.INVOKED, Status.BACKING_OFF):
            yield place, row


def _groups_by_id(table: t.Table[Any], part: PartitionView, lookup: Lookup, start: Position | None) -> Iterator[bytes]:
    first_group = b"" if start is None else start[0]
    if lookup.ids is None:
        return part.view.scan_groups(table, b"", first_group)
    return (group for group in sorted(map(t.sortable_id, lookup.ids)) if group >= first_group)


def _by_id(table: t.Table[Any]) -> Callable[..., Iterator[tuple[Position, Any]]]:
    def find(
        part: PartitionView, lookup: Lookup, start: Position | None, columns: frozenset[str]
    ) -> Iterator[tuple[Position, tuple[bytes, bytes, Any]]]:
        """Yield each row as (invocation id, sub, row)."""
        for group in _groups_by_id(table, part, lookup, start):
            first = start[1] if start is not None and group == start[0] else b""
            for sub, row in part.view.scan(table, group, first):
                yield (group, sub), (t.from_sortable_id(group), sub, row)

    return find


def _attributes(
    part: PartitionView, lookup: Lookup, start: Position | None, columns: frozenset[str]
) -> Iterator[tuple[Position, tuple[str, str, bytes, Any]]]:
    """Yield each attribute as (name, value, the invocation's sub, row)."""
    return _by_object(t.ATTRIBUTES)(part, Lookup(None, lookup.attribute, lookup.value), start, columns)


def _logs(
    part: PartitionView, lookup: Lookup, start: Position | None, columns: frozenset[str]
) -> Iterator[tuple[Position, tuple[bytes, admin_pb2.LogLine]]]:
    for group in _groups_by_id(t.LOGS, part, lookup, start):
        first = int.from_bytes(start[1], "big") if start is not None and group == start[0] else 0
        invocation_id = t.from_sortable_id(group)
        for number, line in enumerate(log_lines(part.view, invocation_id)):
            if number >= first:
                yield (group, number.to_bytes(4, "big")), (invocation_id, line)


def _by_object(table: t.Table[Any]) -> Callable[..., Iterator[tuple[Position, Any]]]:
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
            first = start[1] if start is not None and group == start[0] else b""
            for sub, row in part.view.scan(table, group, first):
                yield (group, sub), (service, key, sub, row)

    return find


def _object_of(group: bytes) -> tuple[str, str]:
    end = 4 + int.from_bytes(group[:4], "big")
    return group[4:end].decode(), group[end:].decode()


def _locks(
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


def _schedules(
    part: PartitionView, lookup: Lookup, start: Position | None, columns: frozenset[str]
) -> Iterator[tuple[Position, Schedule]]:
    for sub, row in part.view.scan(t.SCHEDULES, b"", _sub(start)):
        yield (b"", sub), row


def _whole_table(table: t.Table[Any], columns: Mapping[str, Callable[[bytes, Any], Any]]) -> SqlTable:
    """Describe a table that has one group; see `admin_columns`."""

    def read(name: str) -> Read:
        is_time = name == "at" or name.endswith("_at")
        return lambda _, row: time_text(columns[name](*row)) if is_time else columns[name](*row)

    return SqlTable(
        lambda part, _, start, __: (((b"", row[0]), row) for row in part.view.scan(table, b"", _sub(start))),
        {name: read(name) for name in columns},
    )


def _limits(
    part: PartitionView, lookup: Lookup, start: Position | None, columns: frozenset[str]
) -> Iterator[tuple[Position, tuple[bytes, LimitState]]]:
    for sub, row in part.view.scan(t.LIMITS, b"", _sub(start)):
        if row.used or row.waiting or row.paused_until_ms:
            yield (b"", sub), (sub, row)


def _limits_of_scopes(
    part: PartitionView, lookup: Lookup, start: Position | None, columns: frozenset[str]
) -> Iterator[tuple[Position, tuple[bytes, LimitState]]]:
    return (found for found in _limits(part, lookup, start, columns) if found[1][1].name.startswith(SCOPE))


def _now_ms() -> int:
    return time.time_ns() // 1_000_000


def _next_since(part: PartitionView, row: tuple[bytes, LimitState]) -> str | None:
    """Return the time since which the limit's next waiter has waited."""
    for _, waiter in part.view.scan(t.LIMIT_QUEUE, row[0]) if row[1].waiting else ():
        return time_text(waiter.since_ms)
    return None


def _level(number: int) -> Read:
    """Return a reader for one level of a limit's name: 0 is the scope, and the others are parts of the limit key."""

    def value(_: PartitionView, row: tuple[bytes, LimitState]) -> str | None:
        parts = row[1].name.removeprefix(SCOPE).split("/")
        return parts[number] if number < len(parts) else None

    return value


# ---------------------------------------------------------------- invocations


def _live_status(part: PartitionView, row: Invocation) -> str:
    if row.status is Status.INVOKED:
        return "ready" if is_ready(part.attempt(row.id)) else "running"
    return _LIVE_BY_NUMBER[row.status]


_LIVE_BY_NUMBER = tuple(LIVE_STATUS.get(Status(number), "") if number else "" for number in range(len(Status) + 1))
"""The status names by number. Hashing an enum calls Python code, which is too slow to do for every row."""


def _target(_: PartitionView, row: Invocation) -> str:
    return _target_of(row.target)


def _scope(_: PartitionView, row: Invocation) -> str | None:
    """Return the scope, which is part of the key for objects and workflows, and in the flow for services."""
    in_key = split_scope(row.target.key or "")[0]
    return in_key or (None if row.flow is None else row.flow.scope or None)


def _target_of(target: Target) -> str:
    return format_target(target.service, target.handler, target.key)


def _invoked_by_target(part: PartitionView, row: Invocation) -> str | None:
    """Return the caller's target, if the caller is in the same partition and still retained."""
    caller = _caller(part, row)
    return None if caller is None else _target(part, caller)


def _caller(part: PartitionView, row: Invocation) -> Invocation | None:
    if row.by is not InvokedBy.SERVICE:
        return None
    return part.view.get(t.INVOCATIONS, b"", t.sortable_id(row.by_id))


def _invoked_by_id(_: PartitionView, row: Invocation) -> str | None:
    if row.by is InvokedBy.SCHEDULE:
        return row.by_id.decode()
    return encode_invocation_id(row.by_id) if row.by is InvokedBy.SERVICE else None


def _trace_id(part: PartitionView, row: Invocation) -> str | None:
    first = part.view.get(t.JOURNAL, t.sortable_id(row.id), bytes(4))
    context = None if first is None else context_of(first.raw)
    return None if context is None else context.trace_id.hex()


def _protocol_version(part: PartitionView, row: Invocation) -> int | None:
    """Return the invocation's protocol version, or else the version that would be negotiated with its deployment.

    Short calls do not store a version, and sessions with apps have none.
    """
    if row.protocol:
        return row.protocol
    deployment = part.catalog.deployments.get(row.deployment)
    if deployment is None:
        return None
    own = deployment.max_protocol_version if deployment.http is None else part.protocol_max
    return min(deployment.max_protocol_version, own)


def _last_server(part: PartitionView, row: Invocation) -> str | None:
    deployment = part.catalog.deployments.get(row.deployment)
    return None if deployment is None else deployment.sdk


def _last_failure(row: Invocation) -> Any:
    """Return the last failure, which is shown only until the invocation completes."""
    return row.last_failure if row.status is not Status.COMPLETED else None


def _related(read: Callable[[Any], Value]) -> Read:
    def value(_: PartitionView, row: Invocation) -> Value:
        last = _last_failure(row)
        return None if last is None or last.related_index < 0 else read(last)

    return value


def _failure(_: PartitionView, row: Invocation) -> str | None:
    return None if row.failure is None else f"[{row.failure.code}] {row.failure.message}"


def _waiting_list(name: str) -> Read:
    def value(_: PartitionView, row: Invocation) -> str | None:
        return None if row.waiting is None else _document(getattr(row.waiting, name))

    return value


def _waits_for(_: PartitionView, row: Invocation) -> str | None:
    return None if row.waiting is None else waiting_json(row.waiting)


def _awaited_future(part: PartitionView, row: Invocation) -> str | None:
    """Return the future that a running handler has reported waiting for."""
    attempt = part.attempt(row.id) if row.status is Status.INVOKED else None
    return None if attempt is None or attempt.awaiting is None else future_json(attempt.awaiting)


def _inboxed_at(_: PartitionView, row: Invocation) -> str | None:
    """Return the earliest time at which the invocation could have started."""
    return None if row.status is Status.SCHEDULED else time_text(max(row.created_ms, row.execute_at_ms))


def _since(*statuses: Status) -> Read:
    return lambda _, row: time_text(row.status_ms) if row.status in statuses else None


_RELATED: dict[str, Read] = {
    "last_failure_related_command_index": _related(lambda last: last.related_index),
    "last_failure_related_command_name": _related(lambda last: last.related_name or None),
    "last_failure_related_command_type": _related(lambda last: type_name(last.related_type)),
}
_ATTEMPT: dict[str, Read] = {
    "id": lambda _, row: id_text(row.id),
    "partition": lambda part, _: part.number,
    "partition_key": lambda _, row: signed(int.from_bytes(row.id[:8], "big")),
    "retry_count": lambda _, row: row.retry_count + (row.status is Status.INVOKED),  # The running attempt counts.
    "last_start_at": _since(Status.INVOKED),
    "next_retry_at": lambda _, row: time_text(row.next_retry_ms) if row.status is Status.BACKING_OFF else None,
    "last_attempt_deployment_id": lambda _, row: row.deployment or None,
    "last_attempt_server": _last_server,
    "last_awaiting_on_future_json": _awaited_future,
    "last_failure": lambda _, row: None if (last := _last_failure(row)) is None else last.failure.message,
    "last_failure_error_code": lambda _, row: None if (last := _last_failure(row)) is None else str(last.failure.code),
    **_RELATED,
    **{name.replace("_command_", "_entry_"): read for name, read in _RELATED.items()},
}
_INVOCATION: dict[str, Read] = {
    **_ATTEMPT,
    "canonical_id": _ATTEMPT["id"],
    "target": _target,
    "target_service_name": lambda _, row: row.target.service,
    "target_service_key": lambda _, row: None if row.target.key is None else split_scope(row.target.key)[1],
    "scope": _scope,
    "limit_key": lambda _, row: None if row.flow is None else row.flow.limit_key or None,
    "target_handler_name": lambda _, row: row.target.handler,
    "target_service_ty": lambda _, row: SERVICE_TYPES[row.target.type],
    "idempotency_key": lambda _, row: row.idempotency_key,
    "invoked_by": lambda _, row: INVOKED_BY[row.by],
    "invoked_by_id": _invoked_by_id,
    "invoked_by_service_name": lambda part, row: None if (by := _caller(part, row)) is None else by.target.service,
    "invoked_by_target": _invoked_by_target,
    "restarted_from": lambda _, row: encode_invocation_id(row.by_id) if row.by is InvokedBy.RESTART else None,
    "pinned_deployment_id": lambda _, row: row.deployment or None,
    "pinned_service_protocol_version": _protocol_version,
    "trace_id": _trace_id,
    "journal_size": lambda _, row: row.journal_length,
    "journal_commands_size": lambda _, row: row.commands,
    "created_at": lambda _, row: time_text(row.created_ms),
    "created_using_restate_version": lambda part, _: part.release,
    "modified_at": lambda _, row: time_text(row.modified_ms),
    "inboxed_at": _inboxed_at,
    "scheduled_at": lambda _, row: time_text(row.created_ms) if row.execute_at_ms else None,
    "scheduled_start_at": lambda _, row: time_text(row.execute_at_ms),
    "running_at": _since(Status.INVOKED),
    "completed_at": lambda _, row: time_text(row.completed_ms),
    "completion_retention": lambda _, row: row.completion_retention_ms,
    "journal_retention": lambda _, row: row.journal_retention_ms,
    "suspended_waiting_for_completions": _waiting_list("completions"),
    "suspended_waiting_for_signals": _waiting_list("signals"),
    "suspended_waiting_future_json": _waits_for,
    "completion_result": lambda _, row: completion_result(row),
    "completion_failure": _failure,
    "attempt": lambda _, row: row.attempt,
    "waiting_for": lambda part, row: _document(describe_wait(row, part.view)),
    "attributes": lambda _, row: _document(dict(row.attributes)) if row.attributes else None,
}

# ---------------------------------------------------------------- journals


def _frame(read: Callable[[int, bytes], Value]) -> Read:
    """Return a column reader that calls ``read`` with a frame's code and body."""

    def value(_: PartitionView, row: tuple[bytes, bytes, t.Frame]) -> Value:
        raw = row[2].raw
        return read(HEADER.unpack_from(raw)[0], raw[HEADER_BYTES:])

    return value


def _is_completed(part: PartitionView, row: tuple[bytes, bytes, t.Frame]) -> bool:
    code, body = HEADER.unpack_from(row[2].raw)[0], row[2].raw[HEADER_BYTES:]
    number = describe(code, body).completion_id if is_command(code) else 0
    if not number:
        return True
    group = t.sortable_id(row[0])
    return part.view.get(t.COMPLETED_COMMANDS, group, number.to_bytes(4, "big")) is not None


def _invoked_id(part: PartitionView, row: tuple[bytes, bytes, t.Frame]) -> str | None:
    code, body = HEADER.unpack_from(row[2].raw)[0], row[2].raw[HEADER_BYTES:]
    if code == MessageType.CALL:
        number = pb.CallCommandMessage.FromString(body).invocation_id_notification_idx
    elif code == MessageType.ONE_WAY_CALL:
        number = pb.OneWayCallCommandMessage.FromString(body).invocation_id_notification_idx
    else:
        return None
    callee = callee_of(part.view, row[0], number)
    return None if callee is None else encode_invocation_id(callee)


def _invoked_target(code: int, body: bytes) -> str | None:
    message: Any
    if code == MessageType.CALL:
        message = pb.CallCommandMessage.FromString(body)
    elif code == MessageType.ONE_WAY_CALL:
        message = pb.OneWayCallCommandMessage.FromString(body)
    else:
        return None
    return format_target(message.service_name, message.handler_name, message.key)


def _wake_up(code: int, body: bytes) -> str | None:
    return time_text(pb.SleepCommandMessage.FromString(body).wake_up_time) if code == MessageType.SLEEP else None


def _entry(write: Callable[[int, bytes, Catalog, Callable[[], str | None]], str | None]) -> Read:
    def value(part: PartitionView, row: tuple[bytes, bytes, t.Frame]) -> str | None:
        raw = row[2].raw
        return write(HEADER.unpack_from(raw)[0], raw[HEADER_BYTES:], part.catalog, lambda: _invoked_id(part, row))

    return value


def _promise(code: int, body: bytes) -> str | None:
    """Return the name of a promise command's promise. All such commands store it in the same field."""
    return pb.GetPromiseCommandMessage.FromString(body).key if code in _PROMISES else None


_PROMISES = {MessageType.GET_PROMISE, MessageType.PEEK_PROMISE, MessageType.COMPLETE_PROMISE}

_JOURNAL: dict[str, Read] = {
    "partition_key": lambda _, row: signed(int.from_bytes(row[0][:8], "big")),
    "id": lambda _, row: encode_invocation_id(row[0]),
    "index": lambda _, row: int.from_bytes(row[1], "big"),
    "entry_type": _frame(lambda code, _: type_name(code)),
    "name": _frame(lambda code, body: describe(code, body).name if is_command(code) else None),
    "completed": _is_completed,
    "invoked_id": _invoked_id,
    "invoked_target": _frame(_invoked_target),
    "sleep_wakeup_at": _frame(_wake_up),
    "promise_name": _frame(_promise),
    "raw": lambda _, row: row[2].raw[HEADER_BYTES:],
    "raw_length": lambda _, row: len(row[2].raw) - HEADER_BYTES,
    "version": lambda _, row: 2,
    "entry_json": _entry(full_json),
    "entry_lite_json": _entry(lite_json),
    "appended_at": lambda _, row: time_text(row[2].appended_ms),
}


def _event_type(_: PartitionView, row: tuple[bytes, bytes, t.Event]) -> str:
    event = row[2]
    if event.failure is not None:
        return "Paused" if event.then is Status.PAUSED else "TransientError"
    return "Paused" if event.then is Status.PAUSED else "Resumed"


def _event_document(part: PartitionView, row: tuple[bytes, bytes, t.Event]) -> str:
    """Return an event as JSON. For the latest failure it includes the related command."""
    event, failure = row[2], row[2].failure
    about: dict[str, Any] = {"ty": _event_type(part, row), "attempt": event.attempt, "then": LIVE_STATUS[event.then]}
    if failure is not None:
        details = {"error_code": failure.code, "error_message": failure.message}
        details["restate_doc_error_code"] = restate_error_code(failure)
        invocation = part.view.get(t.INVOCATIONS, b"", t.sortable_id(row[0]))
        last = None if invocation is None else invocation.last_failure
        if last is not None and last.at_ms == event.at_ms and last.related_index >= 0:
            kind = type_name(last.related_type).partition(": ")[2]
            details |= {"related_command_index": last.related_index, "related_command_type": kind}
            details |= {"related_command_name": last.related_name} if last.related_name else {}
        about |= details | dict(failure.metadata)
        if event.then is Status.PAUSED:
            about["last_failure"] = details
    return _document(about)


_EVENTS: dict[str, Read] = {
    "partition_key": _JOURNAL["partition_key"],
    "id": _JOURNAL["id"],
    "after_journal_entry_index": lambda _, row: max(0, row[2].journal_length - 1),
    "appended_at": lambda _, row: time_text(row[2].at_ms),
    "event_type": _event_type,
    "event_json": _event_document,
}

# ---------------------------------------------------------------- objects

_OBJECT: dict[str, Read] = {
    "partition_key": lambda _, row: _key_of(row[0], row[1]),
    "service_name": lambda _, row: row[0],
    "service_key": lambda _, row: split_scope(row[1])[1],
    "scope": lambda _, row: split_scope(row[1])[0] or None,
}


def _queued(part: PartitionView, row: tuple[str, str, bytes, bytes]) -> str | None:
    waiting = part.view.get(t.INVOCATIONS, b"", t.sortable_id(row[3]))
    return None if waiting is None else time_text(waiting.status_ms)


def _holder_target(part: PartitionView, row: tuple[str, str, t.Lock]) -> str | None:
    holder = part.view.get(t.INVOCATIONS, b"", t.sortable_id(row[2].holder))
    return None if holder is None else _target(part, holder)


def _held_since(part: PartitionView, row: tuple[str, str, t.Lock]) -> str | None:
    holder = part.view.get(t.INVOCATIONS, b"", t.sortable_id(row[2].holder))
    return None if holder is None else time_text(holder.status_ms)


ROWS: dict[str, SqlTable] = {
    "sys_invocation": SqlTable(
        _invocations, _INVOCATION | {"status": _live_status}, _many_invocations, RowGrouper.of, _counted_invocations
    ),
    "sys_invocation_status": SqlTable(
        _invocations,
        _INVOCATION | {"status": lambda _, row: STORED_STATUS[row.status]},
        _many_invocations,
        RowGrouper.of,
        _counted_invocations,
    ),
    "sys_invocation_state": SqlTable(
        _in_flight, _ATTEMPT | {"in_flight": lambda part, row: _live_status(part, row) == "running"}
    ),
    "sys_attributes": SqlTable(
        _attributes,
        {
            "id": lambda _, row: encode_invocation_id(t.from_sortable_id(row[2])),
            "name": lambda _, row: row[0],
            "value": lambda _, row: row[1],
        },
    ),
    "sys_logs": SqlTable(
        _logs,
        {
            "id": lambda _, row: encode_invocation_id(row[0]),
            "at": lambda _, row: time_text(row[1].at_ms),
            "level": lambda _, row: row[1].level,
            "logger": lambda _, row: row[1].logger,
            "text": lambda _, row: row[1].text,
            "attempt": lambda _, row: row[1].attempt,
        },
    ),
    "sys_journal": SqlTable(_by_id(t.JOURNAL), _JOURNAL),
    "sys_journal_events": SqlTable(_by_id(t.EVENTS), _EVENTS),
    "state": SqlTable(
        _by_object(t.STATE),
        _OBJECT
        | {
            "key": lambda _, row: row[2].decode(errors="backslashreplace"),
            "key_length": lambda _, row: len(row[2]),
            "value": lambda _, row: t.state_value(row[3]),
            "value_utf8": lambda _, row: _utf8(t.state_value(row[3])),
            "value_length": lambda _, row: len(t.state_value(row[3]) or b""),
        },
    ),
    "state_lists": SqlTable(
        lambda *arguments: (found for found in _by_object(t.LISTS)(*arguments) if found[1][3].length),
        _OBJECT
        | {
            "key": lambda _, row: row[2].decode(errors="backslashreplace"),
            "length": lambda _, row: row[3].length,
            "size_bytes": lambda part, row: lists.size(part.view, t.object_group(*row[:2]), row[2], row[3]),
        },
    ),
    "sys_promise": SqlTable(
        _by_object(t.PROMISES),
        _OBJECT
        | {
            "key": lambda _, row: row[2].decode(errors="backslashreplace"),
            "completed": lambda _, row: row[3].value is not None or row[3].failure is not None,
            "completion_success_value": lambda _, row: row[3].value,
            "completion_success_value_utf8": lambda _, row: _utf8(row[3].value),
            "completion_failure": lambda part, row: _failure(part, row[3]),
        },
    ),
    "sys_inbox": SqlTable(
        _by_object(t.INBOX),
        _OBJECT
        | {
            "id": lambda _, row: encode_invocation_id(row[3]),
            "sequence_number": lambda _, row: int.from_bytes(row[2], "big"),
            "created_at": _queued,
        },
    ),
    "sys_keyed_service_status": SqlTable(
        _locks,
        _OBJECT
        | {
            "invocation_id": lambda _, row: encode_invocation_id(row[2].holder),
            "target": _holder_target,
            "created_at": _held_since,
            "waiting": lambda _, row: row[2].waiting,
        },
    ),
    "limits": SqlTable(
        _limits,
        {
            "partition": lambda part, _: part.number,
            "name": lambda _, row: row[1].name,
            "at_once": lambda _, row: row[1].limit.at_once,
            "rate": lambda _, row: format_rate(row[1].limit) or None,
            "burst": lambda _, row: row[1].limit.burst or None,
            "running": lambda _, row: row[1].used,
            "waiting": lambda _, row: row[1].waiting,
            "next_since": _next_since,
            "rule": lambda _, row: row[1].rule is not None,
            "rate_used": lambda _, row: rate.used(row[1], _now_ms()) if row[1].limit.has_rate else None,
            "paused_until": lambda _, row: time_text(until) if (until := row[1].paused_until_ms) > _now_ms() else None,
        },
    ),
    "sys_user_limits": SqlTable(
        _limits_of_scopes,
        {
            "partition_key": lambda _, row: signed(int.from_bytes(row[0][:8], "big")),
            "scope": _level(0),
            "l1": _level(1),
            "l2": _level(2),
            "level": lambda _, row: ("scope", "l1", "l2")[min(row[1].name.count("/"), 2)],
            "usage": lambda _, row: row[1].used,
            "concurrency_limit": lambda _, row: row[1].limit.at_once,
            "available": lambda _, row: None if (most := row[1].limit.at_once) is None else max(0, most - row[1].used),
            "num_waiters": lambda _, row: row[1].waiting,
        },
    ),
    "jobs": _whole_table(t.JOBS, JOB_COLUMNS),
    "audit_log": _whole_table(t.AUDIT, AUDIT_COLUMNS),
    "schedules": SqlTable(
        _schedules,
        {
            "partition": lambda part, _: part.number,
            "name": lambda _, row: row.spec.name,
            "target": lambda _, row: _target_of(row.spec.target),
            "service": lambda _, row: row.spec.target.service,
            "handler": lambda _, row: row.spec.target.handler,
            "key": lambda _, row: row.spec.target.key,
            "cron": lambda _, row: row.spec.cron or None,
            "every": lambda _, row: row.spec.every_ms or None,
            "time_zone": lambda _, row: row.spec.time_zone if row.spec.cron else None,
            "overlap": lambda _, row: row.spec.overlap.name.lower(),
            "missed": lambda _, row: row.spec.missed.name.lower(),
            "in_code": lambda _, row: bool(row.service),
            "paused": lambda _, row: row.paused,
            "next_at": lambda _, row: time_text(row.next_ms),
            "started": lambda _, row: row.started,
            "failed": lambda _, row: row.failed,
            "skipped": lambda _, row: row.skipped,
            "waiting": lambda _, row: len(row.waiting),
            "last_due_at": lambda _, row: time_text(row.last_due_ms),
            "last_invocation_id": lambda _, row: encode_invocation_id(row.last_id) if row.last_id else None,
            "last_failure": lambda _, row: row.last_failure or None,
            "running_id": lambda _, row: encode_invocation_id(row.running_id) if row.running else None,
            "created_at": lambda _, row: time_text(row.created_ms),
            "modified_at": lambda _, row: time_text(row.modified_ms),
        },
    ),
    "sys_locks": SqlTable(
        _locks,
        {
            "partition_key": lambda _, row: _key_of(row[0], row[1]),
            "scope": _OBJECT["scope"],
            "lock_name": lambda _, row: f"{row[0]}/{split_scope(row[1])[1]}",
            "acquired_at": _held_since,
            "acquired_by": lambda _, row: encode_invocation_id(row[2].holder),
        },
    ),
}
"""The tables whose rows are stored in partitions."""
