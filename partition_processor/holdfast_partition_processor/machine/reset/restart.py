"""Restart as new: a completed invocation runs again under another id, from its start or from a journal entry.

::

    original  | Input | Run 1 | Run 1 done | Call 2 | Sleep 3 | Sleep 3 done | Call 2 done | ... | Output |
                                             ^ keep_through
    restart   | Input | Run 1 | Run 1 done | Call 2 | Call 2 done |      and continues from there

The new journal has all entries up to ``keep_through``, followed by the later results of the commands among them. A
copied command that never got a result waits for it again.

If the original was killed or cancelled, such a call is repeated under its recorded id, unless the callee is still
running or has produced a result. After any other ending the callees continued, so a purged one may have had effects and
is not called again.

Unlike a `reset`, it leaves the original as it is. Later signals are not copied.
State is not rolled back: the original's writes remain.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

from google.protobuf.message import Message
from msgspec.structs import replace

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.machine.ending import cleanup, standing_work
from holdfast_partition_processor.machine.events import waits
from holdfast_partition_processor.machine.invocation import dropped_starts, lifecycle, owners, references
from holdfast_partition_processor.machine.invocation.attributes import add_to_index
from holdfast_partition_processor.machine.invocation.queries import callee_of
from holdfast_partition_processor.machine.invocation.update import InvocationUpdate, load
from holdfast_partition_processor.machine.journal import large_reads, list_reads, readings, step_records
from holdfast_partition_processor.machine.journal.commands import attach, call, sleep, take_signal_as_sent
from holdfast_partition_processor.machine.journal.notification import RAW_BYTES_MAX, completion_key, signal_key
from holdfast_partition_processor.machine.journal.validation import RULES
from holdfast_partition_processor.machine.limits import recorded_holds
from holdfast_partition_processor.machine.reset import earlier_runs, gathered_work
from holdfast_partition_processor.machine.reset.journal_copy import append_entries, append_result
from holdfast_partition_processor.machine.retention import scratch, unconsumed
from holdfast_partition_processor.machine.stand_ins import rows as stand_in_rows
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.action import Outcome, StallChanged
from holdfast_partition_processor.model.cluster.release import LONG_RUNS_FORMAT, STABLE_REFERENCES_FORMAT
from holdfast_partition_processor.model.failures import KILLED
from holdfast_partition_processor.model.ids import PARTITION_KEY_BYTES
from holdfast_partition_processor.model.invocation import Invocation, Status
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import HEADER, HEADER_BYTES, SIGNAL_CANCEL, MessageType
from holdfast_proto.names.identifiers import encode_invocation_id, seed_of
from holdfast_proto.values.readings import INPUT

FORMER_ENTRIES_MAX = 10_000
"""The most entries that a restart copies before `LONG_RUNS_FORMAT`."""
_WORKFLOW_REFUSED = (
    "a workflow runs once per key, so its handlers can't be restarted; reset it, or purge its run, which also deletes "
    "its state and promises, and then start it again"
)
_INDEX_0, _INDEX_1 = bytes(4), (1).to_bytes(4, "big")
WORKFLOW_TYPES = frozenset({c.HandlerType.WORKFLOW_RUN, c.HandlerType.WORKFLOW_SHARED, c.HandlerType.WORKFLOW_UPDATE})


def lost_calls(storage: t.TableReader, row: Invocation, keep_through: int) -> Iterator[pb.CallCommandMessage]:
    """Yield the copied calls that have no result and were presumably killed or cancelled with the original.

    The requester of the restart must resolve them against the current catalog, for `RestartInvocation.calls`.
    """
    sub = t.sortable_id(row.id)
    cancelled = storage.get(t.COMPLETED_COMMANDS, sub, signal_key(SIGNAL_CANCEL)) is not None
    if not cancelled and row.failure != KILLED:
        return
    for _, frame in storage.scan(t.JOURNAL, sub, _INDEX_1, keep_through):
        if HEADER.unpack_from(frame.raw)[0] == MessageType.CALL:
            call = pb.CallCommandMessage.FromString(frame.raw[HEADER_BYTES:])
            if storage.get(t.COMPLETED_COMMANDS, sub, completion_key(call.result_completion_id)) is None:
                yield call


def apply_restart(context: ApplyContext, command: c.RestartInvocation) -> None:
    old = load(context, command.id)
    if old is None:
        context.reply(command.request, Outcome.NOT_FOUND)
        return
    refused = _refusal(context, old, command)
    if refused is not None:
        context.reply(command.request, *refused)
        return
    dropped_starts.clear(context, old)
    new = _copy(context, old, command)
    context.actions.append(StallChanged(new.row))  # Report the new invocation to the leader.
    lifecycle.set_deadline(context, new.row)
    lifecycle.admit(context, new)
    context.reply(command.request, Outcome.DONE)


def _refusal(context: ApplyContext, old: InvocationUpdate, command: c.RestartInvocation) -> tuple[Outcome, str] | None:
    """Return the outcome and detail with which the restart is refused, or None if it is allowed."""
    row = old.row
    if row.unconsumed is not None:
        return Outcome.INVALID, unconsumed.NOT_RUNNABLE
    if row.is_key_reused:
        return Outcome.INVALID, earlier_runs.key_reused(row)
    if row.earlier_run_of:
        return Outcome.SUPERSEDED, encode_invocation_id(row.earlier_run_of)
    if row.status is not Status.COMPLETED:
        return (Outcome.NOT_COMPLETED if row.has_started else Outcome.NOT_STARTED), ""
    if problem := stand_in_rows.rerun_refusal(row):
        return Outcome.INVALID, problem
    if row.target.type in WORKFLOW_TYPES:
        return Outcome.INVALID, _WORKFLOW_REFUSED
    if problem := gathered_work.restart_refusal(row):
        return Outcome.INVALID, problem
    if row.journal_purged:
        return Outcome.GONE, ""
    last = (row.output_index or row.journal_length) - 1
    if not 0 <= command.keep_through <= last:
        return Outcome.INVALID, f"keep_through is {command.keep_through}, the last entry before the result is {last}"
    if command.keep_through > FORMER_ENTRIES_MAX and context.format < LONG_RUNS_FORMAT:
        return Outcome.INVALID, f"keep_through is {command.keep_through}, the limit is {FORMER_ENTRIES_MAX}"
    dropped = large_reads.first_dropped(context.storage, row) if command.keep_through else None
    if dropped is not None and dropped <= command.keep_through:
        what = f"entry {dropped} read a large state value, which is not retained after the invocation completes"
        return Outcome.INVALID, f"keep_through is {command.keep_through}, but {what}; choose an earlier entry"
    deleted = list_reads.first_deleted(context.storage, row, command.keep_through) if row.list_bytes else None
    if deleted is not None:
        what = f"entry {deleted} read items that have been removed from their list since"
        return Outcome.INVALID, f"keep_through is {command.keep_through}, but {what}; choose an earlier entry"
    if (unreleased := recorded_holds.first_unreleased(context.storage, old.sub, command.keep_through)) is not None:
        what = f"entry {unreleased[0]} took a permit of the limit {unreleased[1]}, which was released since"
        return Outcome.INVALID, f"keep_through is {command.keep_through}, but {what}; choose an earlier entry"
    same_key = command.new_id[:PARTITION_KEY_BYTES] == row.id[:PARTITION_KEY_BYTES]
    if not same_key or len(command.new_id) != len(row.id) or load(context, command.new_id) is not None:
        return Outcome.INVALID, "new_id is already in use, or has a different partition key"
    return None


def _copy(context: ApplyContext, old: InvocationUpdate, command: c.RestartInvocation) -> InvocationUpdate:
    """Create the new invocation and its journal, without starting it."""
    row = old.row
    context.storage.put_invocation(
        t.sortable_id(command.new_id),
        Invocation(
            id=command.new_id,
            target=row.target,
            status=Status.SCHEDULED,
            created_ms=context.now_ms,
            modified_ms=context.now_ms,
            by=c.InvokedBy.RESTART,
            by_id=row.id,
            sinks=(),
            idempotency_key=None,
            execute_at_ms=0,
            completion_retention_ms=0,
            journal_retention_ms=row.journal_retention_ms,
            journal_length=1,
            commands=1,
            last_progress_ms=context.now_ms,
            deployment=command.deployment,
            incarnation=context.index,
            call_seed=references.FIRST_RUN if context.format >= STABLE_REFERENCES_FORMAT else 0,
            completed_max=0,
            random_seed=row.random_seed or seed_of(row.id) if command.keep_through else 0,
            protocol=row.protocol if command.keep_through else 0,
            attributes=row.attributes,
            awakeables=row.awakeables if command.keep_through else 0,
            flow=None if row.flow is None else replace(row.flow, held=(), expires_ms=0),
        ).with_extras(
            name_seed=row.name_seed if command.keep_through else 0, started_for=owners.passed_on(context, row)
        ),
    )
    new = load(context, command.new_id)
    assert new is not None, "its row was just stored"
    new.row = stand_in_rows.add_again(context, scratch.claiming(context, new.row, row.scratch), row)
    add_to_index(context, new.row)
    input_frame = readings.input_for_new_run(context, old.sub, command.keep_through + 1, INPUT)
    context.storage.put(t.JOURNAL, new.sub, _INDEX_0, input_frame)
    new.journal_bytes = len(input_frame.raw)
    if command.keep_through:
        _copy_entries(context, old, new, command.keep_through, dict(command.calls))
        if row.standing_work:
            standing_work.add_results(context, new)
        if row.awaits_events:
            waits.register_copied(context, row, new)
        if row.list_bytes:
            list_reads.pin_copied(context, new)
    return new


def _copy_entries(
    context: ApplyContext,
    old: InvocationUpdate,
    new: InvocationUpdate,
    keep_through: int,
    calls: Mapping[int, c.ResolvedCall],
) -> None:
    """Copy the journal entries after the input, and arrange for every copied command to get its result."""
    kept = context.storage.scan(t.JOURNAL, old.sub, _INDEX_1, keep_through)
    hold = context.storage.holder(old.journal_bytes)
    open_commands = append_entries(context, new, (hold(frame) for _, frame in kept))
    for number in _copy_later_results(context, old, new, open_commands, hold):
        del open_commands[number]
    step_records.copy(context, old, new, open_commands)
    for raw in (frame.raw for frame in open_commands.values()):
        command = RULES[HEADER.unpack_from(raw)[0]].message.FromString(raw[HEADER_BYTES:])
        _await_result(context, old, new, command, calls)


def _copy_later_results(
    context: ApplyContext,
    old: InvocationUpdate,
    new: InvocationUpdate,
    open_commands: Iterable[int],
    hold: t.FrameHolder,
) -> list[int]:
    """Copy the results that follow ``keep_through``, in journal order. Return their completion ids."""
    indexes = [(context.storage.get(t.COMPLETED_COMMANDS, old.sub, completion_key(n)), n) for n in open_commands]
    found = sorted((index, number) for index, number in indexes if index is not None)
    for index, number in found:
        frame = context.storage.get(t.JOURNAL, old.sub, index.to_bytes(4, "big"))
        assert frame is not None, "a journal has no gaps"
        if context.format < LONG_RUNS_FORMAT or len(frame.raw) > RAW_BYTES_MAX:  # `notify` replaces an oversized one.
            new.notify(context, completion_key(number), HEADER.unpack_from(frame.raw)[0], frame.raw[HEADER_BYTES:])
        else:
            append_result(context, new, number, hold(frame))
    return [number for _, number in found]


def _await_result(
    context: ApplyContext,
    old: InvocationUpdate,
    new: InvocationUpdate,
    command: Message,
    calls: Mapping[int, c.ResolvedCall],
) -> None:
    """Arrange for a copied command without a result to get one.

    A step is run again by the handler, with its copied record. The other commands that are not handled here always
    complete immediately.
    """
    match command:
        case pb.SleepCommandMessage():
            sleep(context, new, command)
        case pb.CallCommandMessage():
            called = callee_of(context.storage, old.id, command.invocation_id_notification_idx)
            assert called is not None, "each call in a journal has its callee"
            number = command.result_completion_id
            resolved = calls.get(number)
            if resolved is None or resolved.target.type is c.HandlerType.WORKFLOW_RUN:  # A workflow runs once per key.
                sink = c.ResponseSink(new.id, number, MessageType.CALL_COMPLETION, new.row.incarnation)
                context.send(c.Attach(called, sink, wait=True, adopts=True))
            else:
                if cleanup.is_cleanup(context, new.row, command.SerializeToString()):
                    resolved = cleanup.as_cleanup(resolved, command.headers)
                call(context, new, called, command, resolved, is_repeated=context.format >= STABLE_REFERENCES_FORMAT)
        case pb.SignalWorkflowCommandMessage():
            take_signal_as_sent(context, new, command)
        case pb.PublishEventCommandMessage():
            waits.confirm_copied(context, new, command)
        case pb.AttachInvocationCommandMessage():
            attach(context, new, command)
