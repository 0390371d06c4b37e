"""Applies the frames that an attempt sent, and the failure of an attempt.

Only the current attempt of the current incarnation counts. Late frames of an aborted attempt, or of an earlier leader's
endpoint, carry another number than the row and are ignored.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.machine.ending import left_threads, stopping
from holdfast_partition_processor.machine.events import waits
from holdfast_partition_processor.machine.gathering import batches
from holdfast_partition_processor.machine.invocation import (
    attributes,
    checkpoint,
    lifecycle,
    step_failures,
    suspects,
    suspension,
)
from holdfast_partition_processor.machine.invocation.update import InvocationUpdate, load
from holdfast_partition_processor.machine.journal import (
    invalid_commands,
    last_words,
    log_lines,
    plain_commands,
    step_records,
    streams,
)
from holdfast_partition_processor.machine.journal.commands import (
    COMMAND_EFFECTS,
    apply_call,
    apply_proposal,
    complete_promise,
    signal_workflow,
)
from holdfast_partition_processor.machine.journal.validation import (
    RECURRING,
    RECURRING_BYTES_MAX,
    RULES,
    parse_recurring,
    validate,
)
from holdfast_partition_processor.machine.limits import holds, reservations, step_permits
from holdfast_partition_processor.machine.objects import locks
from holdfast_partition_processor.machine.retention import scratch, unread
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.action import AbortAttempt, EffectsStored
from holdfast_partition_processor.model.cluster.release import (
    ENDINGS_FORMAT,
    FRAME_FORMATS,
    INVALID_COMMANDS_FORMAT,
    LEFT_THREADS_FORMAT,
)
from holdfast_partition_processor.model.failures import CANCELLED
from holdfast_partition_processor.model.frame_body import InvalidFrame, decode
from holdfast_partition_processor.model.invocation import OWN_PROTOCOL, LastFailure, Status, Waiting
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import HEADER_BYTES, MessageType
from holdfast_proto.journal.journal_commands import CALLS

PROTOCOL_VIOLATION = 571
_LOG = int(MessageType.LOG)
_INVOKED = Status.INVOKED
REFUSED_RETRY_MS = 1_000
REFUSED_RETRY_MS_MAX = 60_000
"""The back-off after `apply` refuses a frame. It can't read the service's retry policy, but the leader, which can,
rejects nearly all invalid frames first.
"""

_AFTER = {c.Retry: Status.BACKING_OFF, c.Pause: Status.PAUSED, c.GiveUp: Status.COMPLETED, c.Unwind: Status.INVOKED}


def apply_effects(context: ApplyContext, command: c.Effects) -> None:
    """Apply an attempt's frames in order, until one ends the attempt or is invalid, and return their credit."""
    update = _current(context, command)
    if update is None and command.interruptions is not None:
        return  # The attempt that replaces a speculative one has the same number, and must not get its credit.
    size = 0
    for frame in command.frames:
        size += HEADER_BYTES + len(frame.body)
    context.actions.append(EffectsStored(command.id, command.attempt, size))
    if update is None:
        return
    try:
        for frame in command.frames:
            code = frame.type
            refusal = None if frame.resolved is None else frame.resolved.refusal
            if refusal is not None and context.format >= INVALID_COMMANDS_FORMAT:
                if code in invalid_commands.OUTCOMES:
                    invalid_commands.record(context, update, frame, refusal)
                    continue
                if code in CALLS:  # It may not pass validation.
                    call: Any = decode(RULES[code].message, RULES[code].name, frame.body)
                    apply_call(context, update, frame, call)
                    continue
                if code == MessageType.SUSPENSION:
                    _pause(context, update, refusal)  # Each retry would send it again.
                    return
            if type(frame) is c.ParsedFrame:
                message = frame.message
            elif code in RECURRING and len(frame.body) <= RECURRING_BYTES_MAX:
                message = parse_recurring(code, frame.body, update.row.target.type).message
            else:
                message = None if code == _LOG else validate(code, frame.body, update.row.target.type)
            if code in COMMAND_EFFECTS:
                update.append_command(context, code, frame.body)
                effect = COMMAND_EFFECTS[code]
                if effect is not None:
                    effect(context, update, message)
            elif _FRAMES[code](context, update, frame, message):
                return
    except attributes.TooManyAttributes as error:  # Before `INVALID_COMMANDS_FORMAT`.
        _pause(context, update, c.Failure(PROTOCOL_VIOLATION, str(error)))
        return
    except InvalidFrame as error:
        _refuse(context, update, str(error))
        return
    update.save(context, _INVOKED)


def _current(context: ApplyContext, command: c.Effects | c.AttemptFailed) -> InvocationUpdate | None:
    """Load the invocation and pin its deployment. Return None unless the command is from its current attempt."""
    update = load(context, command.id)
    if update is None:
        return None
    row = update.row
    count = command.interruptions
    if count is not None and not locks.accepts_speculation(context, update.object, update.id, count):
        return None
    if row.status is not _INVOKED or row.attempt != command.attempt:
        return None
    if command.incarnation and command.incarnation != row.incarnation:
        return None
    if command.deployment and (not row.deployment or row.commands == 1):  # Without progress, it may move.
        update.deployment = command.deployment
        if command.protocol != row.protocol:
            update.row = replace(row, protocol=command.protocol)
    return update


def _end_frame(context: ApplyContext, update: InvocationUpdate, frame: c.StoredFrame, message: pb.EndMessage) -> bool:
    if update.row.pause_requested and _pause_for_write(context, update):
        return True
    if update.row.protocol != OWN_PROTOCOL and any(isinstance(sent, c.Cancel) for sent in context.queue):
        # An invocation that it cancelled may be the next for its object, and must not start: cancel that one first.
        update.save(context, _INVOKED)
        context.queue.append(c.Effects(update.id, update.row.attempt, (frame,), incarnation=update.row.incarnation))
    else:
        _end(context, update)
    return True


def _suspension(context: ApplyContext, update: InvocationUpdate, frame: c.StoredFrame, message: Waiting) -> bool:
    if not _pause_for_write(context, update):
        lifecycle.suspend(context, update, message)
    return True


def _checkpoint(context: ApplyContext, update: InvocationUpdate, frame: c.StoredFrame, message: ep.Checkpoint) -> bool:
    if _pause_for_write(context, update):
        return True
    if not message.left_out:
        checkpoint.apply_checkpoint(context, update, message)
    elif (rest := batches.leave_out(context, update.id, frozenset(message.left_out))) is not None:
        checkpoint.apply_checkpoint(context, update, ep.Checkpoint(input=rest, awakeables=update.row.awakeables))
    else:
        lifecycle.finish(context, update, value=None, failure=batches.NO_VALID_ITEM)
    return True


def _pause_for_write(context: ApplyContext, update: InvocationUpdate) -> bool:
    """Pause at the end of an attempt that has made an invalid write. Return whether it has made one."""
    if (reason := invalid_commands.reason_to_pause(update.row)) is None:
        return False
    update.row = replace(update.row, pause_requested=False)  # An error has paused it, and not an operator.
    _pause(context, update, reason)
    return True


def _step_limit(context: ApplyContext, update: InvocationUpdate, frame: c.StoredFrame, message: ep.StepLimit) -> None:
    if message.thread_runs or message.unused:
        word = t.LastWord.THREAD_RAN_ON if message.thread_runs else t.LastWord.WAITING
        last_words.note(context, update, message.step, word)
    flow, thread = (None, None) if frame.resolved is None else (frame.resolved.flow, frame.resolved.thread)
    if thread is not None and context.format >= LEFT_THREADS_FORMAT:
        left_threads.record(context, update, message, thread)
        if not thread.has_permits:
            return
    step_permits.apply_step_limit(context, update, message, flow)


def _attributes(
    context: ApplyContext, update: InvocationUpdate, frame: c.StoredFrame, message: pb.SetAttributesCommandMessage
) -> None:
    try:
        attributes.set_attributes(context, update, message)
    except attributes.TooManyAttributes as error:
        if context.format < INVALID_COMMANDS_FORMAT:
            raise
        invalid_commands.record(context, update, frame, c.Failure(invalid_commands.CODE, str(error)))
    else:
        update.append_command(context, frame.type, frame.body)


_FRAMES: dict[int, Callable[[ApplyContext, InvocationUpdate, c.StoredFrame, Any], bool | None]] = {
    MessageType.END: _end_frame,
    MessageType.SUSPENSION: _suspension,
    MessageType.CHECKPOINT: _checkpoint,
    **dict.fromkeys(CALLS, apply_call),
    MessageType.PROPOSE_RUN_COMPLETION: apply_proposal,
    MessageType.STEP_LIMIT: _step_limit,
    MessageType.ACQUIRE_PERMIT: holds.acquire,
    MessageType.COMPLETE_PROMISE: complete_promise,
    MessageType.PUBLISH_EVENT: waits.publish,
    MessageType.AWAIT_EVENT: waits.await_event,
    MessageType.SIGNAL_WORKFLOW: signal_workflow,
    MessageType.SET_ATTRIBUTES: _attributes,
    MessageType.USE_SCRATCH: scratch.use,
    MessageType.STEP_REPORT: lambda context, update, _, report: step_failures.apply_step_report(
        context, update, report
    ),
    MessageType.STEP_START: lambda context, update, _, message: step_records.apply_start(context, update, message),
    MessageType.STEP_PROGRESS: lambda context, update, _, message: step_records.apply_progress(
        context, update, message
    ),
    MessageType.STEP_SETTLEMENT: lambda context, update, _, message: step_permits.settle(context, update, message),
    MessageType.ITEMS: lambda context, update, frame, message: streams.emit(context, update, message),
    MessageType.LOG: lambda context, update, frame, message: log_lines.store(context, update, frame.body),
}
"""How frames other than plain commands are applied. A function returns True if its frame ends the attempt. If it raises
InvalidFrame, it has stored nothing of the frame."""
assert {*_FRAMES, *COMMAND_EFFECTS} == FRAME_FORMATS.keys(), "every frame is applied"


def _end(context: ApplyContext, update: InvocationUpdate) -> None:
    """Complete the invocation with its last Output, from this command or an earlier one."""
    output = update.output
    if output is None:
        if update.output_index == 0:
            raise InvalidFrame("End: there was no Output before it")
        stored = context.storage.get(t.JOURNAL, update.sub, update.output_index.to_bytes(4, "big"))
        assert stored is not None, "a journal has no gaps"
        output = plain_commands.output(pb.OutputCommandMessage.FromString(stored.raw[HEADER_BYTES:]))
    if update.row.signals or (update.row.extras is not None and update.row.extras.has_answers):
        unread.after_output(context, update, has_failed=output.failure is not None)
    if update.row.has_step_records and not update.row.cancelled_ms:  # A cancellation has ended the retries.
        last_words.interrupt(context, update)
    lifecycle.finish(context, update, output.value, output.failure, by_end=True, standing=output.standing_work)


def _refuse(context: ApplyContext, update: InvocationUpdate, problem: str) -> None:
    """Fail the attempt because of an invalid frame that the leader let through. Earlier frames remain applied."""
    delay_ms = min(REFUSED_RETRY_MS << min(update.retry_count, 16), REFUSED_RETRY_MS_MAX)
    failure = c.Failure(PROTOCOL_VIOLATION, f"the endpoint sent a frame that can't be applied: {problem}")
    lifecycle.back_off(context, update, _abort(context, update, failure, Status.BACKING_OFF), context.now_ms + delay_ms)


def _pause(context: ApplyContext, update: InvocationUpdate, failure: c.Failure) -> None:
    lifecycle.pause(context, update, _abort(context, update, failure, Status.PAUSED))


def _abort(context: ApplyContext, update: InvocationUpdate, failure: c.Failure, then: Status) -> LastFailure:
    """End the running attempt, and record its failure."""
    context.actions.append(AbortAttempt(update.id))
    last_words.interrupt(context, update)
    if update.row.target.type is c.HandlerType.EXCLUSIVE:
        locks.interrupt(context, update.object)
    update.record(context, then, failure)
    return LastFailure(failure, context.now_ms)


def apply_attempt_failed(context: ApplyContext, command: c.AttemptFailed) -> None:
    """Record the failure, and then retry, pause or complete the invocation, as the leader decided."""
    update = _current(context, command)
    if update is None:
        return
    lifecycle.note_detached_steps(update, command.steps_may_run)
    last_words.note_failed_attempt(context, update, command)
    if command.awaited_signals:
        suspension.note_awaited(context, update, command.awaited_signals, command.awaited_by)
    if command.refunds_start:
        update.row = reservations.refund(context, update.row)
    if command.suspension and isinstance(command.then, c.Retry):  # The steps' failures are recorded already.
        try:
            lifecycle.suspend_until_retry(context, update, suspension.parse(command.suspension), command.then.at_ms)
        except InvalidFrame as error:
            _refuse(context, update, str(error))
        return
    last = LastFailure(
        command.failure, context.now_ms, command.related_index, command.related_name, command.related_type
    )
    if command.crash is not None:
        suspects.record_crash(context, update, command.crash)
    then = _AFTER[type(command.then)]
    if update.row.pause_requested and then is Status.BACKING_OFF:
        then = Status.PAUSED
    if stopping.is_hopeless(update, command):
        update.record(context, Status.COMPLETED, command.failure)
        stopping.abandon(context, update, last)
        return
    if update.row.cancelled_ms and lifecycle.is_unseen(context, update.row, attempt_was_unsent=not command.reached):
        update.record(context, Status.COMPLETED, CANCELLED)
        lifecycle.finish(context, update, value=None, failure=CANCELLED, attempt_was_unsent=True)
        return
    update.record(context, then, command.failure)
    match command.then:
        case c.Retry(at_ms=at_ms):
            reached, limited, detached = command.reached, command.limited, command.detached
            if reached and update.row.failed_steps and (command.crash is None or command.crash.was_only_attempt):
                step_failures.count_crash(context, update, command.waiting_steps)
            lifecycle.back_off(
                context,
                update,
                last,
                at_ms,
                reached=reached,
                limited=limited,
                detached=detached,
                awaits_app=command.awaits_app,
                is_in_ramp=command.is_in_ramp,
            )
        case c.Pause():
            lifecycle.pause(context, update, last)
        case c.GiveUp(stacktrace=stacktrace) if update.row.stop is None:
            if stacktrace and context.format >= ENDINGS_FORMAT:
                last = replace(last, failure=replace(last.failure, metadata=(("stacktrace", stacktrace),)))
            update.row = replace(update.row, last_failure=last)
            lifecycle.finish(context, update, value=None, failure=command.failure)
        case c.Unwind() | c.GiveUp():
            stopping.unwind(context, update, last)
