"""What an attempt sent, and how it ended.

Only the current attempt of the current incarnation counts: whatever an aborted attempt or an earlier leader's endpoint
still sends finds another number in the row.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from holdfast_partition_processor.machine import (
    attributes,
    checkpoint,
    lifecycle,
    logged,
    step_failures,
    step_limits,
    streams,
    virtual_object,
)
from holdfast_partition_processor.machine.entries import apply_command, apply_proposal
from holdfast_partition_processor.machine.frames import validate
from holdfast_partition_processor.machine.live import Live, load
from holdfast_partition_processor.machine.notification import failure_of
from holdfast_partition_processor.machine.turn import Turn
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.action import AbortAttempt, EffectsStored
from holdfast_partition_processor.model.frame_body import InvalidFrame
from holdfast_partition_processor.model.invocation import LastFailure, Status, Waiting
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.framing import HEADER_BYTES, MessageType

PROTOCOL_VIOLATION = 571
_LOG = int(MessageType.LOG)
_INVOKED = Status.INVOKED
REFUSED_RETRY_MS = 1_000
REFUSED_RETRY_MS_MAX = 60_000
"""Apply can't ask the service's retry policy. It is asked for all that the leader finds wrong, which is nearly all."""

_AFTER = {c.Retry: Status.BACKING_OFF, c.Pause: Status.PAUSED, c.GiveUp: Status.COMPLETED}


def apply_effects(turn: Turn, command: c.Effects) -> None:
    live = _current(turn, command)
    if live is None and command.interruptions is not None:
        return  # The attempt that replaces a speculative one has the same number, and must not get its credit.
    size = 0
    for frame in command.frames:
        size += HEADER_BYTES + len(frame.body)
    turn.actions.append(EffectsStored(command.id, command.attempt, size))
    if live is None:
        return
    try:
        for frame in command.frames:
            if type(frame) is c.ParsedFrame:
                message = frame.message
            else:
                message = None if frame.type == _LOG else validate(frame.type, frame.body, live.row.target.type)
            if _FRAMES.get(frame.type, apply_command)(turn, live, frame, message):
                return
    except InvalidFrame as error:
        _refuse(turn, live, str(error))
        return
    live.save(turn, _INVOKED)


def _current(turn: Turn, command: c.Effects | c.AttemptFailed) -> Live | None:
    live = load(turn, command.id)
    if live is None:
        return None
    row = live.row
    count = command.interruptions
    if count is not None and not virtual_object.accepts_speculation(turn, live.object, live.id, count):
        return None
    if row.status is not _INVOKED or row.attempt != command.attempt:
        return None
    if command.incarnation and command.incarnation != row.incarnation:
        return None
    if command.deployment and (not row.deployment or row.commands == 1):  # what did nothing yet may move
        live.deployment = command.deployment
        if command.protocol != row.protocol:
            live.row = replace(row, protocol=command.protocol)
    return live


def _end_frame(turn: Turn, live: Live, frame: c.StoredFrame, message: pb.EndMessage) -> bool:
    if live.row.protocol and any(isinstance(sent, c.Cancel) for sent in turn.queue):
        # An invocation that it cancelled may be the next for its object, and must not start: cancel that one first.
        live.save(turn, _INVOKED)
        turn.queue.append(c.Effects(live.id, live.row.attempt, (frame,), incarnation=live.row.incarnation))
    else:
        _end(turn, live)
    return True


def _suspension(turn: Turn, live: Live, frame: c.StoredFrame, message: Waiting) -> bool:
    lifecycle.suspend(turn, live, message)
    return True


def _checkpoint(turn: Turn, live: Live, frame: c.StoredFrame, message: ep.Checkpoint) -> bool:
    checkpoint.begin_anew(turn, live, message)
    return True


def _proposal(turn: Turn, live: Live, frame: c.StoredFrame, message: pb.ProposeRunCompletionMessage) -> None:
    apply_proposal(turn, live, message)
    if live.steps:
        step_limits.leave(turn, live, message.result_completion_id)
    if live.row.failed_steps:
        step_failures.forget(turn, live, message.result_completion_id)


def _step_limit(turn: Turn, live: Live, frame: c.StoredFrame, message: ep.StepLimit) -> None:
    step_limits.ask(turn, live, message, None if frame.resolved is None else frame.resolved.flow)


def _attributes(turn: Turn, live: Live, frame: c.StoredFrame, message: pb.SetAttributesCommandMessage) -> None:
    attributes.set_attributes(turn, live, message)
    live.append_command(turn, frame.type, frame.body)


_FRAMES: dict[int, Callable[[Turn, Live, c.StoredFrame, Any], bool | None]] = {
    MessageType.END: _end_frame,
    MessageType.SUSPENSION: _suspension,
    MessageType.CHECKPOINT: _checkpoint,
    MessageType.PROPOSE_RUN_COMPLETION: _proposal,
    MessageType.STEP_LIMIT: _step_limit,
    MessageType.SET_ATTRIBUTES: _attributes,
    MessageType.STEP_REPORT: lambda turn, live, frame, message: step_failures.apply_report(turn, live, message),
    MessageType.ITEMS: lambda turn, live, frame, message: streams.emit(turn, live, message),
    MessageType.LOG: lambda turn, live, frame, message: logged.keep(turn, live, frame.body),
}
"""How frames other than plain commands are applied. A function returns True if its frame ends the attempt. If it raises
InvalidFrame, it has stored nothing of the frame."""


def _end(turn: Turn, live: Live) -> None:
    """The result is the last Output, which came with this End or in an earlier record."""
    message = live.output
    if message is None:
        if live.output_index == 0:
            raise InvalidFrame("End: there was no Output before it")
        stored = turn.storage.get(t.JOURNAL, live.sub, live.output_index.to_bytes(4, "big"))
        assert stored is not None, "a journal has no gaps"
        message = pb.OutputCommandMessage.FromString(stored.raw[HEADER_BYTES:])
    if message.WhichOneof("result") == "failure":
        lifecycle.finish(turn, live, None, failure_of(message.failure), by_end=True)
    else:
        lifecycle.finish(turn, live, message.value.content, None, by_end=True)


def _refuse(turn: Turn, live: Live, problem: str) -> None:
    """A frame that can't be applied came through all the same. What came before it counts; the attempt fails."""
    failure = c.Failure(PROTOCOL_VIOLATION, f"the endpoint sent a frame that can't be applied: {problem}")
    delay_ms = min(REFUSED_RETRY_MS << min(live.retry_count, 16), REFUSED_RETRY_MS_MAX)
    turn.actions.append(AbortAttempt(live.id))
    if live.row.target.type is c.HandlerType.EXCLUSIVE:
        virtual_object.interrupt(turn, live.object)
    live.record(turn, Status.BACKING_OFF, failure)
    lifecycle.back_off(turn, live, LastFailure(failure, turn.now_ms), turn.now_ms + delay_ms)


def apply_attempt_failed(turn: Turn, command: c.AttemptFailed) -> None:
    live = _current(turn, command)
    if live is None:
        return
    last = LastFailure(command.failure, turn.now_ms, command.related_index, command.related_name, command.related_type)
    then = _AFTER[type(command.then)]
    if live.row.pause_asked and then is Status.BACKING_OFF:
        then = Status.PAUSED
    live.record(turn, then, command.failure)
    match command.then:
        case c.Retry(at_ms=at_ms):
            reached, limited, detached = command.reached, command.limited, command.detached
            if reached and live.row.failed_steps:
                step_failures.count_crash(live, command.waiting_steps)
            lifecycle.back_off(turn, live, last, at_ms, reached=reached, limited=limited, detached=detached)
        case c.Pause():
            lifecycle.pause(turn, live, last)
        case c.GiveUp():
            live.row = replace(live.row, last_failure=last)
            lifecycle.finish(turn, live, None, command.failure)
