"""The steps of an invocation's life: begin, run, suspend, fail, complete; and what timers do to it. `invocation` has a
picture."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.machine.invocation import retention, suspension
from holdfast_partition_processor.machine.invocation.attributes import list_by_attributes
from holdfast_partition_processor.machine.invocation.queries import callees
from holdfast_partition_processor.machine.invocation.update import InvocationUpdate, load
from holdfast_partition_processor.machine.journal import large_reads as large_reads
from holdfast_partition_processor.machine.journal.notification import completion
from holdfast_partition_processor.machine.limits import permits as permits
from holdfast_partition_processor.machine.limits import retained_permits
from holdfast_partition_processor.machine.limits.rules import changed_flow
from holdfast_partition_processor.machine.objects import locks as locks
from holdfast_partition_processor.machine.objects import state_expiry as state_expiry
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.action import (
    AbortAttempt,
    DetachedStepsKilled,
    InvocationCompleted,
    InvocationStopped,
    InvocationTimed,
    LimitWaited,
    StallChanged,
    StartAttempt,
)
from holdfast_partition_processor.model.command import (
    Failure,
    HandlerType,
    Invoke,
    Kill,
    LeaveLimit,
    LimitTaken,
    TimerFired,
    WithdrawAttempt,
)
from holdfast_partition_processor.model.flow import Flow
from holdfast_partition_processor.model.invocation import Invocation, LastFailure, Status, Waiting
from holdfast_partition_processor.model.tables import Frame, TimerKind
from holdfast_partition_processor.model.trace import context_of
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.framing import DETACHED_STEP_MS, HEADER, HEADER_BYTES, MessageType

CANCELLED = Failure(409, "cancelled")
KILLED = Failure(409, "killed")
EXPIRED = Failure(408, "expired: it was to begin within a time, and had to wait for longer")
_BEFORE_ITS_OBJECT = frozenset({Status.SCHEDULED, Status.INBOXED})
_AT_REST = frozenset({Status.SUSPENDED, Status.PAUSED})
"""From there an invocation goes on; all else begins it, or tries it again."""
_INDEX_0 = bytes(4)
_INPUT = int(MessageType.INPUT)


def begin(context: ApplyContext, command: Invoke) -> None:
    """A fresh invocation. Its input is journal entry 0. It runs now, when its object is free, or at its time."""
    target = command.target
    status, inbox_sequence = Status.INVOKED, 0
    if command.execute_at_ms > context.now_ms:
        status = Status.SCHEDULED
        context.set_timer(command.execute_at_ms, t.timer(TimerKind.START, command.id))
    elif target.type is HandlerType.EXCLUSIVE:
        place = locks.enter(context, t.object_group(target.service, target.key or ""), command.id)
        if place is not None:
            status, inbox_sequence = Status.INBOXED, place
    runs = status is Status.INVOKED and command.flow is None
    raw = HEADER.pack(_INPUT, 0, len(command.input)) + command.input
    row = Invocation(
        id=command.id,
        target=target,
        status=status if runs or status is not Status.INVOKED else Status.LIMITED,
        created_ms=context.now_ms,
        modified_ms=context.now_ms,
        by=command.by,
        by_id=command.by_id,
        sinks=() if command.sink is None else (command.sink,),
        idempotency_key=command.idempotency_key,
        execute_at_ms=command.execute_at_ms,
        completion_retention_ms=command.completion_retention_ms,
        journal_retention_ms=command.journal_retention_ms,
        attempt=1 if runs else 0,
        journal_length=1,
        commands=1,
        last_progress_ms=context.now_ms,
        inbox_sequence=inbox_sequence,
        incarnation=context.index,
        replayed=1 if runs else 0,
        status_ms=context.now_ms,
        journal_bytes=len(raw),
        completed_max=0,
        flow=command.flow,
        attributes=command.attributes,
    )
    if command.attributes:
        list_by_attributes(context, row)
    if row.status is Status.LIMITED:
        row = _with_room(context, row)
        runs = row.status is Status.INVOKED
    if command.flow is not None and command.flow.expires_ms > 0 and not runs:
        context.set_timer(_expiry_ms(row), _expiry(row))
    sub = command.id[8:] + command.id[:8]  # `sortable_id`
    context.storage.put(t.JOURNAL, sub, _INDEX_0, Frame(raw, context.now_ms))
    context.storage.put(t.INVOCATIONS, b"", sub, row)
    if runs:
        context.storage.put(t.RUNNING, b"", command.id, b"")
        context.actions.append(StartAttempt(row, raw))
    else:
        context.actions.append(StallChanged(row))


def _with_room(context: ApplyContext, row: Invocation) -> Invocation:
    """A fresh invocation whose limits let it begin at once, or that waits for one of them."""
    assert row.flow is not None
    room = permits.take(context, row, 0)
    if room < len(row.flow.uses):
        return replace(row, permits_held=room)
    return replace(row, permits_held=room, status=Status.INVOKED, attempt=1, replayed=1)


def admit(context: ApplyContext, update: InvocationUpdate) -> None:
    """A delayed invocation's time has come: run it, or let it wait until its virtual object is free."""
    if update.row.target.type is HandlerType.EXCLUSIVE:
        place = locks.enter(context, update.object, update.id)
        if place is not None:
            update.save(context, Status.INBOXED, inbox_sequence=place)
            return
    start_attempt(context, update)


def start_attempt(context: ApplyContext, update: InvocationUpdate, **changes: Any) -> None:
    """Unless a limit is in the way: then as soon as there is room."""
    row = update.row
    if row.status is Status.BACKING_OFF and row.detached_until_ms and permits.holds_stopped_limit(context, row):
        update.save(context, Status.BACKING_OFF, detached_until_ms=0)  # This releases the permits, so the retry queues.
    if update.row.status is Status.INVOKED or update.row.detached_until_ms:  # It holds its permits.
        _start_attempt(context, update, **changes)
    else:
        is_resumed_retry = update.row.status is Status.PAUSED and _is_resumed_retry(context, update.row)
        _acquire_permits(context, update, update.row.status not in _AT_REST or is_resumed_retry, **changes)


def _is_resumed_retry(context: ApplyContext, row: Invocation) -> bool:
    """A rate counts the attempt that follows a failure also when an operator has resumed the invocation in between."""
    return context.format >= 3 and row.has_failed_since_progress


def _acquire_permits(context: ApplyContext, update: InvocationUpdate, counts: bool, **changes: Any) -> None:
    """Start an attempt of an invocation that holds no permits, under the limits that the current rules name."""
    if (flow := changed_flow(context.limit_rules, context.storage, update.row)) is not None:
        update.row = replace(update.row, flow=flow)
    row = update.row
    if row.flow is None:
        _start_attempt(context, update, **changes)
    else:
        if row.status is Status.INBOXED:  # A speculative attempt has run without permits.
            locks.interrupt(context, update.object, including_holder=True)
        _begin_under(context, update, row.flow, permits.take(context, row, 0, counts=counts), **changes)


def apply_withdraw(context: ApplyContext, command: WithdrawAttempt) -> None:
    """Undo the start of an attempt that was never sent, and start it again."""
    update = load(context, command.id)
    if update is None or update.row.status is not Status.INVOKED:
        return
    row = update.row
    if (row.attempt, row.incarnation) != (command.attempt, command.incarnation):
        return
    if row.pause_requested:
        update.save(context, Status.PAUSED)
        return
    if row.may_expire:
        context.set_timer(_expiry_ms(row), _expiry(row))
    # An invocation with stored commands has begun, also if this is still its first attempt under a new leader.
    update.save(context, Status.SUSPENDED, attempt=row.attempt - (row.commands == 1))
    _acquire_permits(context, update, counts=row.commands == 1 or row.retry_count > 0)


def _begin_under(context: ApplyContext, update: InvocationUpdate, flow: Flow, room: int, **changes: Any) -> None:
    if room < len(flow.uses):
        update.save(
            context, Status.LIMITED, waiting=None, next_retry_ms=0, pause_requested=False, permits_held=room, **changes
        )
        return
    if flow.expires_ms > 0:
        context.drop_timer(_expiry_ms(update.row), _expiry(update.row))
    _start_attempt(context, update, permits_held=room, **changes)


def _start_attempt(context: ApplyContext, update: InvocationUpdate, **changes: Any) -> None:
    if update.row.status is Status.LIMITED:
        context.actions.append(LimitWaited(update.row.target.service, context.now_ms - update.row.status_ms))
    attempt = update.row.attempt + 1
    update.save(
        context, Status.INVOKED,
        attempt=attempt, waiting=None, next_retry_ms=0, replayed=update.length, pause_requested=False, **changes,
    )  # fmt: skip
    context.actions.append(StartAttempt(update.row))


def apply_limit_taken(context: ApplyContext, command: LimitTaken) -> None:
    """It has room under the limit that it waited for. Perhaps it has to wait for the next."""
    update = load(context, command.id)
    if update is None or not permits.waits_for(update.row, command.limit):
        context.send(LeaveLimit(command.limit))
        return
    held = update.row.permits_held + 1
    if (flow := changed_flow(context.limit_rules, context.storage, update.row)) is not None:
        held = permits.keep_common(context, update.row, held, flow)
        update.row = replace(update.row, flow=flow)
    row = update.row
    assert row.flow is not None
    held = permits.keep_until_stopped(context, row, held)
    # An invocation that was at rest without having failed only continues.
    counts = not row.has_started or row.retry_count > 0 or _is_resumed_retry(context, row)
    _begin_under(context, update, row.flow, permits.take(context, row, held, counts=counts))


def suspend(context: ApplyContext, update: InvocationUpdate, waiting: Waiting) -> None:
    """Park it until one of the things that it waits for is in its journal; run it again at once if one is already."""
    if update.row.pause_requested:
        update.save(context, Status.PAUSED, waiting=waiting)
    elif (left := suspension.left_of(context, update, waiting)) is None:
        start_attempt(context, update)
    else:
        update.save(context, Status.SUSPENDED, waiting=left)


def settle(context: ApplyContext, update: InvocationUpdate, **changes: Any) -> None:
    """Notifications were appended: store them, and wake the invocation if it waits for one."""
    waiting = update.row.waiting
    if update.row.status is Status.SUSPENDED and waiting is not None:
        changes["waiting"] = waiting = suspension.left_after(waiting, update.fresh_keys, update.fresh)
        if waiting is None:
            start_attempt(context, update)
            return
    update.save(context, update.row.status, **changes)


def back_off(
    context: ApplyContext,
    update: InvocationUpdate,
    last: LastFailure,
    retry_at_ms: int,
    *,
    reached: bool = True,
    limited: bool = True,
    detached: bool = False,
) -> None:
    """The keywords are as in AttemptFailed. A failure that is not ``reached`` or not ``limited`` does not count for the
    end of the retries. Detached steps keep their permits if the next attempt is due before their app cancels them."""
    due_ms = t.in_range(retry_at_ms)
    if not reached and update.row.may_expire and context.format >= 3:
        context.set_timer(_expiry_ms(update.row), _expiry(update.row))
    failed: dict[str, Any] = {
        "last_failure": last,
        "retry_count": update.retry_count + 1,
        "unreached": update.unreached + (not reached),
        "failed_in_steps": update.failed_in_steps + (not limited),
    }
    if update.row.pause_requested:
        update.save(context, Status.PAUSED, **failed)
        return
    if suspension.is_cancelled_meanwhile(context, update):
        start_attempt(context, update, **failed)
        return
    until_ms = 0 if reached else update.row.detached_until_ms
    if detached and retained_permits.has_open_step(context, update):
        until_ms = context.now_ms + DETACHED_STEP_MS
    failed["detached_until_ms"] = until_ms if due_ms <= until_ms else 0
    update.save(context, Status.BACKING_OFF, **failed, next_retry_ms=due_ms)
    context.set_timer(due_ms, t.timer(TimerKind.RETRY, update.id, update.row.attempt))


def retry_now(context: ApplyContext, update: InvocationUpdate, **changes: Any) -> None:
    """Begin the next attempt of what backs off or is paused, whatever its timer says."""
    _drop_retry(context, update.row)
    start_attempt(context, update, **changes)


def rest(context: ApplyContext, update: InvocationUpdate) -> None:
    """Pause what has no attempt under way, because an operator wants it."""
    _drop_retry(context, update.row)
    update.save(context, Status.PAUSED, next_retry_ms=0, pause_requested=True)


def pause(context: ApplyContext, update: InvocationUpdate, last: LastFailure) -> None:
    """Its attempts are used up, or its endpoint wants it."""
    count = update.retry_count + 1
    if not update.row.pause_requested and suspension.is_cancelled_meanwhile(context, update):
        start_attempt(context, update, last_failure=last, retry_count=count)
    else:
        update.save(context, Status.PAUSED, last_failure=last, retry_count=count)


def finish(
    context: ApplyContext,
    update: InvocationUpdate,
    value: bytes | None,
    failure: Failure | None,
    *,
    by_end: bool = False,
) -> None:
    """It has its result: tell everybody who waits, free its object, start the retention.

    ``by_end``: the result comes from the handler's own End."""
    row = update.row
    is_exclusive = row.target.type is HandlerType.EXCLUSIVE
    if is_exclusive and not (by_end and row.attempt == 1) and row.status is not Status.SCHEDULED:
        locks.interrupt(context, update.object)
    if update.stream is not row.stream:  # what it emitted last came with its end
        update.row = row = replace(row, stream=update.stream)
    context.actions.append(InvocationCompleted(row.id, value, failure))
    context.actions.append(InvocationTimed(row.target, context.now_ms - row.created_ms, failure is not None))
    for sink in row.sinks:
        context.respond(sink, value, failure)
    if row.status is not Status.INVOKED or update.sleeps > 0:
        _drop_pending(context, update)
    if retention.is_kept(row):
        large_reads.forget(context, update)
        update.save(
            context, Status.COMPLETED,
            completed_ms=context.now_ms, failure=failure, sinks=(), waiting=None, next_retry_ms=0,
        )  # fmt: skip
        retention.keep(context, update, value)
    else:
        if row.status is Status.INVOKED:
            context.storage.delete(t.RUNNING, b"", row.id)
        if row.retry_count or row.status is Status.PAUSED:
            context.actions.append(StallChanged(replace(row, status=Status.COMPLETED)))
        permits.leave(context, row)
        update.leave_limits(context)
        retention.remove(context, update)
    if is_exclusive and row.status not in _BEFORE_ITS_OBJECT:
        pass_on(context, update.object, update.id)


def pass_on(context: ApplyContext, object_group: bytes, invocation_id: bytes) -> None:
    """The holder of the object is done: whoever waits for it begins."""
    successor_id = locks.leave(context, object_group, invocation_id)
    if successor_id is not None:
        successor = load(context, successor_id)
        assert successor is not None, "whoever is in an inbox has a row"
        start_attempt(context, successor)


def kill(context: ApplyContext, update: InvocationUpdate) -> None:
    """End it now, without its code, and everything that it called, delayed or not."""
    tell_trace(context, update, KILLED)
    if update.row.status is Status.INVOKED:
        retained_permits.retain_for_kill(context, update)
        context.actions.append(AbortAttempt(update.id))
    elif update.row.retry_count and not update.row.protocol and _may_have_detached_steps(context, update):
        context.actions.append(DetachedStepsKilled(update.row))
    if update.length > update.commands:  # each call comes with a notification
        for callee in callees(context.storage, update.id):
            context.send(Kill(callee, parent=update.id))
    finish(context, update, None, KILLED)


def _may_have_detached_steps(context: ApplyContext, update: InvocationUpdate) -> bool:
    last = update.row.last_failure
    is_recent = last is not None and last.related_index < 0 and context.now_ms < last.at_ms + DETACHED_STEP_MS
    return is_recent and retained_permits.has_open_step(context, update)


def tell_trace(context: ApplyContext, update: InvocationUpdate, failure: Failure) -> None:
    """That it is about to be ended from outside."""
    first = context.storage.get(t.JOURNAL, update.sub, _INDEX_0)
    if first is not None and context_of(first.raw) is not None:
        context.actions.append(InvocationStopped(update.row, first.raw, failure))


def _drop_pending(context: ApplyContext, update: InvocationUpdate) -> None:
    """Nothing that was to happen to it later may meet a later invocation with the same id."""
    row = update.row
    if row.status is Status.SCHEDULED:
        context.drop_timer(row.execute_at_ms, t.timer(TimerKind.START, row.id))
    elif row.status is Status.INBOXED:
        locks.leave_inbox(context, update.object, row.inbox_sequence)
    elif row.status is Status.BACKING_OFF:
        _drop_retry(context, row)
    if row.flow is not None and row.flow.expires_ms > 0:
        context.drop_timer(_expiry_ms(row), _expiry(row))
    if update.sleeps > 0:
        drop_sleeps(context, update)


def _expiry_ms(row: Invocation) -> int:
    return t.in_range(row.expiry_ms)


def _expires_now(row: Invocation, incarnation_bits: int) -> bool:
    """Return whether an expiry timer ends the invocation. For an attempt under way, the invoker decides."""
    is_waiting = not row.has_started or (row.may_expire and row.status not in (Status.INVOKED, Status.COMPLETED))
    return is_waiting and row.incarnation & 0xFFFFFFFF == incarnation_bits


def _expiry(row: Invocation) -> bytes:
    return t.timer(TimerKind.EXPIRY, row.id, row.incarnation & 0xFFFFFFFF)


def _drop_retry(context: ApplyContext, row: Invocation) -> None:
    if row.status is Status.BACKING_OFF:
        context.drop_timer(row.next_retry_ms, t.timer(TimerKind.RETRY, row.id, row.attempt))


def drop_sleeps(context: ApplyContext, update: InvocationUpdate) -> None:
    for _, frame in context.storage.scan(t.JOURNAL, update.sub):
        if int.from_bytes(frame.raw[:2], "big") == MessageType.SLEEP:
            sleep = pb.SleepCommandMessage.FromString(frame.raw[HEADER_BYTES:])
            context.drop_timer(sleep.wake_up_time, t.timer(TimerKind.SLEEP, update.id, sleep.result_completion_id))
    update.sleeps = 0


# ------------------------------------------------------------ timers


_PURGE = bytes((TimerKind.PURGE,))
_NO_EXTRA = bytes(4)


def _purge(context: ApplyContext, timer: bytes, due_ms: int) -> None:
    """This happens to nearly every invocation, and its row says the same as the timer's: that is not looked up."""
    update = load(context, timer[1:-4])  # first: the rows of a held call are made by this, the timer's too
    context.storage.delete(t.TIMERS, b"", t.timer_key(due_ms, timer))
    if update is None or update.row.status is not Status.COMPLETED:
        return
    kept_ms = retention.retention_ms(update.row)
    if kept_ms > 0 and due_ms == t.in_range(update.row.completed_ms + kept_ms) and timer.endswith(_NO_EXTRA):
        retention.end(context, update, kept_ms)


def apply_timer_fired(context: ApplyContext, command: TimerFired) -> None:
    """Do what its row asks for, if that still makes sense. The leader may fire a timer twice, or one that was dropped:
    its row is gone then."""
    due_ms = t.in_range(command.due_ms)
    if command.timer.startswith(_PURGE):
        _purge(context, command.timer, due_ms)
        return
    key = t.timer_key(due_ms, command.timer)
    if context.storage.get(t.TIMERS, b"", key) is None or command.timer[0] == TimerKind.SCHEDULE:
        return  # a schedule's is fired by ScheduleWoke
    context.storage.delete(t.TIMERS, b"", key)
    kind, invocation_id, extra = t.parts_of_timer(command.timer)
    if kind is TimerKind.EXPIRE_STATE:
        state_expiry.remove_expired(context, command.due_ms, command.timer)
        return
    if kind is TimerKind.LIMIT:
        permits.woken(context, invocation_id)
        return
    update = load(context, invocation_id)
    if update is None:
        return
    match kind, update.row.status:
        case TimerKind.START, Status.SCHEDULED:
            admit(context, update)
        case TimerKind.RETRY, Status.BACKING_OFF if update.row.attempt == extra:
            start_attempt(context, update)
        case TimerKind.EXPIRY, _ if _expires_now(update.row, extra):
            finish(context, update, None, EXPIRED)
        case TimerKind.PURGE_JOURNAL, Status.COMPLETED:
            retention.purge_journal(context, update)
        case TimerKind.PURGE_STREAM, Status.COMPLETED:
            retention.purge_stream(context, update)
        case TimerKind.PURGE_OBJECT, Status.COMPLETED:
            retention.purge_object(context, update)
        case TimerKind.SLEEP, status if status is not Status.COMPLETED:
            update.sleeps -= 1
            update.complete(context, MessageType.SLEEP_COMPLETION, extra, completion(extra, None, None))
            settle(context, update)
