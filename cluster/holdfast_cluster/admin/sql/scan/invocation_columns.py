"""The columns of ``sys_invocation`` and its related tables, computed from an invocation's row.

An invocation's flow holds its limits and priority.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from holdfast_cluster.admin.display import format_target
from holdfast_cluster.admin.invocations.journal_view import type_name
from holdfast_cluster.admin.invocations.listing import completion_result
from holdfast_cluster.admin.invocations.view import describe_wait, is_ready
from holdfast_cluster.admin.sql.columns import OWNER, REDACTED_WAITS, Value
from holdfast_cluster.admin.sql.enumerations import INVOKED_BY, LIVE_STATUS, SERVICE_TYPES
from holdfast_cluster.admin.sql.scan.journal_json import future_json, waiting_json
from holdfast_cluster.admin.sql.scan.table import PartitionView, Read
from holdfast_cluster.admin.sql.scan.values import id_text, json_text, signed, time_text, utf8_text
from holdfast_partition_processor.machine.ending import standing_work
from holdfast_partition_processor.machine.ending.detailed_status import detailed_status
from holdfast_partition_processor.machine.reset.failed_step import failed_step
from holdfast_partition_processor.machine.retention import unconsumed
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.command import HandlerType, InvokedBy, ServiceType, Target
from holdfast_partition_processor.model.features.scope import split as split_scope
from holdfast_partition_processor.model.features.stand_in import SIGNAL_HANDLER
from holdfast_partition_processor.model.invocation import Invocation, Status
from holdfast_partition_processor.model.limits.gathering import MemberPhase
from holdfast_partition_processor.model.telemetry.trace import context_of
from holdfast_proto.names.identifiers import encode_invocation_id


def live_status(part: PartitionView, row: Invocation) -> str:
    if row.status is Status.INVOKED:
        attempt = part.attempt(row.id)
        is_spilled = attempt is None and part.view.get(t.RUNNING, b"", row.id) is None  # The row may be partly decoded.
        return "ready" if is_spilled or is_ready(attempt) else "running"
    return _LIVE_BY_NUMBER[row.status]


_LIVE_BY_NUMBER = tuple(LIVE_STATUS.get(Status(number), "") if number else "" for number in range(len(Status) + 1))
"""The status names by number. Hashing an enum calls Python code, which is too slow to do for every row."""


def invocation_target(_: PartitionView, row: Invocation) -> str:
    return target_text(row.target)


def service_of(part: PartitionView, invocation_id: bytes) -> str | None:
    row = part.view.get(t.INVOCATIONS, b"", t.sortable_id(invocation_id))
    return None if row is None else row.target.service


def _scope(_: PartitionView, row: Invocation) -> str | None:
    """Return the scope, which is part of the key for objects and workflows, and in the flow for services."""
    in_key = split_scope(row.target.key or "")[0]
    return in_key or (None if row.flow is None else row.flow.scope or None)


def target_text(target: Target) -> str:
    return format_target(target.service, target.handler, target.key)


def _invoked_by_target(part: PartitionView, row: Invocation) -> str | None:
    """Return the caller's target, if the caller is in the same partition and still retained."""
    caller = _caller(part, row)
    return None if caller is None else invocation_target(part, caller)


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


def _service_type(part: PartitionView, row: Invocation) -> str:
    """A keyed call that waits for its code or its turn counts as an object's, unless it is known to be for a workflow.

    The column is never null, because Restate's tools require it.
    """
    target = row.target
    if target.type is HandlerType.EXCLUSIVE:
        known = part.catalog.services.get(target.service)
        if target.handler == SIGNAL_HANDLER or (known is not None and known.service.type is ServiceType.WORKFLOW):
            return SERVICE_TYPES[HandlerType.WORKFLOW_RUN]
    return SERVICE_TYPES[target.type]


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


def failure_text(_: PartitionView, row: Invocation) -> str | None:
    return None if row.failure is None else f"[{row.failure.code}] {row.failure.message}"


def _waiting_list(name: str) -> Read:
    def value(_: PartitionView, row: Invocation) -> str | None:
        return None if row.waiting is None else json_text(getattr(row.waiting, name))

    return value


def _waits_for(_: PartitionView, row: Invocation) -> str | None:
    return None if row.waiting is None else waiting_json(row.waiting)


def _awaited_future(part: PartitionView, row: Invocation) -> str | None:
    """Return the future that a running handler has reported waiting for."""
    attempt = part.attempt(row.id) if row.status is Status.INVOKED else None
    return None if attempt is None or attempt.report.awaiting is None else future_json(attempt.report.awaiting)


def _inboxed_at(_: PartitionView, row: Invocation) -> str | None:
    """Return the earliest time at which the invocation could have started."""
    return None if row.status is Status.SCHEDULED else time_text(max(row.created_ms, row.execute_at_ms))


def _batch_id(_: PartitionView, row: Invocation) -> str | None:
    held = row.membership
    return encode_invocation_id(held.other) if held is not None and held.phase is MemberPhase.IN_BATCH else None


def _since(*statuses: Status) -> Read:
    return lambda _, row: time_text(row.status_ms) if row.status in statuses else None


_RELATED: dict[str, Read] = {
    "last_failure_related_command_index": _related(lambda last: last.related_index),
    "last_failure_related_command_name": _related(lambda last: last.related_name or None),
    "last_failure_related_command_type": _related(lambda last: type_name(last.related_type)),
}
ATTEMPT_COLUMNS: dict[str, Read] = {
    OWNER: lambda _, row: row.target.service,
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
INVOCATION_COLUMNS: dict[str, Read] = {
    **ATTEMPT_COLUMNS,
    "canonical_id": ATTEMPT_COLUMNS["id"],
    "target": invocation_target,
    "target_service_name": lambda _, row: row.target.service,
    "target_service_key": lambda _, row: None if row.target.key is None else split_scope(row.target.key)[1],
    "scope": _scope,
    "limit_key": lambda _, row: None if row.flow is None else row.flow.limit_key or None,
    "target_handler_name": lambda _, row: row.target.handler,
    "target_service_ty": _service_type,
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
    "completion_failure": failure_text,
    "attempt": lambda _, row: row.attempt,
    "cancelled_at": lambda _, row: time_text(row.cancelled_ms),
    "dropped_start_at": lambda _, row: time_text(row.dropped_start_ms),
    "unread_signals": lambda _, row: row.unread_signals,
    "standing_work": lambda _, row: standing_work.describe(row) or None,
    "detailed_status": lambda _, row: detailed_status(row),
    "failed_step": lambda part, row: failed_step(row, part.view),
    "batch_id": _batch_id,
    "resets": lambda _, row: len(row.resets),
    "earlier_run_id": lambda _, row: encode_invocation_id(runs[-1]) if (runs := row.earlier_runs) else None,
    "earlier_run_of": lambda _, row: encode_invocation_id(row.earlier_run_of) if row.earlier_run_of else None,
    "unconsumed": lambda _, row: row.unconsumed and row.unconsumed.kind.value,
    "unconsumed_name": lambda _, row: row.unconsumed and row.unconsumed.name,
    "unconsumed_value": lambda part, row: row.unconsumed and utf8_text(unconsumed.value_of(part.view, row)),
    "recipient_id": lambda _, row: row.unconsumed and id_text(row.unconsumed.recipient),
    "waiting_for": lambda part, row: json_text([each.text for each in describe_wait(row, part.view)]),
    REDACTED_WAITS: lambda part, row: json_text([each.redacted or each.text for each in describe_wait(row, part.view)]),
    "attributes": lambda _, row: json_text(dict(row.attributes)) if row.attributes else None,
}
