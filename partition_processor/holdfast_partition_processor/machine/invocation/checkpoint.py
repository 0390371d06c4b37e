"""`ctx.checkpoint`: an invocation restarts with new input and an empty journal, but keeps its identity.

::

    before    | Input | Run | done | signal a | signal b | ... | Checkpoint(state, 1 signal consumed)
    after     | state | signal b | ...

Its id, callers, object, state and stream remain. Calls that it did not await continue, but their results are dropped,
because it is a new incarnation. Signals that the handler has not consumed are delivered again. With its journal empty,
the invocation may continue on another deployment.
"""

from __future__ import annotations

from msgspec.structs import replace

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.machine.ending import left_calls, standing_work
from holdfast_partition_processor.machine.events import waits
from holdfast_partition_processor.machine.invocation import (
    failed_steps,
    lifecycle,
    references,
    suspension,
    workflow_updates,
)
from holdfast_partition_processor.machine.invocation.update import InvocationUpdate
from holdfast_partition_processor.machine.journal import large_reads, list_reads, readings, step_records
from holdfast_partition_processor.machine.journal.notification import key_of
from holdfast_partition_processor.machine.limits import hold_release
from holdfast_partition_processor.machine.retention import original_input, unread
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.cluster.release import DECLARATIONS_FORMAT, EVENTS_FORMAT, READINGS_FORMAT
from holdfast_partition_processor.model.invocation import Status
from holdfast_partition_processor.model.tables import Frame
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import HEADER, HEADER_BYTES, SIGNAL_CANCEL, MessageType
from holdfast_proto.values.readings import PROMISE

SIGNAL_ID_RETENTION_MS = 3_600_000
"""How long after its arrival a signal's id is carried across checkpoints, to recognize duplicates."""
_INDEX_0 = bytes(4)
_SENT = b"sent "


def apply_checkpoint(context: ApplyContext, update: InvocationUpdate, message: ep.Checkpoint) -> None:
    """Replace the journal by the checkpoint's input and the unconsumed signals, and start a new attempt."""
    if update.row.is_under_holds:
        hold_release.end_all(context, update, keeps_borrowed=True)
    signals = _unconsumed_signals(context, update, message) + workflow_updates.carry(context, update)
    carried = recent_signal_ids(context, update) + left_calls.rows_to_carry(context, update)
    carried += unread.at_checkpoint(context, update, message)
    body = _new_input(context, update, message)
    raw = HEADER.pack(MessageType.INPUT, 0, len(body)) + body
    if update.row.awaits_events:
        waits.withdraw_all(context, update)
        update.row = update.row.with_extras(awaits_events=False)
    if update.row.set_aside:
        update.row = update.row.with_extras(set_aside=())
    if context.format >= EVENTS_FORMAT:
        update.row = replace(update.row, origin=update.row.events_since)
    if update.sleeps:
        lifecycle.drop_sleeps(context, update)
    if update.row.list_bytes:
        list_reads.release(context, update)
    large_reads.purge(context, update)
    if update.row.has_step_records:
        step_records.purge(context, update)
    failed_steps.delete_rows(context, update)
    standing_work.record_checkpoint(context, update, message.standing_work)
    original_input.keep_digest(context, update)
    suspension.note_awaited(context, update, ())
    context.storage.delete_group(t.JOURNAL, update.sub)
    context.storage.delete_group(t.COMPLETED_COMMANDS, update.sub)
    context.storage.put(t.JOURNAL, update.sub, _INDEX_0, Frame(raw, context.now_ms))
    for key, value in carried:
        context.storage.put(t.COMPLETED_COMMANDS, update.sub, key, value)
    update.row = replace(
        references.after_checkpoint(context, update.row),
        incarnation=context.index,
        checkpoints=update.row.checkpoints + 1,
        awakeables=message.awakeables,
        commands=1,
        failed_steps=(),
        suspicion=None,
        list_bytes=0,
        signals=0,
    )
    update.length, update.journal_bytes, update.commands = 1, len(raw), 1
    update.completed_max = update.output_index = 0
    update.deployment = ""
    if update.stream is not None:
        update.stream = replace(update.stream, handler_items=0, step_offsets=(), settled=update.stream.next)
    update.unsent, update.unsent_keys = [], []
    for signal in signals:
        update.notify(context, key_of(signal), MessageType.SIGNAL, signal.SerializeToString())
        if signal.HasField("signal_name") and not signal.HasField("update"):
            update.count_signal(context)
    if any(signal.signal_id == SIGNAL_CANCEL for signal in signals):
        left_calls.cancel_all(context, update)
    reset = {"retry_count": 0, "unreached": 0, "failed_in_steps": 0, "last_progress_ms": context.now_ms}
    if update.row.pause_requested:
        update.save(context, Status.PAUSED, **reset)
    else:
        lifecycle.start_attempt(context, update, **reset)


def _new_input(context: ApplyContext, update: InvocationUpdate, message: ep.Checkpoint) -> bytes:
    """Return the body of the new Input. A promise outlasts the checkpoint, so its generated values do too."""
    input_frame = context.storage.get(t.JOURNAL, update.sub, _INDEX_0)
    assert input_frame is not None, "a running invocation has its input"
    entry = pb.InputCommandMessage.FromString(input_frame.raw[HEADER_BYTES:])
    entry.value.content = message.input
    if context.format >= READINGS_FORMAT:
        entry.shape = message.shape
        entry.ClearField("readings")
    if context.format >= DECLARATIONS_FORMAT:
        entry.declaration, entry.declaration_rest, entry.accepted_for = "", message.declaration, 0
        entry.update_verdicts = message.update_verdicts
    return readings.with_readings(context, entry.SerializeToString(), update.sub, first_index=0, source=PROMISE)


def _unconsumed_signals(
    context: ApplyContext, update: InvocationUpdate, message: ep.Checkpoint
) -> list[pb.Notification]:
    """Return the named signals and cancellations that the handler has not consumed.

    Awakeables are dropped, since the code that waited for them has ended.
    """
    signals = unread.signals_in(context.storage, update.sub)
    cancellations = [(index, signal) for index, signal, _ in signals if signal.signal_id == SIGNAL_CANCEL]
    found = [*cancellations[message.cancels :], *unread.named_signals(context.storage, update.sub, message)]
    return [signal for _, signal in sorted(found, key=lambda each: each[0])]


def recent_signal_ids(context: ApplyContext, update: InvocationUpdate) -> list[tuple[bytes, int]]:
    """Return the keys and arrival times of the recent signal ids.

    Such a row holds a journal index. After a checkpoint it holds the time instead, which is at least 2**32.
    """
    found: list[tuple[bytes, int]] = []
    for key, value in context.storage.scan(t.COMPLETED_COMMANDS, update.sub, _SENT):
        if not key.startswith(_SENT):
            break
        frame = context.storage.get(t.JOURNAL, update.sub, value.to_bytes(4, "big")) if value < 1 << 32 else None
        at_ms = value if frame is None else frame.appended_ms
        if context.now_ms - at_ms < SIGNAL_ID_RETENTION_MS:
            found.append((key, max(at_ms, 1 << 32)))
    return found
