"""A handler's reads of lists. The journal records the positions that were read, and the invoker sends the items.

The items are pinned while the invocation can be replayed; see `objects.lists`. After it has completed they stay only as
long as the list has them.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator

from msgspec.structs import replace

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.machine.invocation.update import InvocationUpdate
from holdfast_partition_processor.machine.journal.notification import completion
from holdfast_partition_processor.machine.objects import lists
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.cluster.release import SIZES_FORMAT, size_failure
from holdfast_partition_processor.model.features.state_list import ListHead
from holdfast_partition_processor.model.invocation import Invocation
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import HEADER, HEADER_BYTES, MessageType

READ_BYTES_MAX = 512 * 1024 * 1024
"""Most bytes of items that the reads in one journal may select, because each attempt receives them all again."""
EARLIER_READ_BYTES_MAX = 128 * 1024 * 1024
"""That limit before `SIZES_FORMAT`."""
ITEM_OVERHEAD_BYTES = 128
"""The fixed cost of one item towards `READ_BYTES_MAX`, which thereby also limits their number."""
_COMPLETION = MessageType.READ_LIST_COMPLETION
_NO_LIST = ListHead(0)


def read(context: ApplyContext, update: InvocationUpdate, message: pb.ReadListCommandMessage) -> None:
    """Complete a read with the positions that its slice selects, and pin them."""
    number, name = message.result_completion_id, message.key
    if update.is_completed(context, number):
        return  # Without a completion in the journal, the pin would never be released.
    head = context.storage.get(t.LISTS, update.object, name) or _NO_LIST
    positions = range(head.first, head.end)[message.start : message.stop if message.HasField("stop") else None]
    found = pb.ListRange(length=head.length)
    if positions:
        if message.bytes_max and context.format >= SIZES_FORMAT:
            positions = _newest_that_fit(context.storage, update.object, message, head, positions)
        found.key, found.created, found.first, found.end = name, head.created, positions.start, positions.stop
        total = update.row.list_bytes + _cost(context, update, found)
        limit = READ_BYTES_MAX if context.format >= SIZES_FORMAT else EARLIER_READ_BYTES_MAX
        if total > limit:
            problem = (
                f"with these {len(positions):,} items the invocation would have read {total:,} bytes from lists, the "
                f"limit is {limit:,}; read fewer items, or continue after ctx.checkpoint"
            )
            failure = size_failure(problem, context.format)
            update.complete(context, _COMPLETION, number, completion(number, value=None, failure=failure))
            return
        _pin(context, update, found, total)
    body = pb.Notification(completion_id=number, list_range=found).SerializeToString()
    update.complete(context, _COMPLETION, number, body)


def _newest_that_fit(
    storage: t.TableReader, group: bytes, message: pb.ReadListCommandMessage, head: ListHead, positions: range
) -> range:
    def fits(first: int) -> bool:
        return lists.size(storage, group, message.key, head, range(first, positions.stop)) <= message.bytes_max

    return positions if fits(positions.start) else positions[bisect_left(positions[:-1], True, key=fits) :]


def release(context: ApplyContext, update: InvocationUpdate) -> None:
    """Release the pins of an invocation that completes, or whose journal a checkpoint is about to replace."""
    for _, found in list(_reads(context.storage, update.sub)):
        lists.unpin(context.storage, update.object, found.key, found.first, update.id)


def first_deleted(storage: t.TableReader, row: Invocation, through: int) -> int | None:
    """Return the index of the first command up to ``through`` whose items are not all stored any more, or None."""
    for command, found in _reads(storage, t.sortable_id(row.id), through):
        head = storage.get(t.LISTS, t.object_group(row.target.service, row.target.key or ""), found.key)
        if head is None or head.created != found.created or head.stored > found.first:
            return command
    return None


def pin_copied(context: ApplyContext, update: InvocationUpdate) -> None:
    """Pin the reads in the journal that a restart or a reset has copied. `first_deleted` must have found none."""
    for _, found in list(_reads(context.storage, update.sub)):
        _pin(context, update, found, update.row.list_bytes + _cost(context, update, found))


def _cost(context: ApplyContext, update: InvocationUpdate, found: pb.ListRange) -> int:
    head = context.storage.get(t.LISTS, update.object, found.key)
    assert head is not None, "a list with stored items has its head"
    size = lists.size(context.storage, update.object, found.key, head, range(found.first, found.end))
    return size + (found.end - found.first) * ITEM_OVERHEAD_BYTES


def _pin(context: ApplyContext, update: InvocationUpdate, found: pb.ListRange, list_bytes: int) -> None:
    lists.pin(context.storage, update.object, found.key, found.first, update.id)
    update.row = replace(update.row, list_bytes=list_bytes)


def _reads(storage: t.TableReader, sub: bytes, through: int | None = None) -> Iterator[tuple[int, pb.ListRange]]:
    """Yield the index and result of each command up to ``through`` that has read items. Its result follows it."""
    frames = storage.scan(t.JOURNAL, sub, limit=None if through is None else through + 2)
    for index, (_, frame) in enumerate(frames):
        if HEADER.unpack_from(frame.raw)[0] == _COMPLETION:
            found = pb.Notification.FromString(frame.raw[HEADER_BYTES:]).list_range
            if found.end:
                yield index - 1, found
