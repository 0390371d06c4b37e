"""Calls the handler that an invocation names with ``on_failure``.

The call is sent by the command that completes the invocation, so it happens exactly once, in any partition. It carries
the invocation's input unchanged, which the node could not decode under a codec, and the error in a header.
"""

from __future__ import annotations

import msgspec
from google.protobuf.message import DecodeError
from msgspec.structs import replace

from holdfast_partition_processor.catalog.flow_rules import CALL_OPTION_HEADERS, current_uses
from holdfast_partition_processor.catalog.flow_templates import StoredFlowOptions
from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.machine.ending import cleanup
from holdfast_partition_processor.machine.invocation import owners
from holdfast_partition_processor.machine.journal import readings
from holdfast_partition_processor.machine.retention import scratch
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.cluster.release import (
    CLEANUP_FORMAT,
    DECLARATIONS_FORMAT,
    READINGS_FORMAT,
    WHOLE_REPORTS_FORMAT,
)
from holdfast_partition_processor.model.command import Failure, HandlerType, Invoke, InvokedBy, Target
from holdfast_partition_processor.model.features.scope import split
from holdfast_partition_processor.model.ids import (
    callee_fresh_id,
    colocate_with_limit,
    derived_fresh_id,
    invocation_id_of,
)
from holdfast_partition_processor.model.invocation import Invocation
from holdfast_partition_processor.model.limits.flow import FailureHandler, Flow
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.features.endings import FAILURE_HEADER, FailureReport
from holdfast_proto.journal.framing import FRAME_BYTES_MAX, HEADER_BYTES
from holdfast_proto.names.identifiers import encode_invocation_id
from holdfast_proto.values.declarations import declaration_in
from holdfast_proto.values.readings import INPUT

TEXT_CHARACTERS_MAX = 4_000
"""The error's texts are cut to this length, since the report shares a frame with the input."""
SHORT_MESSAGE_CHARACTERS_MAX = 100
"""The length of the message if the input leaves no room for more."""
EARLIER_METADATA_ENTRIES_MAX = 32
"""Before `WHOLE_REPORTS_FORMAT`, a report and each item of a failed batch get only so many entries of metadata."""
_HEADER_OVERHEAD_BYTES = len(FAILURE_HEADER) + 16
_COMPLETION_ID = 2**32 - 1
"""Stands for the call's completion id in its id. No journal is long enough to use it."""
_KEYED = frozenset({HandlerType.EXCLUSIVE, HandlerType.SHARED, HandlerType.WORKFLOW_SHARED})


def callee_id(row: Invocation, handler: FailureHandler) -> bytes:
    """Return the id of the call that reports the failure of ``row``."""
    target = _target(row, handler)
    if row.call_seed:
        fresh = callee_fresh_id(row.id, row.call_seed, task=0, rank=0, target=target)  # The ranks of calls start at 1.
    else:
        fresh = derived_fresh_id(row.id, _COMPLETION_ID, row.incarnation)
    # Only rows of SPREAD_CALLS_FORMAT or later have a call seed.
    return invocation_id_of(
        target, idempotency_key=None, fresh=colocate_with_limit(fresh, handler.flow, only_tight=bool(row.call_seed))
    )


def call(context: ApplyContext, row: Invocation, handler: FailureHandler, failure: Failure) -> None:
    """Send the call for an invocation that is ending with ``failure``, and still has its journal."""
    target, entry = _target(row, handler), _input(context, row)
    headers = [each for each in entry.headers if each.key.lower() not in (*CALL_OPTION_HEADERS, FAILURE_HEADER)]
    headers.append(pb.Header(key=FAILURE_HEADER, value=_fitting_report(context, row, failure, entry.ByteSize())))
    shape = entry.shape if context.format >= READINGS_FORMAT else ""
    failed, entry = entry, pb.InputCommandMessage(headers=headers, value=entry.value, shape=shape)
    if context.format >= DECLARATIONS_FORMAT:
        entry.declaration_rest, entry.accepted_for = declaration_in(failed), failed.accepted_for
    sub = t.sortable_id(row.id)
    context.send(
        Invoke(
            id=callee_id(row, handler),
            target=target,
            input=readings.with_readings(context, entry.SerializeToString(), sub, first_index=0, source=INPUT),
            by=InvokedBy.SERVICE,
            by_id=row.id,
            caller=row.target.service,
            started_for=owners.passed_on(context, row),
            scratch=scratch.passed_on(row, target),
            journal_retention_ms=handler.journal_retention_ms,
            flow=_flow(context, row, handler, target, entry),
        )
    )


def _target(row: Invocation, handler: FailureHandler) -> Target:
    if handler.type in _KEYED and row.target.key is not None:
        return Target(handler.service, handler.handler, row.target.key, HandlerType(handler.type))
    return Target(handler.service, handler.handler, key=None, type=HandlerType.SERVICE)


def _input(context: ApplyContext, row: Invocation) -> pb.InputCommandMessage:
    first = context.storage.get(t.JOURNAL, t.sortable_id(row.id), t.number_key(0))
    assert first is not None, "an invocation that has not completed has its input"
    try:
        return pb.InputCommandMessage.FromString(first.raw[HEADER_BYTES:])
    except DecodeError:
        return pb.InputCommandMessage()  # A log may hold any input.


def reported_metadata(context: ApplyContext, failure: Failure) -> tuple[tuple[str, str], ...]:
    """Return the entries of metadata that are passed on to a failure handler, or to the items of a batch."""
    is_whole = context.format >= WHOLE_REPORTS_FORMAT
    return failure.metadata if is_whole else failure.metadata[:EARLIER_METADATA_ENTRIES_MAX]


def _fitting_report(context: ApplyContext, row: Invocation, failure: Failure, input_bytes: int) -> str:
    """Return the report. If it does not fit beside the input, it loses its metadata, and then most of its message."""
    if context.format < WHOLE_REPORTS_FORMAT:
        return _report(row, replace(failure, metadata=reported_metadata(context, failure))).decode()
    for each in (failure, Failure(failure.code, failure.message)):
        if input_bytes + _HEADER_OVERHEAD_BYTES + len(report := _report(row, each)) <= FRAME_BYTES_MAX:
            return report.decode()
    return _report(row, Failure(failure.code, failure.message[:SHORT_MESSAGE_CHARACTERS_MAX])).decode()


def _report(row: Invocation, failure: Failure) -> bytes:
    report = FailureReport(
        code=failure.code,
        message=failure.message[:TEXT_CHARACTERS_MAX],
        metadata={name[:TEXT_CHARACTERS_MAX]: text[:TEXT_CHARACTERS_MAX] for name, text in failure.metadata},
        invocation_id=encode_invocation_id(row.id),
        handler=row.target.local_path,
        key=None if row.target.key is None else split(row.target.key)[1],
    )
    return msgspec.json.encode(report)


def _flow(
    context: ApplyContext, row: Invocation, handler: FailureHandler, target: Target, entry: pb.InputCommandMessage
) -> Flow | None:
    """Return the call's flow: in the failed invocation's scope, and under the limits of the current rules."""
    assert row.flow is not None
    flow = replace(handler.flow or Flow(), scope=row.flow.scope, limit_key=row.flow.limit_key)
    if context.limit_rules is not None:
        headers = {header.key.lower(): header.value for header in entry.headers}
        options = StoredFlowOptions(target.key, entry.value.content, lambda: headers)
        if (uses := current_uses(context.limit_rules, target, flow, options, context.format)) is not None:
            flow = replace(flow, uses=uses)
    if context.format >= CLEANUP_FORMAT:
        return cleanup.without_time_limits(flow)
    return None if flow == Flow() else flow
