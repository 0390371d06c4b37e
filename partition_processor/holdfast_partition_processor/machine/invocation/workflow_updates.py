"""Updates: calls that the run of a workflow answers, instead of a handler of their own.

::

    update    Invoke ──▶ INBOXED ─────────────────────────────────▶ COMPLETED
                           │ a signal with the update's id             ▲ AnswerUpdate, or the end of the run
    run       | ... | signal "(update)" | Run | done | AnswerUpdate | ...

An update is an invocation, so it has an id, an idempotency key, a retention and callers like any other, but it never
has an attempt. It is in the partition of its run, whose `waiting_updates` list it until it is answered.
`lifecycle.finish` fails those that are left when the run ends.
"""

from __future__ import annotations

from google.protobuf.message import DecodeError
from msgspec.structs import replace

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.machine.ending import sharing
from holdfast_partition_processor.machine.invocation import dropped_starts, lifecycle, waiting_updates
from holdfast_partition_processor.machine.invocation.update import InvocationUpdate, load
from holdfast_partition_processor.machine.journal.notification import failure_of, named_signal_key
from holdfast_partition_processor.machine.reset import earlier_runs
from holdfast_partition_processor.machine.retention import retention
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.cluster.release import (
    DECLARATIONS_FORMAT,
    LASTING_KEYS_FORMAT,
    READINGS_FORMAT,
    UNLIMITED_UPDATES_FORMAT,
    size_failure,
)
from holdfast_partition_processor.model.failures import CANCELLED
from holdfast_partition_processor.model.features.ending import Ending
from holdfast_partition_processor.model.ids import workflow_id
from holdfast_partition_processor.model.invocation import Invocation, Status
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.features.workflow_messages import START_HEADER, UPDATE_SIGNAL
from holdfast_proto.journal.framing import FRAME_BYTES_MAX, HEADER, HEADER_BYTES, MessageType
from holdfast_proto.names.identifiers import INVOCATION_ID_BYTES
from holdfast_proto.names.namespaces import local_name
from holdfast_proto.values.declarations import declaration_in

CANNOT_CANCEL = (
    "the run has received this update and may be applying it, so it can't be cancelled; it ends with the run's answer, "
    "or with the run"
)
_SIGNAL_KEY = named_signal_key(UPDATE_SIGNAL)
_INDEX_0 = bytes(4)


def run_ended(target: c.Target) -> c.Failure:
    """Return the failure of a message that comes after the end of its workflow's run."""
    return c.Failure(409, f"the run of {local_name(target.service)}/{target.key} has ended")


def start_if_absent(context: ApplyContext, start: c.Invoke, *, is_answered: bool) -> None:
    """Start a workflow's run, unless its key has one. A run that has ended counts until its retention ends.

    ``is_answered`` says whether the sender of the message learns that the run has ended."""
    if start.target.type is not c.HandlerType.WORKFLOW_RUN or len(start.id) != INVOCATION_ID_BYTES:
        return  # A log may hold any command.
    run = load(context, start.id)
    if run is not None and retention.is_expired(run.row, context.now_ms):
        earlier_runs.free_expired_key(context, run)
    elif run is not None:
        sharing.note_request(context, run, sink=None)
        if not is_answered:
            dropped_starts.note_call(context, run, start)
        return
    lifecycle.create(context, start)


def is_of_replaced_run(context: ApplyContext, row: Invocation) -> bool:
    """Return whether an update has ended in a failed run that a new one has replaced. That one must get it too."""
    if row.target.type is not c.HandlerType.WORKFLOW_UPDATE or row.status is not Status.COMPLETED:
        return False
    run = load(context, workflow_id(row.target.service, row.target.key or ""))
    return run is not None and row.incarnation < run.row.rerun_index and row.completed_ms <= run.row.created_ms


def accept(context: ApplyContext, command: c.Invoke) -> None:
    """Create a new update's invocation, and deliver it unless it is delayed."""
    if command.start is not None:
        start_if_absent(context, command.start, is_answered=dropped_starts.is_answered(command))
    if command.flow is not None or command.deployment:  # Both concern attempts, and it has none.
        command = replace(command, flow=None, deployment="")
    lifecycle.create(context, command, Status.INBOXED)
    if command.execute_at_ms <= context.now_ms:
        update = load(context, command.id)
        assert update is not None, "its row was just stored"
        deliver(context, update)


def deliver(context: ApplyContext, update: InvocationUpdate) -> None:
    """Append an update to the journal of its run, or else fail it."""
    target = update.row.target
    run = load(context, workflow_id(target.service, target.key or ""))
    try:
        signal = _signal_of(context, update)
    except DecodeError as error:
        _refuse(context, update, c.Failure(400, f"the input of the update can't be decoded: {error}"))
        return
    if run is None or not retention.is_workflow(run.row) or retention.is_expired(run.row, context.now_ms):
        _refuse(context, update, c.Failure(404, f"workflow {local_name(target.service)}/{target.key} has no run"))
    elif run.row.status is Status.COMPLETED:
        _refuse(context, update, run_ended(target))
    elif context.format < UNLIMITED_UPDATES_FORMAT and waiting_updates.is_row_full(run.row):
        waiting = f"{waiting_updates.IN_ROW_MAX} updates wait for {local_name(target.service)}/{target.key}"
        _refuse(context, update, c.Failure(429, f"{waiting}, which is the limit"))
    elif len(signal) > FRAME_BYTES_MAX:
        problem = f"the update has {len(signal)} bytes, the limit is {FRAME_BYTES_MAX}"
        _refuse(context, update, size_failure(problem, context.format))
    else:
        if update.row.status is Status.SCHEDULED:
            update.save(context, Status.INBOXED)
        waiting_updates.add(context, run, update.id)
        run.notify(context, _SIGNAL_KEY, MessageType.SIGNAL, signal)
        lifecycle.save_and_wake(context, run)


def _signal_of(context: ApplyContext, update: InvocationUpdate) -> bytes:
    frame = context.storage.get(t.JOURNAL, update.sub, _INDEX_0)
    assert frame is not None, "an invocation that has not ended has its input"
    entry = pb.InputCommandMessage.FromString(frame.raw[HEADER_BYTES:])
    headers = [header for header in entry.headers if header.key != START_HEADER]
    request = pb.UpdateRequest(
        id=update.id, handler=update.row.target.handler, headers=headers, run=update.row.call_seed
    )
    if context.format >= READINGS_FORMAT:
        request.shape = entry.shape
    if context.format >= DECLARATIONS_FORMAT:
        request.declaration = declaration_in(entry)
    return pb.Notification(signal_name=UPDATE_SIGNAL, value=entry.value, update=request).SerializeToString()


def _refuse(context: ApplyContext, update: InvocationUpdate, failure: c.Failure) -> None:
    """Fail an update that no run has received. Its idempotency key stays free, so that its caller can try again."""
    row = update.row
    if row.idempotency_key is not None:  # A request that has lost its leader must still find the row.
        kept_ms = max(row.journal_retention_ms, row.completion_retention_ms)
        if context.format >= LASTING_KEYS_FORMAT:
            kept_ms = retention.record_ms(row.completion_retention_ms, row.journal_retention_ms)
        update.row = replace(row, completion_retention_ms=0, journal_retention_ms=kept_ms)
    lifecycle.finish(context, update, value=None, failure=failure)


def answer(context: ApplyContext, run: InvocationUpdate, message: pb.AnswerUpdateCommandMessage) -> None:
    """End an update with its run's answer, unless it has ended in another way."""
    if not waiting_updates.remove(context, run, message.update_id):
        return
    update = lifecycle.waiting_update(context, message.update_id)
    if update is None:
        return
    if message.HasField("failure"):
        output, value, failure = pb.OutputCommandMessage(failure=message.failure), None, failure_of(message.failure)
    else:
        output, value, failure = pb.OutputCommandMessage(value=message.value), message.value.content, None
    update.output_index = update.length
    update.append_command(context, MessageType.OUTPUT, output.SerializeToString())
    is_cancelled = run.row.was_cancel_requested and failure == CANCELLED
    lifecycle.finish(context, update, value, failure, reported=Ending.CANCELLED if is_cancelled else Ending.ERROR)


def withdraw(context: ApplyContext, update: InvocationUpdate) -> None:
    """Tell the run not to begin a waiting update that is being killed."""
    run = load(context, workflow_id(update.row.target.service, update.row.target.key or ""))
    assert run is not None, "the end of a run fails its updates"
    signal = pb.Notification(signal_name=UPDATE_SIGNAL, update=pb.UpdateRequest(id=update.id, withdraws=True))
    run.notify(context, _SIGNAL_KEY, MessageType.SIGNAL, signal.SerializeToString())
    lifecycle.save_and_wake(context, run)


def carry(context: ApplyContext, run: InvocationUpdate) -> list[pb.Notification]:
    """Return the updates that a checkpoint delivers again: those that wait, and those that a reset repeats."""
    if not (run.row.updates or run.row.resets):
        return []
    listed = waiting_updates.remove_all(context, run)
    waiting = [each for each in listed if lifecycle.waiting_update(context, each) is not None]
    for update_id in waiting:
        waiting_updates.add(context, run, update_id)
    unanswered: dict[bytes, pb.Notification] = {}
    for _, frame in context.storage.scan(t.JOURNAL, run.sub):
        code, body = HEADER.unpack_from(frame.raw)[0], frame.raw[HEADER_BYTES:]
        if code == MessageType.ANSWER_UPDATE:
            unanswered.pop(pb.AnswerUpdateCommandMessage.FromString(body).update_id, None)
        elif code == MessageType.SIGNAL and (signal := pb.Notification.FromString(body)).HasField("update"):
            unanswered.pop(signal.update.id, None)  # It is withdrawn, or its expired idempotency key is used again.
            unanswered[signal.update.id] = signal
    wanted = set(waiting)
    return [signal for key, signal in unanswered.items() if key in wanted or signal.update.has_succeeded]
