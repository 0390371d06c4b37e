"""Fills the journal of a new run with the entries that it keeps of an earlier one. Reset and restart share this."""

from __future__ import annotations

from collections.abc import Iterable

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.machine.invocation.update import InvocationUpdate
from holdfast_partition_processor.machine.journal.notification import completion_key, is_completion, key_of, signal_key
from holdfast_partition_processor.machine.journal.validation import RULES
from holdfast_partition_processor.machine.retention.unread import counting_answers
from holdfast_partition_processor.model.cluster.release import SET_ASIDE_FORMAT
from holdfast_partition_processor.model.tables import COMPLETED_COMMANDS, REOPENED, HeldFrame
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import HEADER, HEADER_BYTES, SIGNAL_FIRST_AWAKEABLE, is_notification


def append_entries(context: ApplyContext, new: InvocationUpdate, frames: Iterable[HeldFrame]) -> dict[int, HeldFrame]:
    """Append entries without carrying them out. Return the commands that lack a result, by its completion id.

    The new journal shares the bytes of the frames. No attempt runs yet, so none of them counts as unsent."""
    storage, now_ms = context.storage, context.now_ms
    open_commands: dict[int, HeldFrame] = {}
    awakeables = set[int]()
    for frame in frames:
        raw = frame.raw
        code, body = HEADER.unpack_from(raw)[0], raw[HEADER_BYTES:]
        storage.copy_frame(new.sub, new.length, frame, now_ms)
        if is_notification(code):
            notification = pb.Notification.FromString(body)
            number, key = notification.completion_id, key_of(notification)
            storage.put(COMPLETED_COMMANDS, new.sub, key, new.length)
            if is_completion(key):
                new.completed_max = max(new.completed_max, number)
            elif notification.HasField("signal_name") and not notification.HasField("update"):
                new.count_signal(context)
            elif notification.signal_id >= SIGNAL_FIRST_AWAKEABLE:
                awakeables.add(notification.signal_id)
                new.note_answer(context)
            open_commands.pop(number, None)
        else:
            new.commands += 1
            rule = RULES[code]
            command = rule.message.FromString(body)
            for name in rule.completions:
                open_commands[getattr(command, name)] = frame
        new.length += 1
        new.journal_bytes += len(raw)
    if awakeables and context.format >= SET_ASIDE_FORMAT:
        _index_answers(context, new, awakeables)
    return open_commands


def _index_answers(context: ApplyContext, new: InvocationUpdate, awakeables: set[int]) -> None:
    """Let each of these awakeables have its first answer that was not set aside, or none."""
    counting = counting_answers(context.storage, new.sub)
    for number in sorted(awakeables):
        index = counting[number][0] if number in counting else REOPENED
        context.storage.put(COMPLETED_COMMANDS, new.sub, signal_key(number), index)


def append_result(context: ApplyContext, new: InvocationUpdate, number: int, frame: HeldFrame) -> None:
    """Append the completion with this id, as `append_entries` does, but without decoding it."""
    context.storage.copy_frame(new.sub, new.length, frame, context.now_ms)
    context.storage.put(COMPLETED_COMMANDS, new.sub, completion_key(number), new.length)
    new.completed_max = max(new.completed_max, number)
    new.length += 1
    new.journal_bytes += len(frame.raw)
