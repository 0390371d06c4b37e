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

from holdfast_partition_processor.machine import lifecycle, reads
from holdfast_partition_processor.machine.live import Live
from holdfast_partition_processor.machine.notification import key_of
from holdfast_partition_processor.machine.turn import Turn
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


def begin_anew(turn: Turn, live: Live, message: ep.Checkpoint) -> None:
    signals = _not_taken(turn, live, message)
    sent = _lately_sent(turn, live)
    begun = turn.storage.get(t.JOURNAL, live.sub, _INDEX_0)
    assert begun is not None, "an invocation that runs has its input"
    entry = pb.InputCommandMessage.FromString(begun.raw[HEADER_BYTES:])
    entry.value.content = message.input
    body = entry.SerializeToString()
    raw = HEADER.pack(MessageType.INPUT, 0, len(body)) + body
    if live.sleeps:
        lifecycle.drop_sleeps(turn, live)
    reads.purge(turn, live)
    turn.storage.delete_group(t.JOURNAL, live.sub)
    turn.storage.delete_group(t.COMPLETED_COMMANDS, live.sub)
    turn.storage.put(t.JOURNAL, live.sub, _INDEX_0, Frame(raw, turn.now_ms))
    for key, at_ms in sent:
        turn.storage.put(t.COMPLETED_COMMANDS, live.sub, key, at_ms)
    live.row = replace(
        live.row,
        incarnation=turn.index,
        random_seed=_seed(live.id, turn.index),
        checkpoints=live.row.checkpoints + 1,
        awakeables=message.awakeables,
        commands=1,
        failed_steps=(),
    )
    live.length, live.bytes, live.commands = 1, len(raw), 1
    live.completed_max = live.output_index = 0
    live.deployment = ""
    if live.stream is not None:
        live.stream = replace(live.stream, of_handler=0, begun=(), settled=live.stream.next)
    live.fresh, live.fresh_keys = [], []
    for signal in signals:
        live.notify(turn, key_of(signal), MessageType.SIGNAL, signal.SerializeToString())
    anew = {"retry_count": 0, "unreached": 0, "failed_in_steps": 0, "last_progress_ms": turn.now_ms}
    if live.row.pause_asked:
        live.save(turn, Status.PAUSED, **anew)
    else:
        lifecycle.start_attempt(turn, live, **anew)


def _not_taken(turn: Turn, live: Live, message: ep.Checkpoint) -> list[pb.Notification]:
    """Signals by name, and cancellations, that the handler did not know of. Who waited for an awakeable is gone."""
    seen: Counter[str] = Counter()
    unread = {(signal.name, signal.position) for signal in message.unread_signals}
    cancels = message.cancels
    found: list[pb.Notification] = []
    for _, frame in turn.storage.scan(t.JOURNAL, live.sub):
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


def _lately_sent(turn: Turn, live: Live) -> list[tuple[bytes, int]]:
    """Under which ids signals came, and when: once the journal that a row points into is gone, the row holds that."""
    found: list[tuple[bytes, int]] = []
    for key, value in turn.storage.scan(t.COMPLETED_COMMANDS, live.sub, _SENT):
        if not key.startswith(_SENT):
            break
        frame = turn.storage.get(t.JOURNAL, live.sub, value.to_bytes(4, "big")) if value < 1 << 32 else None
        at_ms = value if frame is None else frame.appended_ms
        if turn.now_ms - at_ms < SENT_KEPT_MS:
            found.append((key, max(at_ms, 1 << 32)))
    return found


def _seed(invocation_id: bytes, index: int) -> int:
    """Other random numbers than before: references that were made of those are used up."""
    digest = hashlib.blake2b(invocation_id + index.to_bytes(8, "big"), digest_size=8).digest()
    return int.from_bytes(digest, "big") or 1
