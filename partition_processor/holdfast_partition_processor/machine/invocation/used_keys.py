"""What a call learns when its key is in use, so that it is not taken for a repeat if it may be other work.

A handler's call with other input fails with 422, like a client's, which its leader refuses. A handler's send has no
result to fail, so it is listed as unconsumed, and its sender gets the 422 if it asks for the result. For that, the row
of the key's holder lists the callers that it has refused. One whose call has failed knows that the key names other
work, so it may attach to that. If only a holder of the codec can compare the inputs, the call waits like a repeat, and
the caller's SDK compares them when the result arrives.

A repeat that comes over a day after the work has succeeded may be a late duplicate, or new work from a program that
reuses its key every week. Nothing tells the two apart, so it is reported as a dropped start, unless the handler sets
the retention of its keys.
"""

from __future__ import annotations

from msgspec.structs import replace

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.machine.invocation import dropped_starts
from holdfast_partition_processor.machine.invocation.update import InvocationUpdate
from holdfast_partition_processor.machine.retention import kept_failures, original_input
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model.cluster.release import COMPARED_CALLS_FORMAT, LASTING_KEYS_FORMAT
from holdfast_partition_processor.model.invocation import Invocation, Status
from holdfast_partition_processor.model.operations.failed_work import LATE_REPEAT_MS
from holdfast_proto.features.refusals import OTHER_INPUT_MESSAGE
from holdfast_proto.journal.framing import MessageType

OTHER_INPUT = c.Failure(422, OTHER_INPUT_MESSAGE)
REFUSED_CALLERS_MAX = 256
"""The latest refused callers that a row lists. Each costs 26 bytes whenever the row is written."""
_BY_SEND = b"s"
"""Follows the id of a refused caller that has not been told, because it has made a send."""


def is_checked(context: ApplyContext, holder: Invocation, call: c.Invoke) -> bool:
    """Return whether `refuse_other_input` applies to a call. If not, other input is listed as unconsumed."""
    is_from_handler = call.by is c.InvokedBy.SERVICE and call.idempotency_key is not None
    if not is_from_handler or context.format < COMPARED_CALLS_FORMAT:
        return False
    return not original_input.may_be_reordered(context.storage, holder, call)


def refuse_other_input(context: ApplyContext, holder: InvocationUpdate, call: c.Invoke) -> bool:
    """Refuse a handler's call or send if ``holder`` has used its key with other input. Return whether it is refused."""
    if not is_checked(context, holder.row, call):
        return False
    differs = original_input.plainly_differs(context, holder.row, call)
    sender = call.by_id + _BY_SEND
    entry = sender if call.sink is None or sender in holder.row.refused_callers else call.by_id
    others = tuple(each for each in holder.row.refused_callers if each not in (call.by_id, sender))
    refused = (*others, entry)[-REFUSED_CALLERS_MAX:] if differs else others
    if refused != holder.row.refused_callers:
        holder.row = holder.row.with_extras(refused_callers=refused)
        context.storage.put_invocation(holder.sub, holder.row)
    if differs and call.sink is not None:
        context.respond(call.sink, value=None, failure=OTHER_INPUT)
    return differs


def with_own_seal(context: ApplyContext, call: c.Invoke) -> c.Invoke:
    """Return a repeated call with the seal of its input in its sink, if a codec has given it one."""
    if call.sink is None or context.format < COMPARED_CALLS_FORMAT or not (seal := original_input.seal_of(call)):
        return call
    return replace(call, sink=replace(call.sink, seals=(seal,)))


def with_seals(context: ApplyContext, holder: Invocation, sink: c.ResponseSink) -> c.ResponseSink:
    """Add the first input's seal to that of the caller, which gets both with the result."""
    first = original_input.first_seal(context.storage, holder)
    return replace(sink, seals=(first, sink.seals[-1]) if first else ())


def refuses_attach(holder: Invocation, sink: c.ResponseSink) -> bool:
    """Return whether an attach asks for the result of a refused send, or of a refused call that a reset reopens."""
    if sink.notification == MessageType.CALL_COMPLETION:
        return _has_refused(holder, sink.caller)
    return sink.caller + _BY_SEND in holder.refused_callers


def _has_refused(holder: Invocation, caller: bytes) -> bool:
    return caller in holder.refused_callers or caller + _BY_SEND in holder.refused_callers


def note_if_late(context: ApplyContext, holder: InvocationUpdate, call: c.Invoke) -> None:
    """Record a late repeat of work that has succeeded, unless its sender gets an error, or a reset has made it."""
    row = holder.row
    is_late = row.status is Status.COMPLETED and context.now_ms >= row.completed_ms + LATE_REPEAT_MS
    if not is_late or row.failure is not None or call.follows_reset or context.format < LASTING_KEYS_FORMAT:
        return
    if row.target.type is c.HandlerType.WORKFLOW_RUN:
        gets_error = call.is_awaited or (call.by is c.InvokedBy.SERVICE and dropped_starts.is_answered(call))
    else:
        gets_error = bool(call.request) and original_input.differs_by_value(context.storage, row, call)
    if not (gets_error or kept_failures.bounds_of(context.storage, row).is_key_retention_set):
        dropped_starts.record(context, holder)


def is_own_callee(holder: Invocation, call: c.Invoke) -> bool:
    """Return whether the call that a reset repeats has started ``holder``. A refused one has not."""
    return holder.by_id == call.by_id and not _has_refused(holder, call.by_id)


def lacks_result(holder: InvocationUpdate | None, call: c.Invoke) -> bool:
    """Return whether a call waits for a result that is no longer kept."""
    return holder is not None and holder.row.result_purged and call.sink is not None
