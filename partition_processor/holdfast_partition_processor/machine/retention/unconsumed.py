"""Unconsumed messages: a message that was accepted, and that nothing has used, is listed as a failed invocation.

The row has its recipient's target, an id of its own, and the message's value as its input. It is created completed, so
it has no attempt, takes no lock, calls no failure handler, and is not counted in a handler's metrics. It is kept like a
failure of its recipient (`kept_failures`). The id is a hash of what identifies the message, so a repetition adds none.

`unread` finds the signals and answers in a journal. Other messages are recorded where they are turned away.
"""

from __future__ import annotations

from hashlib import blake2b

import msgspec
from google.protobuf.message import DecodeError
from msgspec.structs import replace

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.machine.retention import kept_failures
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.action import StallChanged
from holdfast_partition_processor.model.cluster.release import UNCONSUMED_MESSAGES_FORMAT
from holdfast_partition_processor.model.invocation import Invocation, Status
from holdfast_partition_processor.model.operations.failed_work import KEY_RETENTION_MS, MessageKind, Unconsumed
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import HEADER_BYTES, MessageType, pack_header
from holdfast_proto.names.namespaces import local_name

CODE = 410
NOT_RUNNABLE = "it is a message that nothing consumed, which can't be run; send its value again where it belongs"
_SHARED_ID_BYTES = 14  # The partition key, and the part by which rows are stored next to each other.
_NAME_CHARACTERS_MAX = 200


def id_of(recipient: bytes, kind: MessageKind, identity: bytes) -> bytes:
    digest = blake2b(kind.encode() + recipient + identity, digest_size=len(recipient) - _SHARED_ID_BYTES)
    return recipient[:_SHARED_ID_BYTES] + digest.digest()


def run_identity(row: Invocation) -> bytes:
    """Return what tells the run from others with its id."""
    return b"%d %d " % (row.incarnation, row.created_ms)


def input_of(value: bytes | None, failure: c.Failure | None) -> bytes:
    """Return the body of the Input frame for a value. A rejection is shown as JSON."""
    if failure is not None:
        value = msgspec.json.encode({"rejected": failure.message, "code": failure.code})
    return pb.InputCommandMessage(value=pb.Value(content=value or b"")).SerializeToString()


def record_call(
    context: ApplyContext,
    holder: Invocation,
    call: c.Invoke,
    message: Unconsumed,
    why: str,
    holder_identity: bytes = b"",
    *,
    is_reported: bool = False,
) -> None:
    """Record a call or an event that has started nothing, because ``holder`` has its key."""
    sent = replace(holder, by=call.by, by_id=call.by_id, caller=call.caller)
    sent = sent.with_extras(started_for=call.started_for)
    identity = (holder_identity or run_identity(holder)) + _value_of(call.input)
    record(context, sent, message, identity=identity, input=call.input, why=why, is_reported=is_reported)


def record_late_event(context: ApplyContext, event: c.PublishEvent, record_id: bytes) -> None:
    """Record that an event was dropped as a late repeat. The row has no key or value, which an erasure would miss."""
    topic = Invocation(
        id=record_id,
        target=c.Target(event.name, "(event)", None, c.HandlerType.SERVICE),
        status=Status.COMPLETED,
        created_ms=0,
        modified_ms=0,
        by=c.InvokedBy.INGRESS,
        by_id=b"",
        sinks=(),
        idempotency_key=None,
        execute_at_ms=0,
        completion_retention_ms=KEY_RETENTION_MS,
        journal_retention_ms=0,
    )
    message = Unconsumed(MessageKind.EVENT, local_name(event.name), record_id)
    why = "it was not published, because its idempotency key was used over a day earlier"
    record(context, topic, message, identity=b"late", input=b"", why=why, is_reported=True)


def value_of(storage: t.TableReader, row: Invocation) -> bytes | None:
    """Return the value of the message that a row stands for; None if it is not retained."""
    frame = storage.get(t.JOURNAL, t.sortable_id(row.id), t.number_key(0))
    return None if frame is None else _value_of(frame.raw[HEADER_BYTES:])


def _value_of(input: bytes) -> bytes:
    try:
        return pb.InputCommandMessage.FromString(input).value.content
    except DecodeError:
        return input  # A log may hold any bytes.


def record(
    context: ApplyContext,
    recipient: Invocation,
    message: Unconsumed,
    *,
    identity: bytes,
    input: bytes,
    why: str,
    is_reported: bool = False,
) -> None:
    """Store the row for a message. It has the recipient's origin, so an erasure that finds one finds the other.

    With ``is_reported``, the leader also reports the row as a dropped start."""
    if context.format < UNCONSUMED_MESSAGES_FORMAT or recipient.is_record:
        return
    row_id = id_of(recipient.id, message.kind, identity)
    sub, storage = t.sortable_id(row_id), context.storage
    value_ms = max(kept_failures.retention_ms(context, recipient), recipient.journal_retention_ms, 0)
    kept_ms = t.clamp_time(value_ms or recipient.completion_retention_ms)  # Without a journal, no value is stored.
    if not kept_ms or recipient.target.namespace in context.closed or storage.get_invocation(sub) is not None:
        return
    raw = pack_header(MessageType.INPUT, 0, len(input)) + input if value_ms else b""
    name = f" {message.name[:_NAME_CHARACTERS_MAX]!r}" if message.name else ""
    row = Invocation(
        id=row_id,
        target=recipient.target,
        status=Status.COMPLETED,
        created_ms=context.now_ms,
        modified_ms=context.now_ms,
        by=recipient.by,
        by_id=b"" if recipient.by is c.InvokedBy.INGRESS else recipient.by_id,
        caller=recipient.caller,
        sinks=(),
        idempotency_key=None,
        execute_at_ms=0,
        completion_retention_ms=0,
        journal_retention_ms=kept_ms,
        journal_length=1 if raw else 0,
        commands=1 if raw else 0,
        journal_bytes=len(raw),
        journal_purged=not raw,
        object_purged=True,
        incarnation=context.index,
        status_ms=context.now_ms,
        completed_ms=context.now_ms,
        failure=c.Failure(CODE, f"nothing consumed the {message.kind}{name}: {why}"),
    ).with_extras(unconsumed=message, failure_retention_ms=kept_ms, started_for=recipient.started_for)
    if is_reported:
        row = row.with_extras(dropped_start_ms=context.now_ms)
    storage.put_invocation(sub, row)
    if raw:
        storage.append_frame(sub, 0, raw, context.now_ms)
    context.set_timer(context.now_ms + kept_ms, t.timer(t.TimerKind.PURGE, row_id))
    kept_failures.add(context, row)
    context.actions.append(StallChanged(row))  # Report it to the leader, for listings.
