"""Read-only queries about one invocation: its result, events, stream and callees.

*Events* are its failed attempts and the operators' interventions. Its *stream* holds the items that it emits for
readers. A stream's row without values is a rewind marker: the items from offset ``void`` on were retracted.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import lru_cache

from holdfast_partition_processor.machine.journal.notification import completion_key
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.action import InvocationCompleted
from holdfast_partition_processor.model.command import Failure
from holdfast_partition_processor.model.features.stream import StreamPart, size_of
from holdfast_partition_processor.model.invocation import Invocation, Status
from holdfast_partition_processor.model.tables import Event, TableReader
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import HEADER, HEADER_BYTES, MessageType
from holdfast_proto.names.identifiers import (
    INVOCATION_ID_BYTES,
    decode_invocation_id,
    encode_invocation_id,
    invocation_id_bytes,
)

RESULT_GONE = Failure(
    410, "the work with this key has succeeded, and its result was deleted when its journal_retention ended"
)


def result_of(storage: TableReader, row: Invocation) -> InvocationCompleted | None:
    """Return the invocation's result, or None if it has not completed."""
    if row.status is not Status.COMPLETED:
        return None
    if row.failure is not None or row.result_purged:
        return InvocationCompleted(row.id, value=None, failure=row.failure or RESULT_GONE)
    return InvocationCompleted(row.id, result_value(storage, row), failure=None)


def result_value(storage: TableReader, row: Invocation) -> bytes:
    """Return the result of an invocation that has succeeded: from its journal, or from OUTPUT if that is purged."""
    group = t.sortable_id(row.id)
    if not row.output_index:
        value = storage.get(t.OUTPUT, group, b"")
        assert value is not None, "a completed invocation has a failure or a value"
        return value
    frame = storage.get(t.JOURNAL, group, t.number_key(row.output_index))
    assert frame is not None, "a journal has no gaps"
    return pb.OutputCommandMessage.FromString(frame.raw[HEADER_BYTES:]).value.content


def events_of(storage: TableReader, invocation_id: bytes) -> list[Event]:
    """Return the invocation's events, oldest first."""
    found = [event for _, event in storage.scan(t.EVENTS, t.sortable_id(invocation_id))]
    return sorted(found, key=lambda event: event.number)


def read_stream(
    storage: TableReader, invocation_id: bytes, offset: int, bytes_max: int
) -> tuple[list[StreamPart], int]:
    """Return the stream's items from ``offset`` on, and the offset at which to continue.

    Reading stops once the parts hold at least ``bytes_max``, in which case more items may follow.
    """
    found: list[StreamPart] = []
    size = 0
    for sub, row in storage.scan(t.STREAMS, t.sortable_id(invocation_id), offset.to_bytes(8, "big")):
        end = int.from_bytes(sub, "big") + 1
        if not row.values:
            if row.void < offset:
                found.append(StreamPart(offset=end - 1, index=row.index))
        else:
            first = end - len(row.values)
            known = max(0, offset - first)
            values, before = row.values[known:], found[-1] if found else None
            if before is not None and before.values and before.offset + len(before.values) == first:
                found[-1] = StreamPart(before.offset, before.index, before.values + values)
            else:
                found.append(StreamPart(first + known, row.index + known, values))
            size += size_of(values)
        offset = end
        if size >= bytes_max:
            break
    return found, offset


# Calls are frequent, and only a kill, a restart or an operator needs an invocation's callees, so no table indexes them.
# They are read from the journal, where each call is followed by a notification with the callee's id.


def callee_notification(number: int, callee: bytes) -> bytes:
    """Return the body of the notification that completes ``number`` with the callee's id."""
    return _before_callee(number) + invocation_id_bytes(callee)


@lru_cache(maxsize=1_024)
def _before_callee(number: int) -> bytes:
    """Return the bytes of a callee notification that precede the callee's id."""
    text = encode_invocation_id(bytes(INVOCATION_ID_BYTES))
    return pb.Notification(completion_id=number, invocation_id=text).SerializeToString().removesuffix(text.encode())


def callee_of(storage: TableReader, caller: bytes, number: int) -> bytes | None:
    """Return the callee of the call whose ``invocation_id_notification_idx`` is ``number``, or None."""
    group = t.sortable_id(caller)
    index = storage.get(t.COMPLETED_COMMANDS, group, completion_key(number))
    frame = None if index is None else storage.get(t.JOURNAL, group, index.to_bytes(4, "big"))
    return None if frame is None else _callee_in(frame.raw)


def callees(storage: TableReader, caller: bytes) -> Iterator[bytes]:
    """Yield the ids of all callees, in the order of the calls."""
    for _, frame in storage.scan(t.JOURNAL, t.sortable_id(caller)):
        callee = _callee_in(frame.raw)
        if callee is not None:
            yield callee


def pending_calls(storage: TableReader, caller: bytes) -> Iterator[tuple[pb.CallCommandMessage, bytes]]:
    """Yield the command and the callee of each call whose result the caller has not received."""
    group = t.sortable_id(caller)
    for _, frame in storage.scan(t.JOURNAL, group):
        if HEADER.unpack_from(frame.raw)[0] == MessageType.CALL:
            call = pb.CallCommandMessage.FromString(frame.raw[HEADER_BYTES:])
            if storage.get(t.COMPLETED_COMMANDS, group, completion_key(call.result_completion_id)) is None:
                callee = callee_of(storage, caller, call.invocation_id_notification_idx)
                if callee is not None:
                    yield call, callee


def _callee_in(frame: bytes) -> bytes | None:
    """Return the callee's id if the journal frame is a callee notification, or else None."""
    if HEADER.unpack_from(frame)[0] != MessageType.CALL_INVOCATION_ID_COMPLETION:
        return None
    return decode_invocation_id(pb.Notification.FromString(frame[HEADER_BYTES:]).invocation_id)
