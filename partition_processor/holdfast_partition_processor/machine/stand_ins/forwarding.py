"""A stand-in whose call has turned out to need another id, as the run of a workflow does.

Its sender has recorded the stand-in's id. So the stand-in makes the call, passes on the signals, cancellations and
kills that reach it, and ends with the callee's result.
"""

from __future__ import annotations

from google.protobuf.message import DecodeError
from msgspec.structs import replace

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.machine.ending import endings
from holdfast_partition_processor.machine.invocation import lifecycle
from holdfast_partition_processor.machine.invocation.update import InvocationUpdate
from holdfast_partition_processor.machine.journal.notification import failure_of
from holdfast_partition_processor.machine.retention import retention
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.action import Outcome
from holdfast_partition_processor.model.features.stand_in import MessageKind, Phase, StandIn
from holdfast_partition_processor.model.invocation import Invocation, Status
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import HEADER, HEADER_BYTES, MessageType

_ONLY_COMPLETION = 1


def send(context: ApplyContext, update: InvocationUpdate, stand_in: StandIn, call: c.Invoke) -> None:
    """Make the call, and pass on the signals that the stand-in has received."""
    row = update.row
    if stand_in.kind is MessageKind.CALL:
        sink = c.ResponseSink(row.id, _ONLY_COMPLETION, MessageType.CALL_COMPLETION, row.incarnation)
        context.send(replace(call, by=c.InvokedBy.SERVICE, by_id=row.id, sink=sink))
    else:
        sink = c.ResponseSink(row.id, _ONLY_COMPLETION, MessageType.ATTACH_INVOCATION_COMPLETION, row.incarnation)
        context.send(call)
        context.send(c.Attach(call.id, sink, wait=True))
    for _, frame in context.storage.scan(t.JOURNAL, update.sub):
        if HEADER.unpack_from(frame.raw)[0] == MessageType.SIGNAL:
            context.send(c.NotifySignal(call.id, frame.raw[HEADER_BYTES:]))


def await_result(context: ApplyContext, update: InvocationUpdate, stand_in: StandIn, call: c.Invoke) -> None:
    """Store the stand-in as FORWARDED. It has left its key, and has no timers."""
    row = update.row
    target = row.target if row.target.key is None else replace(row.target, type=c.HandlerType.WORKFLOW_SHARED)
    forwarded = replace(stand_in, phase=Phase.FORWARDED, forwarded_to=call.id)
    kept_ms = retention.record_ms(call.completion_retention_ms, call.journal_retention_ms)
    row = replace(row, target=target, flow=None, signals=0, journal_retention_ms=kept_ms)
    update.row = row.with_extras(stand_in=forwarded)
    update.save(context, Status.SUSPENDED)


def as_known_to_callee(row: Invocation, sender: bytes) -> bytes:
    """Return the id under which the callee knows the sender of a message: the stand-in's, if that has called it."""
    is_caller = row.stand_in is not None and row.stand_in.kind is MessageKind.CALL
    return row.id if sender and is_caller else sender


def pass_on(context: ApplyContext, update: InvocationUpdate, message: c.NotifySignal | c.Cancel) -> None:
    """Pass a signal or a cancellation on to the callee."""
    context.reply(message.request, Outcome.IN_PROGRESS)
    if isinstance(message, c.Cancel):
        message = replace(message, caller=as_known_to_callee(update.row, message.caller))
    context.send(replace(message, id=update.row.forwarded_to, request=0, namespace=None))


def finish(context: ApplyContext, update: InvocationUpdate, response: c.InvocationResponse) -> None:
    """End a stand-in with its callee's result."""
    try:
        result = pb.Notification.FromString(response.notification)
    except DecodeError:
        return  # A log may hold any command.
    failure = failure_of(result.failure) if result.HasField("failure") else None
    value = result.value.content if failure is None else None
    standing = result.standing_work if result.HasField("standing_work") else None
    lifecycle.finish(context, update, value, failure, standing=standing, reported=endings.of_result(result))
