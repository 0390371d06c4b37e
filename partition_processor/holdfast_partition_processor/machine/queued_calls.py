"""Finds out whether a permit holder waits for a call that is itself queued under a limit.

Such a holder may be the reason why the call can't start. The search follows the wait-for graph by messages, since the
invocations may be in any partition::

    holder ── calls ──▶ callee, in an inbox ── waits for ──▶ holder of the object, LIMITED
       ▲                                                        │
       └─────────────────────── QueuedCallFound ────────────────┘

The holder is then asked to suspend, which releases its permits. A holder whose calls are running keeps its permits.
"""

from __future__ import annotations

from holdfast_partition_processor.machine import virtual_object
from holdfast_partition_processor.machine.frames import attached_id
from holdfast_partition_processor.machine.live import Live, load
from holdfast_partition_processor.machine.records import callee_of
from holdfast_partition_processor.machine.turn import Turn
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.action import YieldPermits
from holdfast_partition_processor.model.invocation import Status
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.framing import HEADER, HEADER_BYTES, MessageType


def apply_find(turn: Turn, command: c.FindQueuedCall) -> None:
    live = load(turn, command.id)
    if live is None or live.row.status is Status.COMPLETED:
        return
    if live.row.status is Status.LIMITED or any(step.waits_since_ms for step in live.steps):
        turn.send(c.QueuedCallFound(command.holder, command.attempt))
        return
    budget = min(command.budget, c.SEARCH_BUDGET_MAX)
    awaited = _awaited(turn, live)[:budget] if budget > 0 else []
    for invocation_id in awaited:
        turn.send(c.FindQueuedCall(invocation_id, command.holder, command.attempt, budget // len(awaited) - 1))


def apply_found(turn: Turn, command: c.QueuedCallFound) -> None:
    turn.actions.append(YieldPermits(command.id, command.attempt))


def _awaited(turn: Turn, live: Live) -> list[bytes]:
    """Return the invocations that ``live`` waits for."""
    if live.row.status is Status.INBOXED:
        found = [virtual_object.holder(turn, live.row.target)]
    else:
        found = [_awaited_by(turn, live, frame.raw) for _, frame in list(turn.storage.scan(t.JOURNAL, live.sub))]
    return [invocation_id for invocation_id in found if invocation_id]


def _awaited_by(turn: Turn, live: Live, frame: bytes) -> bytes | None:
    code = HEADER.unpack_from(frame)[0]
    if code == MessageType.CALL:
        call = pb.CallCommandMessage.FromString(frame[HEADER_BYTES:])
        if not live.is_completed(turn, call.result_completion_id):
            return callee_of(turn.storage, live.id, call.invocation_id_notification_idx)
    elif code == MessageType.ATTACH_INVOCATION:
        attach = pb.AttachInvocationCommandMessage.FromString(frame[HEADER_BYTES:])
        if not live.is_completed(turn, attach.result_completion_id):
            return attached_id("AttachInvocation", attach)
    return None
