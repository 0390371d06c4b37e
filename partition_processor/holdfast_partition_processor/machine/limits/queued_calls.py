"""Finds out whether a permit holder waits for a call that is itself queued under a limit.

Such a holder may be the reason why the call can't start. The search follows the wait-for graph by messages, since the
invocations may be in any partition::

    holder ── calls ──▶ callee, in an inbox ── waits for ──▶ holder of the object, LIMITED
       ▲                                                        │
       └─────────────────────── QueuedCallFound ────────────────┘

The holder is then asked to suspend, which releases its permits. A holder whose calls are running keeps its permits.
"""

from __future__ import annotations

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.machine.invocation.queries import callee_of
from holdfast_partition_processor.machine.invocation.update import InvocationUpdate, load
from holdfast_partition_processor.machine.journal.validation import attached_id
from holdfast_partition_processor.machine.objects import locks
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.action import YieldPermits
from holdfast_partition_processor.model.ids import workflow_id
from holdfast_partition_processor.model.invocation import Status
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import HEADER, HEADER_BYTES, MessageType


def apply_find_queued_call(context: ApplyContext, command: c.FindQueuedCall) -> None:
    """Report to the holder if this invocation waits for a permit; otherwise search those that it waits for."""
    update = load(context, command.id)
    if update is None or update.row.status is Status.COMPLETED:
        return
    awaits_hold = any(hold.is_waiting for hold in update.row.holds)
    # The run that a gathered call waits for may be queued, or may not exist yet.
    is_queued = update.row.status is Status.LIMITED or update.row.is_gathered
    if is_queued or awaits_hold or any(step.waits_since_ms for step in update.steps):
        context.send(c.QueuedCallFound(command.holder, command.attempt))
        return
    budget = min(command.budget, c.SEARCH_BUDGET_MAX)
    awaited = _awaited(context, update)[:budget] if budget > 0 else []
    for invocation_id in awaited:
        context.send(c.FindQueuedCall(invocation_id, command.holder, command.attempt, budget // len(awaited) - 1))


def apply_queued_call_found(context: ApplyContext, command: c.QueuedCallFound) -> None:
    """Ask the holder's attempt to suspend, so that it releases its permits."""
    context.actions.append(YieldPermits(command.id, command.attempt))


def _awaited(context: ApplyContext, update: InvocationUpdate) -> list[bytes]:
    """Return the invocations that ``update`` waits for."""
    found: list[bytes | None]
    if update.row.is_waiting_update:
        found = [workflow_id(update.row.target.service, update.row.target.key or "")]
    elif update.row.status is Status.INBOXED:
        found = [locks.holder(context, update.row.target)]
    else:
        found = [
            _awaited_by(context, update, frame.raw) for _, frame in list(context.storage.scan(t.JOURNAL, update.sub))
        ]
    return [invocation_id for invocation_id in found if invocation_id]


def _awaited_by(context: ApplyContext, update: InvocationUpdate, frame: bytes) -> bytes | None:
    """Return the invocation that a journal frame calls or attaches to, or None if it awaits no result."""
    code = HEADER.unpack_from(frame)[0]
    if code == MessageType.CALL:
        call = pb.CallCommandMessage.FromString(frame[HEADER_BYTES:])
        if not update.is_completed(context, call.result_completion_id):
            return callee_of(context.storage, update.id, call.invocation_id_notification_idx)
    elif code == MessageType.ATTACH_INVOCATION:
        attach = pb.AttachInvocationCommandMessage.FromString(frame[HEADER_BYTES:])
        if not update.is_completed(context, attach.result_completion_id):
            return attached_id("AttachInvocation", attach, update.row.target.namespace)
    return None
