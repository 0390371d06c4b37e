"""Large state values that a handler has read. They stay in its journal only until the invocation completes.

A replay needs the values. The journal of a completed invocation is retained only for inspection, by default for a day,
and would hold a thousand copies of a value that was read a thousand times.
"""

from __future__ import annotations

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.machine.invocation.update import InvocationUpdate
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.cluster.release import LARGE_READS_FORMAT
from holdfast_partition_processor.model.invocation import Invocation
from holdfast_partition_processor.model.tables import Frame
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import HEADER, HEADER_BYTES, MessageType

RETAINED_VALUE_BYTES_MAX = 16 * 1024
"""Values up to this size stay in the journal after completion."""


def record(context: ApplyContext, update: InvocationUpdate, value: bytes, command: int) -> None:
    """If ``value`` is large, record that the last journal entry holds it, read by the command at index ``command``."""
    if len(value) > RETAINED_VALUE_BYTES_MAX and context.format >= LARGE_READS_FORMAT:
        context.storage.put(t.LARGE_READS, update.sub, command.to_bytes(4, "big"), update.length - 1)


def drop_values(context: ApplyContext, update: InvocationUpdate) -> None:
    """Replace the large values in the journal of a completed invocation by their sizes."""
    if update.journal_bytes <= RETAINED_VALUE_BYTES_MAX:
        return
    for _, index in list(context.storage.scan(t.LARGE_READS, update.sub)):
        sub = index.to_bytes(4, "big")
        frame = context.storage.get(t.JOURNAL, update.sub, sub)
        assert frame is not None, "a journal has no gaps"
        code = HEADER.unpack_from(frame.raw)[0]
        kind = pb.GetEagerStateCommandMessage if code == MessageType.GET_EAGER_STATE else pb.Notification
        message = kind.FromString(frame.raw[HEADER_BYTES:])
        message.dropped_bytes = len(message.value.content)
        message.ClearField("value")
        body = message.SerializeToString()
        raw = HEADER.pack(code, 0, len(body)) + body
        context.storage.put(t.JOURNAL, update.sub, sub, Frame(raw, frame.appended_ms))


def first_dropped(storage: t.TableReader, row: Invocation) -> int | None:
    """Return the index of a completed invocation's first command whose value was dropped, or None."""
    reads = storage.scan(t.LARGE_READS, t.sortable_id(row.id), limit=1)
    return next((int.from_bytes(sub, "big") for sub, _ in reads), None)


def purge(context: ApplyContext, update: InvocationUpdate) -> None:
    """Delete the invocation's rows in LARGE_READS, when its journal is deleted."""
    if update.journal_bytes > RETAINED_VALUE_BYTES_MAX:
        context.storage.delete_group(t.LARGE_READS, update.sub)
