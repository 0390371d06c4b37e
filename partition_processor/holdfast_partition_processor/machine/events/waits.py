"""The invocation's side of events: its journal commands become messages to the topic's partition; see `topics`.

The journal is the only record of an invocation's waits, as it is of its sleeps.
"""

from __future__ import annotations

from collections.abc import Iterator

import msgspec
from google.protobuf.message import DecodeError
from msgspec.structs import replace

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.machine.events import rows
from holdfast_partition_processor.machine.invocation import owners, references
from holdfast_partition_processor.machine.invocation.update import InvocationUpdate
from holdfast_partition_processor.machine.journal.notification import completion, completion_key, is_completion
from holdfast_partition_processor.machine.retention import key_expiry
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.features.event import Audience, Origin
from holdfast_partition_processor.model.frame_body import InvalidFrame
from holdfast_partition_processor.model.ids import PARTITION_KEY_BYTES, event_id, partition_of_id, receiver_id, topic_id
from holdfast_partition_processor.model.invocation import Invocation
from holdfast_partition_processor.model.telemetry.trace import TRACEPARENT, TRACESTATE
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.features import events
from holdfast_proto.journal.framing import HEADER, HEADER_BYTES, SIGNAL_CANCEL
from holdfast_proto.journal.framing import MessageType as M
from holdfast_proto.names.namespaces import namespace_of, qualify


def publish(
    context: ApplyContext, update: InvocationUpdate, frame: c.StoredFrame, message: pb.PublishEventCommandMessage
) -> None:
    """Append a PublishEvent command to the journal, and send the event to its topic."""
    resolved = _resolved(frame)
    update.append_command(context, frame.type, frame.body)
    topic, number = _topic(update.row, message.event, message.key), message.result_completion_id
    if message.HasField("idempotency_key"):
        identity = event_id(topic, services=None, identity=message.idempotency_key)
        key_expiry.note_event(context, update, message)
    else:
        fresh = references.next_fresh_id(context, update, update.row.target, number, message.task)
        identity = event_id(topic, services=None, identity=update.id + fresh[PARTITION_KEY_BYTES:])
    trace = frame.resolved.trace if frame.resolved is not None else b""
    headers = [each for each in message.headers if not (trace and each.key in (TRACEPARENT, TRACESTATE))]
    context.send(
        c.PublishEvent(
            id=topic,
            name=qualify(update.row.target.namespace, message.event),
            key=message.key,
            event_id=identity,
            value=message.value.content,
            headers=trace + pb.InputCommandMessage(headers=headers).SerializeToString(),
            subscribers=resolved.subscribers,
            audience=Audience(),
            retention_ms=message.retention_ms or rows.default_retention_ms(context),
            may_repeat=message.HasField("idempotency_key"),
            sink=c.ResponseSink(update.id, number, M.PUBLISH_EVENT_COMPLETION, update.row.incarnation),
            caller=update.row.target.service,
            started_for=owners.passed_on(context, update.row),
            declaration=context.declaration_to_store(message.value.declaration),
        )
    )


def await_event(
    context: ApplyContext, update: InvocationUpdate, frame: c.StoredFrame, message: pb.AwaitEventCommandMessage
) -> None:
    """Append an AwaitEvent command to the journal, and send the wait to its topic."""
    is_private = _resolved(frame).is_private
    update.append_command(context, frame.type, frame.body)
    update.row = update.row.with_extras(awaits_events=True, is_private=is_private)
    began_ms = _continue_wait(context, update, message) if message.continues else context.now_ms
    context.send(_wait(context, update.row, message, began_ms))


def _continue_wait(context: ApplyContext, update: InvocationUpdate, message: pb.AwaitEventCommandMessage) -> int:
    """Let this wait's result correct the event that was just set aside. Return when the first wait began."""
    number = message.result_completion_id
    if (noted := update.row.set_aside) and is_completion(noted[-1].key):
        update.row = update.row.with_extras(set_aside=(*noted[:-1], replace(noted[-1], key=completion_key(number))))
    began = (began_ms for each, began_ms in _open_waits(context, update) if each.result_completion_id == number)
    return next(began, context.now_ms)


def _resolved(frame: c.StoredFrame) -> c.ResolvedEvent:
    if frame.resolved is None or frame.resolved.event is None:
        raise InvalidFrame(f"{M(frame.type).name}: the event was not resolved")
    return frame.resolved.event


def _wait(context: ApplyContext, row: Invocation, message: pb.AwaitEventCommandMessage, began_ms: int) -> c.AwaitEvent:
    """Return the message for a wait whose timeout counts from ``began_ms``."""
    topic = _topic(row, message.event, message.key)
    first = context.storage.get(t.JOURNAL, t.sortable_id(row.id), t.number_key(0))
    assert first is not None, "an invocation that has not completed has its input"
    since_ms, since_index = _since(context, row, message, topic)
    until_ms = message.until_ms
    if message.HasField("timeout_ms"):
        until_ms = max(began_ms + message.timeout_ms, 1) if message.timeout_ms else 1
    return c.AwaitEvent(
        id=topic,
        receiver=receiver_of(row, message.cancels),
        sink=_sink(row, message.result_completion_id),
        shown=f"{message.event}[{message.key!r}]",
        service=row.target.service,
        is_private=row.is_private,
        since_ms=since_ms,
        since_index=since_index,
        after=_position_of_trigger(first, message),
        sent_ms=context.now_ms,
        until_ms=0 if message.cancels else t.clamp_time(until_ms),
        cancels=message.cancels,
        cancelled_ms=0 if _has_unseen_cancellation(context, row, message) else row.cancelled_ms,
        unwatched_ms=max(began_ms - first.appended_ms, 0),
        rerun_since=_origin(context, row, topic) if row.rerun_index and not message.cancels else (0, 0),
    )


def _has_unseen_cancellation(context: ApplyContext, row: Invocation, message: pb.AwaitEventCommandMessage) -> bool:
    """Return whether the journal has a cancellation that the handler had not seen when it issued this ``cancel_on``.

    For the handler it comes later, so it ends the wait. Otherwise an event could interrupt the undoing.
    """
    if not (message.cancels and row.cancelled_ms):
        return False
    try:
        if pb.IssuedAt.FromString(message.SerializeToString()).HasField("cancelled_after"):
            return False
    except DecodeError:
        return False  # A log may hold any command.
    frames = (frame.raw for _, frame in context.storage.scan(t.JOURNAL, t.sortable_id(row.id)))
    signals = (
        pb.Notification.FromString(raw[HEADER_BYTES:]) for raw in frames if HEADER.unpack_from(raw)[0] == M.SIGNAL
    )
    return any(each.signal_id == SIGNAL_CANCEL for each in signals)


def _origin(context: ApplyContext, row: Invocation, topic: bytes) -> tuple[int, int]:
    """Return the time and index at which the run began. Its index means nothing in another partition."""
    is_local = partition_of_id(topic, context.partitions) == context.partition
    return row.events_since.ms, row.events_since.index * is_local


def _since(
    context: ApplyContext, row: Invocation, message: pb.AwaitEventCommandMessage, topic: bytes
) -> tuple[int, int]:
    """Return the time from which events count for a wait, and the log index that decides within that millisecond."""
    origin, is_local = row.events_since, partition_of_id(topic, context.partitions) == context.partition
    since = (t.clamp_time(message.since_ms), 0) if message.HasField("since_ms") else _origin(context, row, topic)
    if not message.cancels and not message.HasField("since_ms"):
        return max(since, (origin.renewed[0], origin.renewed[1] * is_local))
    if message.cancels and (spent_ms := max(row.cancelled_ms, origin.spent_ms)):  # No event cancels it twice.
        return max(since, (spent_ms, context.index) if is_local else (spent_ms + 1, 0))
    return since


def _position_of_trigger(first: t.Frame, message: pb.AwaitEventCommandMessage) -> int:
    """Return the position of the event that has started the invocation, if it is of the wait's topic, or else 0."""
    if events.POSITION_HEADER.encode() not in first.raw:
        return 0
    try:
        headers = {each.key: each.value for each in pb.InputCommandMessage.FromString(first.raw[HEADER_BYTES:]).headers}
    except DecodeError:
        return 0  # A log may hold any input.
    is_same = (headers.get(events.EVENT_HEADER), headers.get(events.EVENT_KEY_HEADER)) == (message.event, message.key)
    position = headers.get(events.POSITION_HEADER, "")
    return int(position) if is_same and position.isdecimal() and len(position) < 20 else 0


def withdraw(context: ApplyContext, update: InvocationUpdate, message: pb.WithdrawEventWaitCommandMessage) -> None:
    """Carry out the command by which a handler gives up a wait without having read its result."""
    row, topic = update.row, _topic(update.row, message.event, message.key)
    context.send(c.WithdrawWait(topic, receiver_of(row, cancels=False), _sink(row, message.wait)))


def withdraw_all(context: ApplyContext, update: InvocationUpdate) -> None:
    """Withdraw the open waits of an invocation whose journal ends. Call it only if the row has ``awaits_events``."""
    for message, _ in _open_waits(context, update):
        receiver, sink = receiver_of(update.row, message.cancels), _sink(update.row, message.result_completion_id)
        context.send(c.WithdrawWait(_topic(update.row, message.event, message.key), receiver, sink))


def register_copied(context: ApplyContext, old: Invocation, new: InvocationUpdate) -> None:
    """Wait again for the events that a copy of a part of the journal of ``old`` waits for."""
    new.row = new.row.with_extras(awaits_events=True, is_private=old.is_private)
    for message, _ in _open_waits(context, new):
        context.send(_wait(context, new.row, message, context.now_ms))


def as_first_sent(context: ApplyContext, update: InvocationUpdate) -> Iterator[c.AwaitEvent]:
    """Yield the messages of the open waits, with their original timeouts. A cancellation ends those that cancel."""
    for message, began_ms in _open_waits(context, update):
        if not (message.cancels and began_ms <= update.row.cancelled_ms):
            yield _wait(context, update.row, message, began_ms)


def origin_after_reset(context: ApplyContext, old: Invocation, was_undone: bool) -> Origin:
    origin = replace(old.events_since, renewed=(context.now_ms, context.index)) if was_undone else old.events_since
    return replace(origin, spent_ms=context.now_ms) if old.cancelled_ms else origin


def give_back(
    context: ApplyContext, row: Invocation, message: pb.AwaitEventCommandMessage, value: pb.Value, received_ms: int
) -> None:
    """Let the next wait get the event that a wait had received which a reset drops."""
    receiver, sink = receiver_of(row, cancels=False), _sink(row, message.result_completion_id)
    context.send(
        c.WithdrawWait(
            id=_topic(row, message.event, message.key),
            receiver=receiver,
            sink=sink,
            value=value.content,
            declaration=context.declaration_to_store(value.declaration),
            received_ms=received_ms,
            namespace=namespace_of(row.target.service),
        )
    )


def confirm_copied(context: ApplyContext, new: InvocationUpdate, message: pb.PublishEventCommandMessage) -> None:
    """Complete a copied PublishEvent command whose receipt came too late for the earlier run."""
    receipt, number = msgspec.json.encode(events.Receipt({}, 0, previously_accepted=True)), message.result_completion_id
    new.complete(context, M.PUBLISH_EVENT_COMPLETION, number, completion(number, receipt, failure=None))


def open_wait(context: ApplyContext, update: InvocationUpdate, number: int) -> pb.AwaitEventCommandMessage | None:
    """Return the wait with this completion id, unless it has ended. This reads the whole journal."""
    return next((each for each, _ in _open_waits(context, update) if each.result_completion_id == number), None)


def _open_waits(context: ApplyContext, update: InvocationUpdate) -> Iterator[tuple[pb.AwaitEventCommandMessage, int]]:
    """Yield the waits that their topics may still hold, each with its time. One that cancels outlasts its result."""
    waits: dict[int, tuple[pb.AwaitEventCommandMessage, int]] = {}
    began_ms: dict[int, int] = {}
    for _, frame in context.storage.scan(t.JOURNAL, update.sub):
        code = HEADER.unpack_from(frame.raw)[0]
        if code == M.AWAIT_EVENT:
            message = pb.AwaitEventCommandMessage.FromString(frame.raw[HEADER_BYTES:])
            began_ms[message.result_completion_id] = began_ms.get(message.continues or -1, frame.appended_ms)
            waits[message.result_completion_id] = message, began_ms[message.result_completion_id]
        elif code == M.WITHDRAW_EVENT_WAIT:
            waits.pop(pb.WithdrawEventWaitCommandMessage.FromString(frame.raw[HEADER_BYTES:]).wait, None)
    return (each for number, each in waits.items() if each[0].cancels or not update.is_completed(context, number))


def _topic(row: Invocation, event: str, key: str) -> bytes:
    return topic_id(qualify(row.target.namespace, event), key)


def object_receiver(service: str, key: str) -> bytes:
    return receiver_id(b"object" + t.object_group(service, key))


def receiver_of(row: Invocation, cancels: bool) -> bytes:
    """A later run of a workflow key or an idempotency key has the same id, but is another receiver."""
    if row.target.type is c.HandlerType.EXCLUSIVE and not cancels:
        return object_receiver(row.target.service, row.target.key or "")
    return receiver_id((b"cancel" if cancels else b"wait") + row.id + row.events_since.ms.to_bytes(8, "big"))


def _sink(row: Invocation, completion_id: int) -> c.ResponseSink:
    return c.ResponseSink(row.id, completion_id, M.AWAIT_EVENT_COMPLETION, row.incarnation)
