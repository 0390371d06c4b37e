"""Carries out the timers that are due. `TimerKind` lists them."""

from __future__ import annotations

from holdfast_partition_processor.machine import shared_results
from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.machine.ending import stopping, thread_ends
from holdfast_partition_processor.machine.events import topics
from holdfast_partition_processor.machine.gathering import gatherings, members
from holdfast_partition_processor.machine.invocation import lifecycle, workflow_updates
from holdfast_partition_processor.machine.invocation.update import load
from holdfast_partition_processor.machine.journal.notification import completion
from holdfast_partition_processor.machine.limits import deadlocks, holds, permits
from holdfast_partition_processor.machine.objects import promises, state_expiry
from holdfast_partition_processor.machine.retention import retention
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.cluster.release import EXPIRY_FAILURE_FORMAT
from holdfast_partition_processor.model.command import Failure, HandlerType, TimerFired
from holdfast_partition_processor.model.invocation import Invocation, Status
from holdfast_partition_processor.model.tables import TimerKind
from holdfast_proto.journal.framing import MessageType

_EXPIRED_BEFORE_FORMAT_3 = Failure(408, "expired: it was to begin within a time, and had to wait for longer")
"""The failure is stored, so replicas of an earlier release must find the same wording in their tables."""
_COMPLETED = Status.COMPLETED  # Slow to look up.
_SLEEP, _SLEEP_COMPLETION = TimerKind.SLEEP, int(MessageType.SLEEP_COMPLETION)
_PURGE = bytes((TimerKind.PURGE,))
_NO_EXTRA = bytes(4)


def _purge(context: ApplyContext, timer: bytes, due_ms: int) -> None:
    """Handle a PURGE timer. These are frequent, so the invocation's row validates it and TIMERS is not read."""
    update = load(context, timer[1:-4])
    context.storage.delete(t.TIMERS, b"", t.timer_key(due_ms, timer))
    if update is None or update.row.status is not Status.COMPLETED:
        return
    retention_ms = retention.retention_ms(update.row)
    if (
        retention_ms > 0
        and due_ms == t.clamp_time(update.row.completed_ms + retention_ms)
        and timer.endswith(_NO_EXTRA)
    ):
        retention.delete_retained(context, update, retention_ms)


def _end_sleep(context: ApplyContext, invocation_id: bytes, completion_id: int) -> None:
    update = load(context, invocation_id)
    if update is not None and update.row.status is not _COMPLETED:
        update.sleeps -= 1
        update.complete(context, _SLEEP_COMPLETION, completion_id, completion(completion_id, value=None, failure=None))
        lifecycle.save_and_wake(context, update)


def _expires_now(row: Invocation, incarnation_bits: int) -> bool:
    """Return whether an expiry timer ends the invocation. For an attempt under way, the invoker decides."""
    is_idle = row.is_spilled or row.status not in (Status.INVOKED, Status.COMPLETED)
    is_waiting = not row.has_started or (row.may_expire and is_idle)
    return is_waiting and row.incarnation & 0xFFFFFFFF == incarnation_bits


def apply_timer_fired(context: ApplyContext, command: TimerFired) -> None:
    """Carry out a timer if it still applies. A timer that fires twice, or was dropped, has no row and is ignored."""
    due_ms = t.clamp_time(command.due_ms)
    if command.timer.startswith(_PURGE):
        _purge(context, command.timer, due_ms)
        return
    key = t.timer_key(due_ms, command.timer)
    if context.storage.get(t.TIMERS, b"", key) is None:
        return
    kind, invocation_id, extra = t.parts_of_timer(command.timer)
    if kind is _SLEEP:
        context.storage.delete(t.TIMERS, b"", key)
        _end_sleep(context, invocation_id, extra)
        return
    if kind is TimerKind.SCHEDULE:
        return  # A schedule's timer fires as `ScheduleFired`.
    context.storage.delete(t.TIMERS, b"", key)
    if kind is TimerKind.EXPIRE_STATE:
        state_expiry.remove_expired(context, command.due_ms, command.timer)
        return
    if kind is TimerKind.EXPIRE_PROMISE:
        promises.end_term(context, command.timer)
        return
    if kind is TimerKind.SHARE_RESULT:
        shared_results.on_timer(context, invocation_id, extra)
        return
    if kind is TimerKind.DROP_FAILURES:
        retention.drop_failures(context, invocation_id)
        return
    if kind is TimerKind.DEADLOCK:
        deadlocks.on_timer(context, invocation_id, due_ms)
        return
    if kind is TimerKind.HOLD:
        holds.on_timer(context, invocation_id, extra)
        return
    if kind is TimerKind.THREAD:
        thread_ends.on_timer(context, invocation_id, extra, due_ms)
        return
    if kind in topics.TIMERS:
        topics.on_timer(context, kind, invocation_id, extra)
        return
    if kind is TimerKind.FLUSH_GATHERINGS:
        gatherings.flush_page(context, {extra}, invocation_id, due_ms)
        return
    if kind is TimerKind.GATHERING:
        gatherings.on_timer(context, invocation_id, extra)
        return
    if kind is TimerKind.LIMIT:
        permits.on_timer(context, invocation_id)
        return
    update = load(context, invocation_id)
    if update is None:
        return
    match kind, update.row.status:
        case TimerKind.START, Status.SCHEDULED if update.row.target.type is HandlerType.WORKFLOW_UPDATE:
            workflow_updates.deliver(context, update)
        case TimerKind.START, Status.SCHEDULED:
            lifecycle.admit(context, update)
        case TimerKind.RETRY, Status.BACKING_OFF if update.row.attempt == extra:
            lifecycle.start_attempt(context, update)
        case TimerKind.EXPIRY, _ if _expires_now(update.row, extra):
            failure = lifecycle.EXPIRED if context.format >= EXPIRY_FAILURE_FORMAT else _EXPIRED_BEFORE_FORMAT_3
            if not members.withdraw(context, update.row, failure):
                lifecycle.finish(context, update, value=None, failure=failure)
        case TimerKind.DEADLINE, status if status is not _COMPLETED and update.row.deadline_at_ms:
            stopping.reach_deadline(context, update)
        case TimerKind.PURGE_JOURNAL, Status.COMPLETED:
            retention.purge_journal(context, update)
        case TimerKind.PURGE_STREAM, Status.COMPLETED:
            retention.purge_stream(context, update)
        case TimerKind.PURGE_OBJECT, Status.COMPLETED:
            retention.purge_object(context, update)
