"""Decides which commands a leader refuses while its partition's volumes are short of space; see the log's `space`.

Below the threshold only *new work* is refused: a command from outside that would create an invocation or an event.
Whatever a handler or an operator does goes on, and so does whatever a client sends to work that was accepted.

If accepted work then uses up the rest, the commands that carry its data wait too. The end of the last segment is
left to those that free space, so the volume can be emptied even then.
"""

from __future__ import annotations

from holdfast_log.types import PartitionLog
from holdfast_partition_processor.machine.delivery import is_duplicate
from holdfast_partition_processor.machine.retention import retention
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.ids import publication_id, workflow_id
from holdfast_partition_processor.model.invocation import Invocation, Status

_TO_A_RUN = frozenset({c.HandlerType.WORKFLOW_SHARED, c.HandlerType.WORKFLOW_UPDATE})
_CARRY_DATA = frozenset({c.Invoke, c.Effects, c.NotifySignal, c.PublishEvent, c.Ingest})


def check_space(log: PartitionLog, storage: t.Storage, command: c.Command, now_ms: int) -> None:
    """Raise SpaceLow or LogFull if the volumes have no space for ``command``."""
    if (low := log.space_low) is not None and is_new_work(storage, command, now_ms):
        raise low
    if type(command) in _CARRY_DATA and (exhausted := log.space_exhausted) is not None:
        raise exhausted


def is_new_work(storage: t.Storage, command: c.Command, now_ms: int) -> bool:
    """Return whether the command brings new work. A repetition does not, since its client needs the first outcome."""
    match command:
        case c.Invoke():
            return _starts_invocation(storage, command, now_ms)
        case c.NotifySignal(start=c.Invoke() as start):
            return _starts_invocation(storage, start, now_ms)
        case c.PublishEvent():
            return storage.get(t.EVENT_PUBLICATIONS, b"", publication_id(command.id, command.event_id)) is None
        case c.Ingest(source=bytes() as producer):
            return not is_duplicate(storage, producer, command.sequence)
        case _:
            return False


def _starts_invocation(storage: t.Storage, command: c.Invoke, now_ms: int) -> bool:
    if (row := _invocation(storage, command.id)) is not None and not retention.is_gone_for_callers(row, now_ms):
        return command.reruns_failed and row.status is Status.COMPLETED and row.by_id != command.by_id
    if command.target.type not in _TO_A_RUN or command.target.key is None:
        return True
    run = _invocation(storage, workflow_id(command.target.service, command.target.key))
    return run is None or run.status is Status.COMPLETED  # An unfinished run may be waiting for this very call.


def _invocation(storage: t.Storage, invocation_id: bytes) -> Invocation | None:
    return storage.get(t.INVOCATIONS, b"", t.sortable_id(invocation_id))
