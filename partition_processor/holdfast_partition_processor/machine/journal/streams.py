"""Items that a handler and its steps emit: `model.stream` has the picture.

The handler emits the same again when it is replayed, and says how many it had emitted before: what is stored already
is left out. A step may emit something else when it is run again: it says that, and what it emitted is taken back.
"""

from __future__ import annotations

from msgspec.structs import replace

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.machine.invocation.update import InvocationUpdate
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.action import StreamGrew
from holdfast_partition_processor.model.frame_body import InvalidFrame
from holdfast_partition_processor.model.stream import (
    BEGUN_MAX,
    FORGOTTEN,
    KEPT_MS,
    STREAM_BYTES_MAX,
    EmittedItems,
    StreamState,
    size_of,
)
from holdfast_proto import endpoint_pb2 as ep

KEPT_MS_MAX = 10 * 365 * 24 * 3_600_000


def emit(context: ApplyContext, update: InvocationUpdate, message: ep.Items) -> None:
    """Raises InvalidFrame."""
    stream = update.stream or StreamState(kept_ms=min(message.kept_ms or KEPT_MS, KEPT_MS_MAX))
    values, step = tuple(message.values), message.step
    if step == 0:
        known = stream.of_handler - message.first
        if known < 0:
            raise InvalidFrame(f"Items: they begin with number {message.first}, there are {stream.of_handler} so far")
        values = values[known:]
    if message.again:
        stream = _take_back(context, update, stream, step)
    if values:
        stream = _append(context, update, stream, EmittedItems(stream.index, values, step))
        if step == 0:
            stream = replace(stream, of_handler=stream.of_handler + len(values))
        while stream.bytes > STREAM_BYTES_MAX:
            stream = _drop_oldest(context, update, stream)
    update.stream = stream
    context.actions.append(StreamGrew(update.id))


def _append(context: ApplyContext, update: InvocationUpdate, stream: StreamState, row: EmittedItems) -> StreamState:
    end, begun = stream.next + (len(row.values) or 1), stream.begun
    if row.step and all(step != row.step for step, _ in begun):
        begun = (*begun, (row.step, stream.next))
        if len(begun) > BEGUN_MAX:
            begun = (FORGOTTEN, *begun[2:])
    context.storage.put(t.STREAMS, update.sub, (end - 1).to_bytes(8, "big"), row)
    size = stream.bytes + size_of(row.values)
    return replace(stream, next=end, index=row.index + len(row.values), begun=begun, bytes=size)


def _take_back(context: ApplyContext, update: InvocationUpdate, stream: StreamState, step: int) -> StreamState:
    """What others emitted behind the first item of the step is moved behind the mark."""
    begun = dict(stream.begun)
    if step not in begun and FORGOTTEN not in stream.begun:
        return stream
    rows = list(context.storage.scan(t.STREAMS, update.sub, begun.get(step, stream.settled).to_bytes(8, "big")))
    first = next((place for place, (_, row) in enumerate(rows) if row.step == step and row.values), None)
    if first is None:
        return stream
    sub, begin = rows[first]
    void = int.from_bytes(sub, "big") + 1 - len(begin.values)
    for sub, row in rows[first:]:
        context.storage.delete(t.STREAMS, update.sub, sub)
        stream = replace(stream, bytes=stream.bytes - size_of(row.values))
    stream = replace(stream, begun=tuple((other, offset) for other, offset in stream.begun if offset < void))
    stream = _append(context, update, stream, EmittedItems(begin.index, void=void))
    for _, row in rows[first:]:
        if row.values and row.step != step:
            stream = _append(context, update, stream, replace(row, index=stream.index))
    return stream


def _drop_oldest(context: ApplyContext, update: InvocationUpdate, stream: StreamState) -> StreamState:
    sub, row = next(context.storage.scan(t.STREAMS, update.sub, limit=1))
    context.storage.delete(t.STREAMS, update.sub, sub)
    return replace(stream, bytes=stream.bytes - size_of(row.values))
