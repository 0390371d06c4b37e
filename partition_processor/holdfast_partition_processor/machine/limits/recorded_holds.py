"""Finds the blocks of holds in a journal. A new run must not keep a part of one, since it would lack the permit."""

from __future__ import annotations

from holdfast_partition_processor.machine.journal.notification import completion_key
from holdfast_partition_processor.model import tables as t
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import HEADER, HEADER_BYTES, MessageType


def first_unreleased(storage: t.TableReader, sub: bytes, keep_through: int) -> tuple[int, str] | None:
    """Return the entry and the limit of the first block that is still open after ``keep_through``, or None."""
    return next(((index, message.name) for index, message in open_blocks(storage, sub, keep_through)), None)


def open_blocks(
    storage: t.TableReader, sub: bytes, keep_through: int | None = None
) -> list[tuple[int, pb.AcquirePermitCommandMessage]]:
    """Return the index and the command of each acquisition that is not released by the entry ``keep_through``.

    A block also counts as open if it has left work running that a new run may do again."""
    blocks: dict[int, tuple[int, pb.AcquirePermitCommandMessage]] = {}
    results: dict[int, int] = {}  # The completion ids of calls under holds, by those of their callees' ids.
    for index, frame in list(storage.scan(t.JOURNAL, sub, t.number_key(1), keep_through)):
        code, body = HEADER.unpack_from(frame.raw)[0], frame.raw[HEADER_BYTES:]
        if code == MessageType.ACQUIRE_PERMIT:
            message = pb.AcquirePermitCommandMessage.FromString(body)
            blocks[message.result_completion_id] = int.from_bytes(index, "big"), message
        elif code == MessageType.CALL and blocks:
            call = pb.CallCommandMessage.FromString(body)
            results[call.invocation_id_notification_idx] = call.result_completion_id
        elif code == MessageType.RELEASE_PERMIT:
            release = pb.ReleasePermitCommandMessage.FromString(body)
            left = {*release.awaited} & {*release.steps} | {results[each] for each in release.calls if each in results}
            if keep_through is None or all(_is_settled(storage, sub, each, keep_through) for each in left):
                blocks.pop(release.acquisition, None)
    return list(blocks.values())


def _is_settled(storage: t.TableReader, sub: bytes, number: int, keep_through: int) -> bool:
    """Return whether a step or a call has a result that is kept, or has succeeded later."""
    index = storage.get(t.COMPLETED_COMMANDS, sub, completion_key(number))
    frame = None if index is None else storage.get(t.JOURNAL, sub, t.number_key(index))
    if index is None or frame is None:
        return False
    return index <= keep_through or not pb.Notification.FromString(frame.raw[HEADER_BYTES:]).HasField("failure")
