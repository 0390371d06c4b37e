"""Shared work: an invocation with an idempotency key or a workflow key, which several callers may have asked for.

A cancellation is *inherited* if a caller passes it on because it no longer wants the result. It reaches shared work
only if no other caller wants that. Otherwise the caller *leaves*: it gets the cancellation as the result of its call at
once, so that its saga can undo the rest, and the work goes on for the others. The last one to leave cancels the work.

A handler that calls or attaches has a sink, and wants the work until it leaves. A client, and a handler that sends, can
never leave. A client that only attaches changes no table, and does not count. A cancellation that names the invocation,
from an operator, a client or ``ctx.cancel``, always reaches it.
"""

from __future__ import annotations

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.machine.invocation.update import InvocationUpdate
from holdfast_partition_processor.machine.journal.validation import attached_id
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.cluster.release import SHARED_WORK_FORMAT
from holdfast_partition_processor.model.invocation import Invocation, Status
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import HEADER, HEADER_BYTES, MessageType


def inherited_cancel(context: ApplyContext, callee: bytes, caller: bytes) -> c.Cancel:
    """Return the message with which the node passes a cancellation on."""
    return c.Cancel(callee, caller=caller if context.format >= SHARED_WORK_FORMAT else b"")


def note_request(context: ApplyContext, update: InvocationUpdate, sink: c.ResponseSink | None) -> None:
    """Record a further call or send of shared work, before its ``sink`` is added."""
    row = update.row
    if context.format < SHARED_WORK_FORMAT or row.status is Status.COMPLETED or not row.has_key or row.was_sent:
        return
    if _was_started_without_sink(row):
        is_news = sink is not None and sink.caller == row.by_id  # The sender's own sink would hide that it has sent it.
    else:
        is_news = sink is None
    if is_news:
        update.row = row.with_extras(was_sent=True)
        update.save(context, row.status)


def add_sink(context: ApplyContext, update: InvocationUpdate, sink: c.ResponseSink) -> None:
    """Let a handler wait for the result. One that has departed may call again, as after a reset."""
    row = update.row
    if sink.caller in row.departed and _is_call_by(sink, sink.caller):
        update.row = row.with_extras(departed=tuple([each for each in row.departed if each != sink.caller]))
    update.save(context, row.status, sinks=(*row.sinks, sink))


def note_killed_caller(context: ApplyContext, update: InvocationUpdate, caller: bytes) -> None:
    """Record that a caller no longer wants the work. Its sink stays, because a reset of it would need the result."""
    row = update.row
    if context.format >= SHARED_WORK_FORMAT and has_call_by(row, caller) and caller not in row.departed:
        update.row = row.with_extras(departed=(*row.departed, caller))
        update.save(context, row.status)


def is_wanted(row: Invocation, *, besides: bytes) -> bool:
    """Return whether any other caller has asked for the invocation, and has not left."""
    waiting = {sink.caller for sink in row.sinks}.difference(row.departed, [besides])
    return bool(waiting) or row.was_sent or _was_started_without_sink(row)


def _was_started_without_sink(row: Invocation) -> bool:
    return row.by_id not in row.departed and not has_call_by(row, row.by_id)


def has_call_by(row: Invocation, caller: bytes) -> bool:
    return any(_is_call_by(sink, caller) for sink in row.sinks)


def _is_call_by(sink: c.ResponseSink, caller: bytes) -> bool:
    return sink.caller == caller and sink.notification == MessageType.CALL_COMPLETION


def leave(context: ApplyContext, update: InvocationUpdate, caller: bytes, failure: c.Failure) -> None:
    """End the calls of ``caller`` with ``failure``. If it has also attached, it may still wait for that."""
    row = update.row
    if caller == row.by_id:
        update.row = row.with_extras(departed=(*row.departed, caller))
        if row.flow is not None and row.flow.held:  # The result would tell the caller that its permits are free.
            context.send(c.KeepHold(caller, row.id, row.id))
    update.save(context, row.status, sinks=tuple([sink for sink in row.sinks if not _is_call_by(sink, caller)]))
    for sink in row.sinks:
        if _is_call_by(sink, caller):
            context.respond(sink, value=None, failure=failure)


def detach(context: ApplyContext, update: InvocationUpdate, caller: bytes) -> bool:
    """Remove the sinks of an attached handler that has ended. Return whether it was the last to want the work."""
    row = update.row
    others = tuple([sink for sink in row.sinks if sink.caller != caller])
    if not row.has_key or others == row.sinks or has_call_by(row, caller):
        return False
    update.save(context, row.status, sinks=others)
    return not is_wanted(update.row, besides=caller)


def leave_attached(context: ApplyContext, update: InvocationUpdate) -> None:
    """Leave the work to which an invocation is still attached when it ends after a cancellation, or is killed."""
    if context.format < SHARED_WORK_FORMAT:
        return
    for _, frame in context.storage.scan(t.JOURNAL, update.sub):
        if HEADER.unpack_from(frame.raw)[0] == MessageType.ATTACH_INVOCATION:
            attach = pb.AttachInvocationCommandMessage.FromString(frame.raw[HEADER_BYTES:])
            if not update.is_completed(context, attach.result_completion_id):
                target = attached_id("AttachInvocation", attach, update.row.target.namespace)
                context.send(c.Cancel(target, caller=update.id, reason=c.CancelReason.DETACHED))
