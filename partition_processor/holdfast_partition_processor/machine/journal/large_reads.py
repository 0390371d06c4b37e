"""Large values of state that a handler has read: they stand in its journal until it has ended.

A replay needs them while there may be one. A completed invocation keeps its journal for people, a day by default, and
an object that is read a thousand times would be kept a thousand times.
"""

from __future__ import annotations

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.machine.invocation.update import InvocationUpdate
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.tables import Frame
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.framing import HEADER, HEADER_BYTES, MessageType

KEPT_BYTES_MAX = 16 * 1024
"""Of one value; smaller ones stay in the journal."""


def note(context: ApplyContext, update: InvocationUpdate, value: bytes, command: int) -> None:
    """The last entry of its journal has ``value``, which the command at this index has read."""
    if len(value) > KEPT_BYTES_MAX and context.format > 1:
        context.storage.put(t.LARGE_READS, update.sub, command.to_bytes(4, "big"), update.length - 1)


def forget(context: ApplyContext, update: InvocationUpdate) -> None:
    """It has ended."""
    if update.bytes <= KEPT_BYTES_MAX:
        return
    for _, index in list(context.storage.scan(t.LARGE_READS, update.sub)):
        place = index.to_bytes(4, "big")
        frame = context.storage.get(t.JOURNAL, update.sub, place)
        assert frame is not None, "a journal has no gaps"
        code = HEADER.unpack_from(frame.raw)[0]
        kind = pb.GetEagerStateCommandMessage if code == MessageType.GET_EAGER_STATE else pb.Notification
        message = kind.FromString(frame.raw[HEADER_BYTES:])
        message.dropped_bytes = len(message.value.content)
        message.ClearField("value")
        body = message.SerializeToString()
        raw = HEADER.pack(code, 0, len(body)) + body
        context.storage.put(t.JOURNAL, update.sub, place, Frame(raw, frame.appended_ms))


def first(context: ApplyContext, update: InvocationUpdate) -> int | None:
    """Of a completed invocation: index of the first command whose value is not kept."""
    commands = (int.from_bytes(sub, "big") for sub, _ in context.storage.scan(t.LARGE_READS, update.sub, limit=1))
    return next(commands, None)


def purge(context: ApplyContext, update: InvocationUpdate) -> None:
    """With its journal."""
    if update.bytes > KEPT_BYTES_MAX:
        context.storage.delete_group(t.LARGE_READS, update.sub)
