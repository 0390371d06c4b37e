"""Records whether work of an invocation *stands*: it was not undone, and a new run would do it again.

The SDK reports its sagas in its Output and its checkpoints. The node adds the runs that it has ended itself, and passes
a callee's flags to its caller with the result, whatever the caller then makes of that result.

Earlier releases have only added notes to a failure's message. Those count wherever no flags are recorded. A recorded 0
is therefore needed only beside a message that happens to contain such a note, and is left out elsewhere.
"""

from __future__ import annotations

from google.protobuf.message import DecodeError

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.machine.invocation.update import InvocationUpdate
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.cluster.release import STANDING_WORK_FORMAT
from holdfast_partition_processor.model.command import Failure, ResponseSink
from holdfast_partition_processor.model.invocation import Invocation
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.features.endings import ALL_STANDING_WORK, StandingWork, noted_in, reasons_for
from holdfast_proto.journal.framing import HEADER, HEADER_BYTES
from holdfast_proto.journal.framing import MessageType as M
from holdfast_proto.journal.journal_commands import Reach, commands_where

WITH_EFFECT = commands_where(lambda traits: traits.reach is Reach.WORK)
"""The commands that act on the world."""


def of_invocation(row: Invocation) -> StandingWork:
    if row.standing_work is not None:
        return StandingWork(row.standing_work)
    return noted_in("" if row.failure is None else row.failure.message)


def in_output(storage: t.TableReader, row: Invocation) -> StandingWork:
    """Return the flags in the handler's Output. The row lacks them if it has ended before `STANDING_WORK_FORMAT`."""
    frame = storage.get(t.JOURNAL, t.sortable_id(row.id), t.number_key(row.output_index)) if row.output_index else None
    output = pb.OutputCommandMessage.FromString(b"" if frame is None else frame.raw[HEADER_BYTES:])
    return StandingWork(output.standing_work & ALL_STANDING_WORK)


def describe(row: Invocation) -> str:
    """Tell an operator why work of a failed invocation stands. Return an empty string if none does."""
    return "" if row.failure is None else reasons_for(of_invocation(row))


def of_result(result: pb.Notification) -> StandingWork:
    """Return the flags of the callee whose result this is."""
    if result.HasField("standing_work"):
        return StandingWork(result.standing_work & ALL_STANDING_WORK)
    return noted_in(result.failure.message)


def add(context: ApplyContext, update: InvocationUpdate, flags: int) -> None:
    """Add flags to the row, which the caller must save. A log may hold any number."""
    if flags & ALL_STANDING_WORK and context.format >= STANDING_WORK_FORMAT:
        recorded = (update.row.standing_work or 0) | flags & ALL_STANDING_WORK
        update.row = update.row.with_extras(standing_work=int(recorded))


def add_results(context: ApplyContext, update: InvocationUpdate) -> None:
    """Add the flags of the results in the journal, which were copied into it or stored by an earlier release."""
    for _, frame in context.storage.scan(t.JOURNAL, update.sub):
        if HEADER.unpack_from(frame.raw)[0] in (M.CALL_COMPLETION, M.ATTACH_INVOCATION_COMPLETION):
            try:
                result = pb.Notification.FromString(frame.raw[HEADER_BYTES:])
            except DecodeError:
                continue  # A log may hold any bytes.
            add(context, update, of_result(result))


def record_checkpoint(context: ApplyContext, update: InvocationUpdate, reported: int) -> None:
    add(context, update, reported)
    if update.row.standing_work:
        update.row = update.row.with_extras(checkpointed_work=update.row.standing_work)


def record_end(
    context: ApplyContext, update: InvocationUpdate, failure: Failure | None, reported: int | None, by_end: bool
) -> None:
    """Complete the flags of an invocation that is ending. ``reported`` is None if nothing has reported any."""
    if context.format < STANDING_WORK_FORMAT:
        return
    noted = noted_in("" if failure is None else failure.message)
    add(context, update, noted if reported is None else reported)
    if not by_end and _has_acted(context, update):
        add(context, update, StandingWork.UNFINISHED_RUN)
    if noted:
        add_results(context, update)
        update.row = update.row.with_extras(standing_work=update.row.standing_work or 0)


def _has_acted(context: ApplyContext, update: InvocationUpdate) -> bool:
    if update.row.checkpoints:
        return True
    frames = context.storage.scan(t.JOURNAL, update.sub) if update.commands > 1 else ()
    return any(HEADER.unpack_from(frame.raw)[0] in WITH_EFFECT for _, frame in frames)


def for_sink(context: ApplyContext, row: Invocation, sink: ResponseSink) -> int | None:
    """Return the flags that go with the result. A handler that has only attached would not start the work again."""
    if context.format < STANDING_WORK_FORMAT:
        return None
    flags = int(of_invocation(row)) or row.standing_work
    if sink.notification == M.CALL_COMPLETION or sink.caller == row.by_id:
        return flags
    return None if flags is None else 0
