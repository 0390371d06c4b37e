"""Signals: messages to an invocation, addressed by name or by index (1 cancels; awakeables start at 17).

An invocation that has not started receives its named signals when it starts, and a cancellation ends it immediately. It
has no awakeables yet, so a signal by index must be meant for an earlier invocation with the same id, and is refused.
"""

from __future__ import annotations

from google.protobuf.message import DecodeError
from msgspec.structs import replace

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.machine.ending import left_calls, sharing
from holdfast_partition_processor.machine.gathering import members
from holdfast_partition_processor.machine.invocation import access, lifecycle, set_aside, suspension, workflow_updates
from holdfast_partition_processor.machine.invocation.update import InvocationUpdate, load
from holdfast_partition_processor.machine.journal import last_words
from holdfast_partition_processor.machine.journal.notification import (
    failure_message,
    named_signal_key,
    sent_key,
    signal_key,
)
from holdfast_partition_processor.machine.objects import locks
from holdfast_partition_processor.machine.retention import late_results, unread
from holdfast_partition_processor.machine.stand_ins import forwarding, messages, turns
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.action import Outcome, SuspendAttempt
from holdfast_partition_processor.model.cluster.release import (
    KEPT_CANCELLATIONS_FORMAT,
    LATE_CANCEL_FORMAT,
    SHARED_WORK_FORMAT,
    SIGNAL_RECORDS_FORMAT,
)
from holdfast_partition_processor.model.failures import CANCELLED
from holdfast_partition_processor.model.invocation import Status, Stop
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import SIGNAL_CANCEL, SIGNAL_FIRST_AWAKEABLE, MessageType

SAME_CANCELLATION_MS = 60_000
"""The time within which a deadline and another cancellation count as one."""
CANCEL = pb.Notification(signal_id=SIGNAL_CANCEL, void=pb.Void())


def apply_notify(context: ApplyContext, command: c.NotifySignal) -> None:
    """Deliver a signal: a cancellation, the result of an awakeable, or a named signal."""
    try:
        notification = pb.Notification.FromString(command.notification)
    except DecodeError as error:
        context.reply(command.request, Outcome.INVALID, f"the signal can't be decoded: {error}")
        return
    match notification.WhichOneof("id"):
        case "signal_id" if notification.signal_id == SIGNAL_CANCEL:
            apply_cancel(context, c.Cancel(command.id, command.request, command.namespace))
        case "signal_id":
            _notify(context, command, notification)
        case "signal_name":
            if not _waits_for_its_turn(context, command):
                notify_by_name(context, command, notification)
        case _:
            context.reply(command.request, Outcome.INVALID, "the signal has neither number nor name")


def _notify(context: ApplyContext, command: c.NotifySignal, signal: pb.Notification) -> None:
    """Deliver a signal that is addressed by index. Of the answers to one awakeable, the first that fits counts."""
    key, is_answer = signal_key(signal.signal_id), signal.signal_id >= SIGNAL_FIRST_AWAKEABLE
    update = _recipient(context, command)
    if update is None:
        if is_answer and (ended := access.load_even_if_kept(context, command)) is not None and ended.row.has_started:
            unread.late_answer(context, ended, signal)
            late_results.keep(context, ended, key, command.notification)
        _list_if_unknown(context, command, signal)
        return
    if not update.row.has_started:
        context.reply(command.request, Outcome.NOT_FOUND, "the invocation has not started")
        return
    context.reply(command.request, Outcome.IN_PROGRESS)
    if is_answer and not unread.takes_answer(context, update, signal):
        if set_aside.keep_later_answer(context, update, signal, command.notification):
            lifecycle.save_and_wake(context, update)
        return  # A client that got no response may complete an awakeable twice.
    if is_answer:
        update.note_answer(context)
    update.notify(context, key, MessageType.SIGNAL, command.notification)
    lifecycle.save_and_wake(context, update)


def _waits_for_its_turn(context: ApplyContext, command: c.NotifySignal) -> bool:
    """Queue a named signal behind the stand-ins of its key, if it must wait for any. Return whether it must."""
    if command.run is not None:
        return turns.queue_for_run(context, command)
    row = context.storage.get_invocation(t.sortable_id(command.id))
    if row is None or row.extras is None or row.stand_in is None or row.status is Status.COMPLETED:
        return False
    recipient = access.load_for(context, command)
    return recipient is not None and turns.queue_signal_by_id(context, recipient, command)


def notify_by_name(context: ApplyContext, command: c.NotifySignal, signal: pb.Notification) -> None:
    """Deliver a named signal. A duplicate gets the same reply as the original, even after the invocation ended."""
    sub, sent = t.sortable_id(command.id), sent_key(command.sent_id)
    is_duplicate = command.sent_id and context.storage.get(t.COMPLETED_COMMANDS, sub, sent) is not None
    if is_duplicate and access.load_for(context, command) is not None:
        context.reply(command.request, Outcome.IN_PROGRESS)
        return
    is_told = bool(command.request) or (command.sink is not None and command.sender is None)
    if command.start is not None:
        workflow_updates.start_if_absent(context, command.start, is_answered=is_told)
    if command.sink is not None:
        context.respond(command.sink, value=None, failure=undeliverable(access.load_for(context, command)))
    update = _recipient(context, command)
    if update is None:
        if not (is_told or is_duplicate) and (ended := access.load_even_if_kept(context, command)) is not None:
            unread.late_signal(context, ended.row, signal, command.sent_id)
        _list_if_unknown(context, command, signal)
        return
    if update.row.extras is not None and update.row.forwarded_to:
        forwarding.pass_on(context, update, command)
        return
    context.reply(command.request, Outcome.IN_PROGRESS)
    if update.row.status is Status.INBOXED:
        locks.interrupt(context, update.object)
    if command.sent_id:
        context.storage.put(t.COMPLETED_COMMANDS, sub, sent, update.length)
    update.notify(context, named_signal_key(signal.signal_name), MessageType.SIGNAL, command.notification)
    update.count_signal(context)
    lifecycle.save_and_wake(context, update)


def _list_if_unknown(context: ApplyContext, command: c.NotifySignal, signal: pb.Notification) -> None:
    if command.sender is not None and access.load_even_if_kept(context, command) is None:
        context.send(messages.for_unknown_recipient(command.sender, command.id, signal, context.stamp()))


def undeliverable(run: InvocationUpdate | None) -> c.Failure | None:
    """Return why a workflow key can't receive a signal, or None if it can."""
    if run is None:
        return c.Failure(404, "the workflow key has no run")
    target = run.row.target
    return workflow_updates.run_ended(target) if run.row.status is Status.COMPLETED else None


def apply_cancel(context: ApplyContext, command: c.Cancel) -> None:
    """End an invocation that no app has seen; otherwise append the cancel signal, and wake the handler to see it."""
    update = _recipient(context, command)
    if update is None:
        return
    if update.row.is_waiting_update:
        context.reply(command.request, Outcome.INVALID, workflow_updates.CANNOT_CANCEL)
        return
    if command.caller and _spares_shared_work(context, update, command):
        return
    if update.row.forwarded_to:
        forwarding.pass_on(context, update, command)
        return
    if members.withdraw(context, update.row, CANCELLED):
        context.reply(command.request, Outcome.IN_PROGRESS)
        return
    if lifecycle.is_unseen(context, update.row):
        lifecycle.report_to_trace(context, update, CANCELLED)
        lifecycle.finish(context, update, value=None, failure=CANCELLED)
        context.reply(command.request, Outcome.DONE)
        return
    context.reply(command.request, Outcome.IN_PROGRESS)
    if command.sent_id and context.format >= SIGNAL_RECORDS_FORMAT:
        sent = sent_key(command.sent_id)
        if context.storage.get(t.COMPLETED_COMMANDS, update.sub, sent) is not None:
            return  # It was resent. As a second cancellation, it would interrupt the handler's cleanup.
        context.storage.put(t.COMPLETED_COMMANDS, update.sub, sent, update.length)
    is_from_caller = not command.request
    if not (is_from_caller and update.row.stop is not None and was_just_cancelled(context, update)):
        request_cancel(context, update, CANCEL)


def _spares_shared_work(context: ApplyContext, update: InvocationUpdate, command: c.Cancel) -> bool:
    """Return whether a caller's cancellation does not reach the invocation, and let that caller leave instead."""
    row, caller = update.row, command.caller
    if context.format < SHARED_WORK_FORMAT:
        return False
    if command.reason is c.CancelReason.DETACHED:
        return not sharing.detach(context, update, caller) or bool(row.cancelled_ms)
    if not row.has_key:
        return False
    if not sharing.has_call_by(row, caller):  # It has left, its call was refused, or the key has a later run by now.
        return command.reason is c.CancelReason.INHERITED
    if not sharing.is_wanted(row, besides=caller):
        return False
    if not row.cancelled_ms:  # Otherwise the work is being undone, and the caller's saga must wait for that.
        sharing.leave(context, update, caller, CANCELLED)
    return True


def apply_cancel_by_event(context: ApplyContext, command: c.CancelByEvent) -> None:
    """Cancel an invocation for an event. A second cancellation would interrupt the handler while it undoes its work."""
    update = load(context, command.id)
    if update is None or update.row.status is Status.COMPLETED or not update.row.has_started:
        return
    if (update.row.incarnation, update.row.cancelled_ms) == (command.incarnation, command.cancelled_ms):
        signal = pb.Notification(signal_id=SIGNAL_CANCEL, failure=failure_message(command.cause))
        request_cancel(context, update, signal)


def was_just_cancelled(context: ApplyContext, update: InvocationUpdate) -> bool:
    """Return whether a deadline and a caller's cancellation would have the same cause, and so count as one.

    Caller and callee often have the same deadline. The second signal would interrupt the callee's ``except`` block.
    """
    return update.row.cancelled_ms > 0 and context.now_ms < update.row.cancelled_ms + SAME_CANCELLATION_MS


def request_cancel(context: ApplyContext, update: InvocationUpdate, signal: pb.Notification) -> None:
    """Cancel an invocation that has started, because somebody has asked for that.

    The first request just after its deadline is no second cancellation: whoever sends it may not know of the first."""
    row = update.row
    if row.stop is None and suspension.has_skipped_wait(row):  # Its code would never reach the cancellation.
        update.row = replace(row, stop=Stop(CANCELLED, update.commands, row.attempt, True))
    elif row.stop is not None and context.format >= KEPT_CANCELLATIONS_FORMAT:
        update.row = replace(row, stop=replace(row.stop, was_cancel_requested=True))
    is_first = row.stop is not None and not row.was_cancel_requested and context.format >= LATE_CANCEL_FORMAT
    if is_first and was_just_cancelled(context, update) and row.status is not Status.PAUSED:
        update.save(context, row.status)
    else:
        append_cancel(context, update, signal)


def append_cancel(context: ApplyContext, update: InvocationUpdate, signal: pb.Notification) -> None:
    """Append a cancel signal to the journal of an invocation that has started, and wake the handler to see it."""
    if update.row.status is Status.INVOKED and update.row.pause_requested:
        context.actions.append(SuspendAttempt(update.id, update.row.attempt, wanted=False))
    if not update.row.cancelled_ms:
        last_words.interrupt(context, update)
    if context.format >= SIGNAL_RECORDS_FORMAT:
        update.row = replace(update.row, cancelled_ms=context.now_ms)
    update.notify(context, signal_key(SIGNAL_CANCEL), MessageType.SIGNAL, signal.SerializeToString())
    left_calls.cancel_all(context, update)
    if update.row.status in (Status.BACKING_OFF, Status.PAUSED):
        lifecycle.retry_now(context, update)
    else:
        update.row = replace(update.row, pause_requested=False)  # A cancellation overrides a pause.
        lifecycle.save_and_wake(context, update)


def _recipient(context: ApplyContext, command: c.NotifySignal | c.Cancel) -> InvocationUpdate | None:
    """Load the addressed invocation. If it is missing or completed, reply accordingly and return None."""
    update = access.load_for(context, command)
    if update is None:
        context.reply(command.request, Outcome.NOT_FOUND)
    elif update.row.status is Status.COMPLETED:
        context.reply(command.request, Outcome.ALREADY_COMPLETED)
        return None
    return update
