"""The columns of ``sys_journal`` and ``sys_journal_events``, computed from (invocation id, sub, row)."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from holdfast_cluster.admin.display import format_target
from holdfast_cluster.admin.invocations.journal_view import describe, type_name
from holdfast_cluster.admin.sql.columns import OWNER, Value
from holdfast_cluster.admin.sql.enumerations import LIVE_STATUS
from holdfast_cluster.admin.sql.scan.invocation_columns import service_of
from holdfast_cluster.admin.sql.scan.journal_json import full_json, lite_json, restate_error_code
from holdfast_cluster.admin.sql.scan.table import PartitionView, Read
from holdfast_cluster.admin.sql.scan.values import json_text, signed, time_text
from holdfast_partition_processor.catalog.catalog import Catalog
from holdfast_partition_processor.machine.invocation.queries import callee_of
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.invocation import Status
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import HEADER, HEADER_BYTES, MessageType, is_command
from holdfast_proto.journal.journal_commands import Access, commands_where
from holdfast_proto.names.identifiers import encode_invocation_id
from holdfast_proto.names.namespaces import DEFAULT, namespace_of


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


def _entry(write: Callable[[int, bytes, Catalog, Callable[[], str | None], str], str | None]) -> Read:
    def value(part: PartitionView, row: tuple[bytes, bytes, t.Frame]) -> str | None:
        raw = row[2].raw
        namespace = namespace_of(service_of(part, row[0]) or "") if part.catalog.namespace_names else DEFAULT
        code, body = HEADER.unpack_from(raw)[0], raw[HEADER_BYTES:]
        return write(code, body, part.catalog, lambda: _invoked_id(part, row), namespace)

    return value


def _promise(code: int, body: bytes) -> str | None:
    """Return the name of a promise command's promise. All such commands store it in the same field."""
    return pb.GetPromiseCommandMessage.FromString(body).key if code in _PROMISES else None


_PROMISES = commands_where(lambda traits: traits.access is Access.PROMISES)

JOURNAL_COLUMNS: dict[str, Read] = {
    OWNER: lambda part, row: service_of(part, row[0]),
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
    return json_text(about)


EVENT_COLUMNS: dict[str, Read] = {
    OWNER: JOURNAL_COLUMNS[OWNER],
    "partition_key": JOURNAL_COLUMNS["partition_key"],
    "id": JOURNAL_COLUMNS["id"],
    "after_journal_entry_index": lambda _, row: max(0, row[2].journal_length - 1),
    "appended_at": lambda _, row: time_text(row[2].at_ms),
    "event_type": _event_type,
    "event_json": _event_document,
}
