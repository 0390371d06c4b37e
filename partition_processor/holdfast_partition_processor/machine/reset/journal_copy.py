"""Fills the journal of a new run with the entries that it keeps of an earlier one. Reset and restart share this."""

from __future__ import annotations

from collections.abc import Iterable

from google.protobuf.message import Message

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.machine.invocation.update import InvocationUpdate
from holdfast_partition_processor.machine.journal.notification import key_of
from holdfast_partition_processor.machine.journal.validation import RULES
from holdfast_partition_processor.model.tables import Frame
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import HEADER, HEADER_BYTES, SIGNAL_FIRST_AWAKEABLE, is_notification


def append_entries(context: ApplyContext, new: InvocationUpdate, frames: Iterable[Frame]) -> dict[int, Message]:
    """Append entries without carrying them out. Return the commands that lack a result, by its completion id."""
    open_commands: dict[int, Message] = {}
    for frame in frames:
        code, body = HEADER.unpack_from(frame.raw)[0], frame.raw[HEADER_BYTES:]
        if is_notification(code):
            notification = pb.Notification.FromString(body)
            new.notify(context, key_of(notification), code, body)
            if notification.HasField("signal_name") and not notification.HasField("update"):
                new.count_signal(context)
            elif notification.signal_id >= SIGNAL_FIRST_AWAKEABLE:
                new.note_answer(context)
            open_commands.pop(notification.completion_id, None)
            continue
        new.append_command(context, code, body)
        command = RULES[code].message.FromString(body)
        open_commands.update((getattr(command, name), command) for name in RULES[code].completions)
    return open_commands
