"""Checkpoints: an invocation begins anew with other input and an empty journal, and stays what it is to everybody else.

::

    journal   | Input | Run | done | signal a | Signal b | ... | Checkpoint(state, 1 signal taken)
    goes on   | state | signal b | ...

Its id, callers, object, state and stream stay. What it had begun and not waited for goes on, but nothing of it comes
back: it is another incarnation. Signals that the handler has not taken are handed to it again. It may go on at another
deployment, as it has not done anything yet.
"""

from __future__ import annotations

import hashlib
from collections import Counter

from msgspec.structs import replace

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.machine.invocation import lifecycle
from holdfast_partition_processor.machine.invocation.update import InvocationUpdate
from holdfast_partition_processor.machine.journal import large_reads as large_reads
from holdfast_partition_processor.machine.journal.notification import key_of
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.invocation import Status
from holdfast_partition_processor.model.tables import Frame
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.framing import HEADER, HEADER_BYTES, SIGNAL_CANCEL, MessageType

SENT_KEPT_MS = 3_600_000
"""For so long after it came a signal that is sent again is known to be the same."""
_INDEX_0 = bytes(4)
_SENT = b"sent "


def begin_anew(context: ApplyContext, update: InvocationUpdate, message: ep.Checkpoint) -> None:
    signals = _not_taken(context, update, message)
    sent = _lately_sent(context, update)
    begun = context.storage.get(t.JOURNAL, update.sub, _INDEX_0)
    assert begun is not None, "an invocation that runs has its input"
    entry = pb.InputCommandMessage.FromString(begun.raw[HEADER_BYTES:])
    entry.value.content = message.input
    body = entry.SerializeToString()
    raw = HEADER.pack(MessageType.INPUT, 0, len(body)) + body
    if update.sleeps:
        lifecycle.drop_sleeps(context, update)
    large_reads.purge(context, update)
    context.storage.delete_group(t.JOURNAL, update.sub)
    context.storage.delete_group(t.COMPLETED_COMMANDS, update.sub)
    context.storage.put(t.JOURNAL, update.sub, _INDEX_0, Frame(raw, context.now_ms))
    for key, at_ms in sent:
        context.storage.put(t.COMPLETED_COMMANDS, update.sub, key, at_ms)
    update.row = replace(
        update.row,
        incarnation=context.index,
        random_seed=_seed(update.id, context.index),
        checkpoints=update.row.checkpoints + 1,
        awakeables=message.awakeables,
        commands=1,
        failed_steps=(),
    )
    update.length, update.bytes, update.commands = 1, len(raw), 1
    update.completed_max = update.output_index = 0
    update.deployment = ""
    if update.stream is not None:
        update.stream = replace(update.stream, of_handler=0, begun=(), settled=update.stream.next)
    update.fresh, update.fresh_keys = [], []
    for signal in signals:
        update.notify(context, key_of(signal), MessageType.SIGNAL, signal.SerializeToString())
    anew = {"retry_count": 0, "unreached": 0, "failed_in_steps": 0, "last_progress_ms": context.now_ms}
    if update.row.pause_requested:
        update.save(context, Status.PAUSED, **anew)
    else:
        lifecycle.start_attempt(context, update, **anew)


def _not_taken(context: ApplyContext, update: InvocationUpdate, message: ep.Checkpoint) -> list[pb.Notification]:
    """Signals by name, and cancellations, that the handler did not know of. Who waited for an awakeable is gone."""
    seen: Counter[str] = Counter()
    unread = {(signal.name, signal.position) for signal in message.unread_signals}
    cancels = message.cancels
    found: list[pb.Notification] = []
    for _, frame in context.storage.scan(t.JOURNAL, update.sub):
        if HEADER.unpack_from(frame.raw)[0] != MessageType.SIGNAL:
            continue
        signal = pb.Notification.FromString(frame.raw[HEADER_BYTES:])
        if signal.signal_id == SIGNAL_CANCEL:
            if cancels:
                cancels -= 1
            else:
                found.append(signal)
        elif signal.HasField("signal_name"):
            name = signal.signal_name
            if seen[name] >= message.signals.get(name, 0) or (name, seen[name]) in unread:
                found.append(signal)
            seen[name] += 1
    return found


def _lately_sent(context: ApplyContext, update: InvocationUpdate) -> list[tuple[bytes, int]]:
    """Under which ids signals came, and when: once the journal that a row points into is gone, the row holds that."""
    found: list[tuple[bytes, int]] = []
    for key, value in context.storage.scan(t.COMPLETED_COMMANDS, update.sub, _SENT):
        if not key.startswith(_SENT):
            break
        frame = context.storage.get(t.JOURNAL, update.sub, value.to_bytes(4, "big")) if value < 1 << 32 else None
        at_ms = value if frame is None else frame.appended_ms
        if context.now_ms - at_ms < SENT_KEPT_MS:
            found.append((key, max(at_ms, 1 << 32)))
    return found


def _seed(invocation_id: bytes, index: int) -> int:
    """Other random numbers than before: references that were made of those are used up."""
    digest = hashlib.blake2b(invocation_id + index.to_bytes(8, "big"), digest_size=8).digest()
    return int.from_bytes(digest, "big") or 1
