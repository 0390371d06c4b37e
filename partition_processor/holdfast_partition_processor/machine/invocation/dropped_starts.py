"""Dropped starts: calls that have started nothing because their key was in use, although their work is not done.

A sender that can be told gets an error. For any other, the row that *holds* the key records the time, and the leader
reports it; see `leader.tracking.dropped_starts`. Whatever runs the work again or purges it replaces or deletes that
row, which ends the report. So nothing needs a limit or a timer of its own.
"""

from __future__ import annotations

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.machine.gathering.members import was_superseded
from holdfast_partition_processor.machine.invocation.update import InvocationUpdate
from holdfast_partition_processor.machine.retention import original_input
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model.action import StallChanged
from holdfast_partition_processor.model.cluster.release import DROPPED_STARTS_FORMAT
from holdfast_partition_processor.model.features.event import SUBSCRIBER_CALLED
from holdfast_partition_processor.model.invocation import Invocation


def has_failed(holder: Invocation) -> bool:
    """Return whether it has failed, or was cancelled or killed. If it was superseded, a newer call does its work."""
    return holder.failure is not None and not was_superseded(holder, holder.failure)


def is_answered(call: c.Invoke) -> bool:
    """Return whether the sender of a call learns that the holder of its key has failed. A publisher does not."""
    return call.reports_failure or (call.sink is not None and call.sink.notification != SUBSCRIBER_CALLED)


def is_refused(context: ApplyContext, holder: Invocation, call: c.Invoke) -> bool:
    """Return whether the client of a call gets an error because the holder has failed."""
    return call.reports_failure and has_failed(holder) and context.format >= DROPPED_STARTS_FORMAT


def note_call(context: ApplyContext, holder: InvocationUpdate, call: c.Invoke) -> None:
    """Record a call whose key names failed work, unless its sender is told, or a restart only repeats it."""
    if not has_failed(holder.row) or is_answered(call) or call.is_repeated:
        return
    may_get_422 = call.request and call.idempotency_key is not None
    if not (may_get_422 and original_input.differs_by_value(context.storage, holder.row, call)):
        record(context, holder)


def record(context: ApplyContext, holder: InvocationUpdate) -> None:
    """Mark the row of a completed invocation. Only the first dropped start costs a write."""
    if context.format >= DROPPED_STARTS_FORMAT and not holder.row.dropped_start_ms:
        _store(context, holder, context.now_ms)
        context.actions.append(StallChanged(holder.row))


def clear(context: ApplyContext, holder: InvocationUpdate) -> None:
    """Remove the mark, because the work runs again under another id."""
    if holder.row.dropped_start_ms:
        _store(context, holder, 0)


def _store(context: ApplyContext, holder: InvocationUpdate, at_ms: int) -> None:
    holder.row = holder.row.with_extras(dropped_start_ms=at_ms)
    context.storage.put_invocation(holder.sub, holder.row)
