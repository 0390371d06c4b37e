"""Applies the command by which a handler passes over a message that does not fit its type.

The message is listed as `unconsumed`, and the row notes it, so that the leader can report a wait that gets no
correction. A promise or an awakeable is open again. The latter's correction may arrive before the handler has read the
first answer, so the journal keeps later answers too. Its row in COMPLETED_COMMANDS names the first that counts.
"""

from __future__ import annotations

from hashlib import blake2b
from itertools import islice

from msgspec.structs import replace

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.machine.invocation.update import InvocationUpdate, load
from holdfast_partition_processor.machine.journal.notification import (
    completion_key,
    key_of,
    later_answer_key,
    named_signal_key,
    promise_key,
    signal_key,
)
from holdfast_partition_processor.machine.objects import promises
from holdfast_partition_processor.machine.retention import retention, unconsumed, unread
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.action import StallChanged
from holdfast_partition_processor.model.cluster.release import SET_ASIDE_FORMAT
from holdfast_partition_processor.model.command import HandlerType
from holdfast_partition_processor.model.invocation import SetAside
from holdfast_partition_processor.model.operations.failed_work import MessageKind, Unconsumed
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.features.mistyped_messages import PROBLEM_CHARACTERS_MAX
from holdfast_proto.journal.framing import HEADER_BYTES, MessageType
from holdfast_proto.names.identifiers import encode_awakeable_id, encode_invocation_id

NOTED_MAX = 16
"""The most messages that a row notes. One suffices to report the invocation, and all are listed."""


def apply_set_aside(context: ApplyContext, update: InvocationUpdate, message: pb.SetAsideCommandMessage) -> None:
    """A command that names no message of the journal is only recorded."""
    if message.HasField("wait") or message.HasField("promise_read"):
        kind = MessageKind.EVENT if message.HasField("wait") else MessageKind.PROMISE
        name, key = message.name, completion_key(message.wait or message.promise_read)
        index = context.storage.get(t.COMPLETED_COMMANDS, update.sub, key)
        found = [] if index is None else [(index, _notification_at(context, update, index))]
    else:
        if message.HasField("signal_id"):
            kind, key = MessageKind.ANSWER, signal_key(message.signal_id)
            name = encode_awakeable_id(update.id, message.signal_id)
        else:
            kind, name, key = MessageKind.SIGNAL, message.name, named_signal_key(message.name)
        signals = unread.signals_in(context.storage, update.sub)
        same = ((index, signal) for index, signal, _ in signals if key_of(signal) == key)
        found = list(islice(same, message.position, message.position + 2))
    if not found:
        return
    row, (index, sent) = update.row, found[0]
    # A reset may make the handler set it aside again, so the identity has nothing that a reset changes.
    identity = b"set aside %d %d %d " % (row.events_since.ms, row.checkpoints, message.position)
    identity += (promise_key(name) if kind is MessageKind.PROMISE else key) + blake2b(sent.value.content).digest()
    why = f"{encode_invocation_id(row.id)} has set it aside, because {message.problem[:PROBLEM_CHARACTERS_MAX]}"
    input = unconsumed.input_of(sent.value.content, failure=None)
    unconsumed.record(context, row, Unconsumed(kind, name, row.id), identity=identity, input=input, why=why)
    if kind is MessageKind.ANSWER:
        _reopen(context, update, key, found[1] if len(found) > 1 else None)
    elif kind is MessageKind.PROMISE and row.target.type is HandlerType.WORKFLOW_RUN:
        promises.reopen(context, update, name, sent.value.content)
    noted = SetAside(key, index, context.now_ms, kind)
    others = [each for each in row.set_aside if each.key != key and is_uncorrected(context.storage, update.sub, each)]
    update.row = row.with_extras(set_aside=(*others, noted)[-NOTED_MAX:])
    context.actions.append(StallChanged(update.row))


def note_promise_read(context: ApplyContext, update: InvocationUpdate, number: int) -> None:
    """If a promise's value was just set aside, let the result of this command correct it."""
    noted = update.row.set_aside
    if not noted or noted[-1].kind != MessageKind.PROMISE:
        return
    if context.storage.get(t.COMPLETED_COMMANDS, update.sub, noted[-1].key) == noted[-1].index:
        update.row = update.row.with_extras(set_aside=(*noted[:-1], replace(noted[-1], key=completion_key(number))))


def is_uncorrected(storage: t.TableReader, sub: bytes, noted: SetAside) -> bool:
    """Return whether no message for the same wait has followed."""
    return (storage.get(t.COMPLETED_COMMANDS, sub, noted.key) or 0) <= noted.index


def _notification_at(context: ApplyContext, update: InvocationUpdate, index: int) -> pb.Notification:
    frame = context.storage.get(t.JOURNAL, update.sub, t.number_key(index))
    assert frame is not None, "a journal has no gaps"
    return pb.Notification.FromString(frame.raw[HEADER_BYTES:])


def _reopen(
    context: ApplyContext, update: InvocationUpdate, key: bytes, following: tuple[int, pb.Notification] | None
) -> None:
    """Let the following answer count, which is then no longer unconsumed; or else the next one that arrives."""
    if following is None:
        context.storage.put(t.COMPLETED_COMMANDS, update.sub, key, t.REOPENED)
        return
    index, answer = following
    context.storage.put(t.COMPLETED_COMMANDS, update.sub, key, index)
    if (listed := load(context, unread.id_of_second_answer(update.row, answer))) is not None:
        retention.purge(context, listed)


def keep_later_answer(context: ApplyContext, update: InvocationUpdate, answer: pb.Notification, body: bytes) -> bool:
    """Append an answer that may correct the one before it, and return whether it did. It skips repetitions."""
    if context.format < SET_ASIDE_FORMAT or not update.row.uses_own_sdk:
        return False
    keys = signal_key(answer.signal_id), later_answer_key(answer.signal_id)
    first, latest = (context.storage.get(t.COMPLETED_COMMANDS, update.sub, key) for key in keys)
    if not first or (counting := _notification_at(context, update, first)).HasField("failure"):
        return False
    if answer == counting or (latest is not None and answer == _notification_at(context, update, latest)):
        return False
    update.notify(context, keys[1], MessageType.SIGNAL, body)
    return True
