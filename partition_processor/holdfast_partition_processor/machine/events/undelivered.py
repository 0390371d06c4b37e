"""Lists the events that have reached nobody as `unconsumed` messages, and removes the row of one that a wait receives.

An event that finds its workflow's key in use is listed under that run, and stays in its topic, where the run may still
get it. An event that repeats an idempotency key with another value is never published, and is listed under its
publisher.
"""

from __future__ import annotations

from google.protobuf.message import DecodeError
from msgspec.structs import replace

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.machine.events import waits
from holdfast_partition_processor.machine.invocation import owners
from holdfast_partition_processor.machine.invocation.update import InvocationUpdate, load
from holdfast_partition_processor.machine.retention import original_input, retention, unconsumed
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model.features.event import UnpublishedEvent
from holdfast_partition_processor.model.invocation import Invocation, Status
from holdfast_partition_processor.model.operations.failed_work import MessageKind, Unconsumed
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.names.identifiers import encode_invocation_id


def record_unstarted(context: ApplyContext, run: Invocation, call: c.Invoke, event: str) -> None:
    """Record an event whose call has found ``run`` under its workflow key, unless it may repeat the run's input."""
    if run.status is Status.COMPLETED:
        is_lost, note = not original_input.is_same_value(context.storage, run, call), " and had ended"
    else:  # A run that waits for events may receive this one that way.
        is_lost = not run.awaits_events and original_input.plainly_differs(context, run, call)
        note = "; a later wait of that run may still get it"
    if is_lost:
        why = f"it started no run, because {encode_invocation_id(run.id)} has its key{note}"
        message = Unconsumed(MessageKind.EVENT, event, run.id)
        unconsumed.record_call(context, run, call, message, why, holder_identity=_identity(run))


def unlist_received(context: ApplyContext, run: InvocationUpdate, result: c.InvocationResponse) -> None:
    """Purge the row of the event that a wait is about to receive, so that nobody sends it a second time."""
    if not retention.is_workflow(run.row):
        return
    try:
        received = pb.Notification.FromString(result.notification)
    except DecodeError:
        return  # A log may hold any bytes.
    listed = load(context, unconsumed.id_of(run.id, MessageKind.EVENT, _identity(run.row) + received.value.content))
    if listed is None or listed.row.unconsumed is None or not received.HasField("value"):
        return
    wait = waits.open_wait(context, run, result.sink.completion_id)
    if wait and not wait.cancels and (wait.event, wait.key) == (listed.row.unconsumed.name, run.row.target.key):
        retention.purge(context, listed)


def _identity(run: Invocation) -> bytes:
    """Like `unconsumed.run_identity`, but checkpoints and resets keep it, as they keep the run's place in a topic."""
    return b"waits since %d " % run.events_since.ms


def record_unpublished(context: ApplyContext, publisher: Invocation, event: UnpublishedEvent) -> None:
    """Record a handler's event that its topic has dropped. Like a call, it belongs to its sender."""
    sent = replace(publisher, by=c.InvokedBy.SERVICE, by_id=publisher.id, caller=publisher.target.service)
    unconsumed.record(
        context,
        sent.with_extras(started_for=owners.passed_on(context, publisher)),
        Unconsumed(MessageKind.EVENT, event.name, publisher.id),
        identity=unconsumed.run_identity(publisher) + event.event_id + event.value,
        input=unconsumed.input_of(event.value, failure=None),
        why=f"it was not published for the key {event.key!r}, because its idempotency key was used with another value",
    )
