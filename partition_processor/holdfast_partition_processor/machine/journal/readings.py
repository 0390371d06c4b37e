"""Keeps how a handler has read its values when the commands that have recorded that are left behind.

An order's generated id must be the same after a reset, and in the failure handler that refunds the order. So the
`Reading` moves into the Input of the new journal. The node does not look into the generated values.
"""

from __future__ import annotations

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.machine.journal.marks import Mark
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.cluster.release import READINGS_FORMAT
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import FRAME_BYTES_MAX, HEADER, HEADER_BYTES, MessageType, encode_frame, is_command

_READINGS = Mark(pb.IssuedAt(readings=[pb.Reading()]))


def with_readings(context: ApplyContext, entry: bytes, sub: bytes, first_index: int, source: str = "") -> bytes:
    """Return ``entry``, the body of an Input, with the readings that a journal has from ``first_index`` on.

    Only those count whose source starts with ``source``, and which fit into the frame.
    """
    if context.format < READINGS_FORMAT:
        return entry
    parts, size = [entry], len(entry)
    for _, frame in context.storage.scan(t.JOURNAL, sub, t.number_key(first_index)):
        marks = _READINGS.read(frame.raw[HEADER_BYTES:]) if is_command(HEADER.unpack_from(frame.raw)[0]) else None
        if marks is not None:
            wanted = [each for each in marks.readings if each.source.startswith(source)]
            field = pb.InputCommandMessage(readings=wanted).SerializeToString()
            if size + len(field) <= FRAME_BYTES_MAX:
                parts.append(field)
                size += len(field)
    return b"".join(parts)


def input_for_new_run(context: ApplyContext, sub: bytes, first_dropped: int, source: str = "") -> t.Frame:
    """Return a journal's Input frame, with the readings of the entries that a new run does not keep."""
    first = context.storage.get(t.JOURNAL, sub, t.number_key(0))
    assert first is not None, "a journal that is not purged has its input"
    body = with_readings(context, first.raw[HEADER_BYTES:], sub, first_dropped, source)
    return t.Frame(encode_frame(MessageType.INPUT, body), context.now_ms)
