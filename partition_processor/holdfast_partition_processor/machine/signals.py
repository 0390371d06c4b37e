"""Signals: what others tell an invocation that runs. By number (1 cancels, from 17 on awakeables) or by name.

One that has not started gets those by name when it starts. It has made no awakeables yet, so whoever completes one
means an earlier invocation with the same id; and a cancellation ends it at once.
"""

from __future__ import annotations

from google.protobuf.message import DecodeError

from holdfast_partition_processor.machine import lifecycle, virtual_object
from holdfast_partition_processor.machine.live import Live, load
from holdfast_partition_processor.machine.notification import named_signal_key, sent_key, signal_key
from holdfast_partition_processor.machine.turn import Turn
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.action import Outcome, SuspendAttempt
from holdfast_partition_processor.model.invocation import Status
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.framing import SIGNAL_CANCEL, SIGNAL_FIRST_AWAKEABLE, MessageType

_CANCEL = pb.Notification(signal_id=SIGNAL_CANCEL, void=pb.Void()).SerializeToString()


def apply_notify(turn: Turn, command: c.NotifySignal) -> None:
    try:
        notification = pb.Notification.FromString(command.notification)
    except DecodeError as error:
        turn.reply(command.request, Outcome.INVALID, f"the signal can't be decoded: {error}")
        return
    match notification.WhichOneof("id"):
        case "signal_id" if notification.signal_id == SIGNAL_CANCEL:
            apply_cancel(turn, c.Cancel(command.id, command.request))
        case "signal_id":
            index = notification.signal_id
            _notify(turn, command, signal_key(index), only_once=index >= SIGNAL_FIRST_AWAKEABLE)
        case "signal_name":
            _notify_by_name(turn, command, notification.signal_name)
        case _:
            turn.reply(command.request, Outcome.INVALID, "the signal has neither number nor name")


def _notify(turn: Turn, command: c.NotifySignal, key: bytes, only_once: bool) -> None:
    live = _recipient(turn, command)
    if live is None:
        return
    if not live.row.has_begun:
        turn.reply(command.request, Outcome.NOT_FOUND, "the invocation has not started")
        return
    turn.reply(command.request, Outcome.APPENDED)
    if only_once and turn.storage.get(t.COMPLETED_COMMANDS, live.sub, key) is not None:
        return  # whoever completes an awakeable may do so twice, for want of an answer; the first counts
    live.notify(turn, key, MessageType.SIGNAL, command.notification)
    lifecycle.settle(turn, live)


def _notify_by_name(turn: Turn, command: c.NotifySignal, name: str) -> None:
    """Each counts, unless it is the same one again, for want of an answer: that is answered as before, also when the
    invocation has ended since."""
    sub, sent = t.sortable_id(command.id), sent_key(command.sent_id)
    if command.sent_id and turn.storage.get(t.COMPLETED_COMMANDS, sub, sent) is not None:
        turn.reply(command.request, Outcome.APPENDED)
        return
    live = _recipient(turn, command)
    if live is None:
        return
    turn.reply(command.request, Outcome.APPENDED)
    if live.row.status is Status.INBOXED:
        virtual_object.interrupt(turn, live.object)
    if command.sent_id:
        turn.storage.put(t.COMPLETED_COMMANDS, sub, sent, live.length)
    live.notify(turn, named_signal_key(name), MessageType.SIGNAL, command.notification)
    lifecycle.settle(turn, live)


def apply_cancel(turn: Turn, command: c.Cancel) -> None:
    live = _recipient(turn, command)
    if live is None:
        return
    if not live.row.has_begun:
        lifecycle.tell_trace(turn, live, lifecycle.CANCELLED)
        lifecycle.finish(turn, live, None, lifecycle.CANCELLED)
        turn.reply(command.request, Outcome.DONE)
        return
    turn.reply(command.request, Outcome.APPENDED)
    if live.row.status is Status.INVOKED and live.row.pause_asked:
        turn.actions.append(SuspendAttempt(live.id, live.row.attempt, wanted=False))
    live.notify(turn, signal_key(SIGNAL_CANCEL), MessageType.SIGNAL, _CANCEL)
    if live.row.status in (Status.BACKING_OFF, Status.PAUSED):
        lifecycle.retry_now(turn, live)
    else:
        lifecycle.settle(turn, live, pause_asked=False)  # what is to end must go on for that


def _recipient(turn: Turn, command: c.NotifySignal | c.Cancel) -> Live | None:
    """None when it is gone or done, which is then replied."""
    live = load(turn, command.id)
    if live is None:
        turn.reply(command.request, Outcome.NOT_FOUND)
    elif live.row.status is Status.COMPLETED:
        turn.reply(command.request, Outcome.ALREADY_COMPLETED)
        return None
    return live
