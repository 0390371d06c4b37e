"""Results of calls and answers to awakeables that arrive after their invocation has failed. A reset delivers them.

Nobody would send them again: the sender of an answer is told that it was accepted, and a callee may be purged first.
They are rows of OUTPUT, under their keys in COMPLETED_COMMANDS, and are deleted with the journal.
"""

from __future__ import annotations

from google.protobuf.message import DecodeError

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.machine.invocation.update import InvocationUpdate
from holdfast_partition_processor.machine.journal.notification import completion_key
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.cluster.release import RESET_FORMAT
from holdfast_partition_processor.model.command import InvocationResponse
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import MessageType


def keep_result(context: ApplyContext, update: InvocationUpdate, response: InvocationResponse) -> None:
    """Keep the result of a callee that has succeeded. One that has failed is reset with its caller."""
    sink = response.sink
    if sink.notification != MessageType.CALL_COMPLETION or sink.incarnation != update.row.incarnation:
        return
    try:
        has_failed = pb.Notification.FromString(response.notification).HasField("failure")
    except DecodeError:
        return  # A log may hold any bytes.
    if not has_failed:
        keep(context, update, completion_key(sink.completion_id), response.notification)


def keep(context: ApplyContext, update: InvocationUpdate, key: bytes, notification: bytes) -> None:
    """Keep the first notification with this key, if the completed invocation can be reset."""
    row, storage = update.row, context.storage
    if context.format < RESET_FORMAT or row.failure is None or row.journal_purged or row.is_record:
        return
    if storage.get(t.COMPLETED_COMMANDS, update.sub, key) is None and storage.get(t.OUTPUT, update.sub, key) is None:
        storage.put(t.OUTPUT, update.sub, key, notification)


def discard(context: ApplyContext, update: InvocationUpdate) -> None:
    """Delete the kept notifications of an invocation that loses its journal, and so can't be reset any more."""
    if context.format >= RESET_FORMAT and update.row.failure is not None:
        context.storage.delete_group(t.OUTPUT, update.sub)


def read(storage: t.TableReader, sortable_id: bytes) -> dict[bytes, bytes]:
    """Return the kept notifications of an invocation by their keys."""
    return {key: body for key, body in storage.scan(t.OUTPUT, sortable_id) if key}
