"""Records in a failed invocation's row whether an error or a decision has ended it.

A handler can pass on or wrap the failure of any call, so neither the code nor the message tells. The node knows what it
has done to the invocation itself. A callee's ending comes with its result, and the SDK names the results behind the
handler's error.
"""

from __future__ import annotations

from google.protobuf.message import DecodeError

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.machine.ending.detailed_status import ending_of
from holdfast_partition_processor.machine.gathering.members import was_superseded
from holdfast_partition_processor.machine.invocation.update import InvocationUpdate
from holdfast_partition_processor.machine.journal.notification import completion_key
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.cluster.release import ENDINGS_FORMAT
from holdfast_partition_processor.model.command import Failure
from holdfast_partition_processor.model.failures import CANCELLED, KILLED
from holdfast_partition_processor.model.features.ending import Ending
from holdfast_partition_processor.model.invocation import Invocation
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import HEADER_BYTES

_OF_CALLER = {
    Ending.CANCELLED: Ending.CANCELLED_CALLEE,
    Ending.CANCELLED_CALLEE: Ending.CANCELLED_CALLEE,
    Ending.KILLED: Ending.KILLED_CALLEE,
    Ending.KILLED_CALLEE: Ending.KILLED_CALLEE,
}
"""The ending of a run that fails because of a callee with this one."""
_OF_NODE = {CANCELLED: Ending.CANCELLED, KILLED: Ending.KILLED}


def record(
    context: ApplyContext, update: InvocationUpdate, failure: Failure, *, by_end: bool, reported: Ending
) -> Invocation:
    """Set the ending in the row, which the caller must save, and return that. See `finish` for the arguments."""
    row = update.row
    if context.format < ENDINGS_FORMAT:
        return row
    if not (by_end or reported) and failure in _OF_NODE:
        ending = _OF_NODE[failure]
    elif row.was_cancel_requested or was_superseded(row, failure):
        ending = Ending.CANCELLED
    elif row.stop is not None:  # Its deadline has passed, or its attempts are used up, whatever its callees then did.
        ending = Ending.UNRECORDED if row.stop.was_cancel_requested is None else Ending.ERROR
    else:
        ending = _of_output(context, update, failure) if by_end else reported or Ending.ERROR
    update.row = row.with_extras(ending=ending)
    return update.row


def for_caller(context: ApplyContext, row: Invocation) -> Ending:
    """Return what goes with the result of an invocation that has ended, perhaps under an earlier format."""
    return ending_of(row).decision if context.format >= ENDINGS_FORMAT else Ending.UNRECORDED


def of_result(result: pb.Notification) -> Ending:
    """Return the ending of the callee whose failure this is. A log may hold any number."""
    return Ending(result.ending) if result.ending in _OF_CALLER else Ending.ERROR


def _of_output(context: ApplyContext, update: InvocationUpdate, failure: Failure) -> Ending:
    """Return the ending of a handler that nobody has cancelled, and that has reported this failure."""
    try:
        marks = pb.IssuedAt.FromString(_body(context, update, update.output_index))
        if not marks.HasField("cause"):  # Other SDKs name none, and pass on a callee's failure as it is.
            return _OF_CALLER.get(_OF_NODE.get(failure, Ending.ERROR), Ending.ERROR)
        for completion_id in marks.cause.results:
            index = context.storage.get(t.COMPLETED_COMMANDS, update.sub, completion_key(completion_id))
            result = pb.Notification.FromString(b"" if index is None else _body(context, update, index))
            if ending := _OF_CALLER.get(of_result(result)):
                return ending
    except DecodeError:
        return Ending.ERROR  # A log may hold any bytes.
    return Ending.ERROR


def _body(context: ApplyContext, update: InvocationUpdate, index: int) -> bytes:
    frame = context.storage.get(t.JOURNAL, update.sub, t.number_key(index))
    return b"" if frame is None else frame.raw[HEADER_BYTES:]
