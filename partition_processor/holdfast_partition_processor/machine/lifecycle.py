"""The steps of an invocation's life: begin, run, suspend, fail, complete; and what timers do to it. `invocation` has a
picture."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from holdfast_partition_processor.machine import (
    expiry,
    limits,
    reads,
    retained_permits,
    retention,
    suspension,
    virtual_object,
)
from holdfast_partition_processor.machine.attributes import list_by_attributes
from holdfast_partition_processor.machine.limit_rules import changed_flow
from holdfast_partition_processor.machine.live import Live, load
from holdfast_partition_processor.machine.notification import completion
from holdfast_partition_processor.machine.records import callees
from holdfast_partition_processor.machine.turn import Turn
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


def begin(turn: Turn, command: Invoke) -> None:
    """A fresh invocation. Its input is journal entry 0. It runs now, when its object is free, or at its time."""
    target = command.target
    status, inbox_sequence = Status.INVOKED, 0
    if command.execute_at_ms > turn.now_ms:
        status = Status.SCHEDULED
        turn.set_timer(command.execute_at_ms, t.timer(TimerKind.START, command.id))
    elif target.type is HandlerType.EXCLUSIVE:
        place = virtual_object.enter(turn, t.object_group(target.service, target.key or ""), command.id)
        if place is not None:
            status, inbox_sequence = Status.INBOXED, place
    runs = status is Status.INVOKED and command.flow is None
    raw = HEADER.pack(_INPUT, 0, len(command.input)) + command.input
    row = Invocation(
        id=command.id,
        target=target,
        status=status if runs or status is not Status.INVOKED else Status.LIMITED,
        created_ms=turn.now_ms,
        modified_ms=turn.now_ms,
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
        last_progress_ms=turn.now_ms,
        inbox_sequence=inbox_sequence,
        incarnation=turn.index,
        replayed=1 if runs else 0,
        status_ms=turn.now_ms,
        journal_bytes=len(raw),
        completed_max=0,
        flow=command.flow,
        attributes=command.attributes,
    )
    if command.attributes:
        list_by_attributes(turn, row)
    if row.status is Status.LIMITED:
        row = _with_room(turn, row)
        runs = row.status is Status.INVOKED
    if command.flow is not None and command.flow.expires_ms > 0 and not runs:
        turn.set_timer(_expiry_ms(row), _expiry(row))
    sub = command.id[8:] + command.id[:8]  # `sortable_id`
    turn.storage.put(t.JOURNAL, sub, _INDEX_0, Frame(raw, turn.now_ms))
    turn.storage.put(t.INVOCATIONS, b"", sub, row)
    if runs:
        turn.storage.put(t.RUNNING, b"", command.id, b"")
        turn.actions.append(StartAttempt(row, raw))
    else:
        turn.actions.append(StallChanged(row))


def _with_room(turn: Turn, row: Invocation) -> Invocation:
    """A fresh invocation whose limits let it begin at once, or that waits for one of them."""
    assert row.flow is not None
    room = limits.take(turn, row, 0)
    if room < len(row.flow.uses):
        return replace(row, room=room)
    return replace(row, room=room, status=Status.INVOKED, attempt=1, replayed=1)


def admit(turn: Turn, live: Live) -> None:
    """A delayed invocation's time has come: run it, or let it wait until its virtual object is free."""
    if live.row.target.type is HandlerType.EXCLUSIVE:
        place = virtual_object.enter(turn, live.object, live.id)
        if place is not None:
            live.save(turn, Status.INBOXED, inbox_sequence=place)
            return
    start_attempt(turn, live)


def start_attempt(turn: Turn, live: Live, **changes: Any) -> None:
    """Unless a limit is in the way: then as soon as there is room."""
    row = live.row
    if row.status is Status.BACKING_OFF and row.detached_until_ms and limits.holds_stopped_limit(turn, row):
        live.save(turn, Status.BACKING_OFF, detached_until_ms=0)  # This releases the permits, so the retry queues.
    if live.row.status is Status.INVOKED or live.row.detached_until_ms:  # It holds its permits.
        _start_attempt(turn, live, **changes)
    else:
        is_resumed_retry = live.row.status is Status.PAUSED and _is_resumed_retry(turn, live.row)
        _acquire_permits(turn, live, live.row.status not in _AT_REST or is_resumed_retry, **changes)


def _is_resumed_retry(turn: Turn, row: Invocation) -> bool:
    """A rate counts the attempt that follows a failure also when an operator has resumed the invocation in between."""
    return turn.format >= 3 and row.has_failed_since_progress


def _acquire_permits(turn: Turn, live: Live, counts: bool, **changes: Any) -> None:
    """Start an attempt of an invocation that holds no permits, under the limits that the current rules name."""
    if (flow := changed_flow(turn.limit_rules, turn.storage, live.row)) is not None:
        live.row = replace(live.row, flow=flow)
    row = live.row
    if row.flow is None:
        _start_attempt(turn, live, **changes)
    else:
        if row.status is Status.INBOXED:  # A speculative attempt has run without permits.
            virtual_object.interrupt(turn, live.object, including_holder=True)
        _begin_under(turn, live, row.flow, limits.take(turn, row, 0, counts=counts), **changes)


def apply_withdraw(turn: Turn, command: WithdrawAttempt) -> None:
    """Undo the start of an attempt that was never sent, and start it again."""
    live = load(turn, command.id)
    if live is None or live.row.status is not Status.INVOKED:
        return
    row = live.row
    if (row.attempt, row.incarnation) != (command.attempt, command.incarnation):
        return
    if row.pause_asked:
        live.save(turn, Status.PAUSED)
        return
    if row.may_expire:
        turn.set_timer(_expiry_ms(row), _expiry(row))
    # An invocation with stored commands has begun, also if this is still its first attempt under a new leader.
    live.save(turn, Status.SUSPENDED, attempt=row.attempt - (row.commands == 1))
    _acquire_permits(turn, live, counts=row.commands == 1 or row.retry_count > 0)


def _begin_under(turn: Turn, live: Live, flow: Flow, room: int, **changes: Any) -> None:
    if room < len(flow.uses):
        live.save(turn, Status.LIMITED, waiting=None, next_retry_ms=0, pause_asked=False, room=room, **changes)
        return
    if flow.expires_ms > 0:
        turn.drop_timer(_expiry_ms(live.row), _expiry(live.row))
    _start_attempt(turn, live, room=room, **changes)


def _start_attempt(turn: Turn, live: Live, **changes: Any) -> None:
    if live.row.status is Status.LIMITED:
        turn.actions.append(LimitWaited(live.row.target.service, turn.now_ms - live.row.status_ms))
    attempt = live.row.attempt + 1
    live.save(
        turn, Status.INVOKED,
        attempt=attempt, waiting=None, next_retry_ms=0, replayed=live.length, pause_asked=False, **changes,
    )  # fmt: skip
    turn.actions.append(StartAttempt(live.row))


def apply_limit_taken(turn: Turn, command: LimitTaken) -> None:
    """It has room under the limit that it waited for. Perhaps it has to wait for the next."""
    live = load(turn, command.id)
    if live is None or not limits.waits_for(live.row, command.limit):
        turn.send(LeaveLimit(command.limit))
        return
    held = live.row.room + 1
    if (flow := changed_flow(turn.limit_rules, turn.storage, live.row)) is not None:
        held = limits.keep_common(turn, live.row, held, flow)
        live.row = replace(live.row, flow=flow)
    row = live.row
    assert row.flow is not None
    held = limits.keep_until_stopped(turn, row, held)
    # An invocation that was at rest without having failed only continues.
    counts = not row.has_begun or row.retry_count > 0 or _is_resumed_retry(turn, row)
    _begin_under(turn, live, row.flow, limits.take(turn, row, held, counts=counts))


def suspend(turn: Turn, live: Live, waiting: Waiting) -> None:
    """Park it until one of the things that it waits for is in its journal; run it again at once if one is already."""
    if live.row.pause_asked:
        live.save(turn, Status.PAUSED, waiting=waiting)
    elif (left := suspension.left_of(turn, live, waiting)) is None:
        start_attempt(turn, live)
    else:
        live.save(turn, Status.SUSPENDED, waiting=left)


def settle(turn: Turn, live: Live, **changes: Any) -> None:
    """Notifications were appended: store them, and wake the invocation if it waits for one."""
    waiting = live.row.waiting
    if live.row.status is Status.SUSPENDED and waiting is not None:
        changes["waiting"] = waiting = suspension.left_after(waiting, live.fresh_keys, live.fresh)
        if waiting is None:
            start_attempt(turn, live)
            return
    live.save(turn, live.row.status, **changes)


def back_off(
    turn: Turn,
    live: Live,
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
    if not reached and live.row.may_expire and turn.format >= 3:
        turn.set_timer(_expiry_ms(live.row), _expiry(live.row))
    failed: dict[str, Any] = {
        "last_failure": last,
        "retry_count": live.retry_count + 1,
        "unreached": live.unreached + (not reached),
        "failed_in_steps": live.failed_in_steps + (not limited),
    }
    if live.row.pause_asked:
        live.save(turn, Status.PAUSED, **failed)
        return
    if suspension.is_cancelled_meanwhile(turn, live):
        start_attempt(turn, live, **failed)
        return
    until_ms = 0 if reached else live.row.detached_until_ms
    if detached and retained_permits.has_open_step(turn, live):
        until_ms = turn.now_ms + DETACHED_STEP_MS
    failed["detached_until_ms"] = until_ms if due_ms <= until_ms else 0
    live.save(turn, Status.BACKING_OFF, **failed, next_retry_ms=due_ms)
    turn.set_timer(due_ms, t.timer(TimerKind.RETRY, live.id, live.row.attempt))


def retry_now(turn: Turn, live: Live, **changes: Any) -> None:
    """Begin the next attempt of what backs off or is paused, whatever its timer says."""
    _drop_retry(turn, live.row)
    start_attempt(turn, live, **changes)


def rest(turn: Turn, live: Live) -> None:
    """Pause what has no attempt under way, because an operator wants it."""
    _drop_retry(turn, live.row)
    live.save(turn, Status.PAUSED, next_retry_ms=0, pause_asked=True)


def pause(turn: Turn, live: Live, last: LastFailure) -> None:
    """Its attempts are used up, or its endpoint wants it."""
    count = live.retry_count + 1
    if not live.row.pause_asked and suspension.is_cancelled_meanwhile(turn, live):
        start_attempt(turn, live, last_failure=last, retry_count=count)
    else:
        live.save(turn, Status.PAUSED, last_failure=last, retry_count=count)


def finish(turn: Turn, live: Live, value: bytes | None, failure: Failure | None, *, by_end: bool = False) -> None:
    """It has its result: tell everybody who waits, free its object, start the retention.

    ``by_end``: the result comes from the handler's own End."""
    row = live.row
    is_exclusive = row.target.type is HandlerType.EXCLUSIVE
    if is_exclusive and not (by_end and row.attempt == 1) and row.status is not Status.SCHEDULED:
        virtual_object.interrupt(turn, live.object)
    if live.stream is not row.stream:  # what it emitted last came with its end
        live.row = row = replace(row, stream=live.stream)
    turn.actions.append(InvocationCompleted(row.id, value, failure))
    turn.actions.append(InvocationTimed(row.target, turn.now_ms - row.created_ms, failure is not None))
    for sink in row.sinks:
        turn.respond(sink, value, failure)
    if row.status is not Status.INVOKED or live.sleeps > 0:
        _drop_pending(turn, live)
    if retention.is_kept(row):
        reads.forget(turn, live)
        live.save(
            turn, Status.COMPLETED,
            completed_ms=turn.now_ms, failure=failure, sinks=(), waiting=None, next_retry_ms=0,
        )  # fmt: skip
        retention.keep(turn, live, value)
    else:
        if row.status is Status.INVOKED:
            turn.storage.delete(t.RUNNING, b"", row.id)
        if row.retry_count or row.status is Status.PAUSED:
            turn.actions.append(StallChanged(replace(row, status=Status.COMPLETED)))
        limits.leave(turn, row)
        live.leave_limits(turn)
        retention.remove(turn, live)
    if is_exclusive and row.status not in _BEFORE_ITS_OBJECT:
        pass_on(turn, live.object, live.id)


def pass_on(turn: Turn, object_group: bytes, invocation_id: bytes) -> None:
    """The holder of the object is done: whoever waits for it begins."""
    successor_id = virtual_object.leave(turn, object_group, invocation_id)
    if successor_id is not None:
        successor = load(turn, successor_id)
        assert successor is not None, "whoever is in an inbox has a row"
        start_attempt(turn, successor)


def kill(turn: Turn, live: Live) -> None:
    """End it now, without its code, and everything that it called, delayed or not."""
    tell_trace(turn, live, KILLED)
    if live.row.status is Status.INVOKED:
        retained_permits.retain_for_kill(turn, live)
        turn.actions.append(AbortAttempt(live.id))
    elif live.row.retry_count and not live.row.protocol and _may_have_detached_steps(turn, live):
        turn.actions.append(DetachedStepsKilled(live.row))
    if live.length > live.commands:  # each call comes with a notification
        for callee in callees(turn.storage, live.id):
            turn.send(Kill(callee, parent=live.id))
    finish(turn, live, None, KILLED)


def _may_have_detached_steps(turn: Turn, live: Live) -> bool:
    last = live.row.last_failure
    is_recent = last is not None and last.related_index < 0 and turn.now_ms < last.at_ms + DETACHED_STEP_MS
    return is_recent and retained_permits.has_open_step(turn, live)


def tell_trace(turn: Turn, live: Live, failure: Failure) -> None:
    """That it is about to be ended from outside."""
    first = turn.storage.get(t.JOURNAL, live.sub, _INDEX_0)
    if first is not None and context_of(first.raw) is not None:
        turn.actions.append(InvocationStopped(live.row, first.raw, failure))


def _drop_pending(turn: Turn, live: Live) -> None:
    """Nothing that was to happen to it later may meet a later invocation with the same id."""
    row = live.row
    if row.status is Status.SCHEDULED:
        turn.drop_timer(row.execute_at_ms, t.timer(TimerKind.START, row.id))
    elif row.status is Status.INBOXED:
        virtual_object.leave_inbox(turn, live.object, row.inbox_sequence)
    elif row.status is Status.BACKING_OFF:
        _drop_retry(turn, row)
    if row.flow is not None and row.flow.expires_ms > 0:
        turn.drop_timer(_expiry_ms(row), _expiry(row))
    if live.sleeps > 0:
        drop_sleeps(turn, live)


def _expiry_ms(row: Invocation) -> int:
    return t.in_range(row.expiry_ms)


def _expires_now(row: Invocation, incarnation_bits: int) -> bool:
    """Return whether an expiry timer ends the invocation. For an attempt under way, the invoker decides."""
    is_waiting = not row.has_begun or (row.may_expire and row.status not in (Status.INVOKED, Status.COMPLETED))
    return is_waiting and row.incarnation & 0xFFFFFFFF == incarnation_bits


def _expiry(row: Invocation) -> bytes:
    return t.timer(TimerKind.EXPIRY, row.id, row.incarnation & 0xFFFFFFFF)


def _drop_retry(turn: Turn, row: Invocation) -> None:
    if row.status is Status.BACKING_OFF:
        turn.drop_timer(row.next_retry_ms, t.timer(TimerKind.RETRY, row.id, row.attempt))


def drop_sleeps(turn: Turn, live: Live) -> None:
    for _, frame in turn.storage.scan(t.JOURNAL, live.sub):
        if int.from_bytes(frame.raw[:2], "big") == MessageType.SLEEP:
            sleep = pb.SleepCommandMessage.FromString(frame.raw[HEADER_BYTES:])
            turn.drop_timer(sleep.wake_up_time, t.timer(TimerKind.SLEEP, live.id, sleep.result_completion_id))
    live.sleeps = 0


# ------------------------------------------------------------ timers


_PURGE = bytes((TimerKind.PURGE,))
_NO_EXTRA = bytes(4)


def _purge(turn: Turn, timer: bytes, due_ms: int) -> None:
    """This happens to nearly every invocation, and its row says the same as the timer's: that is not looked up."""
    live = load(turn, timer[1:-4])  # first: the rows of a held call are made by this, the timer's too
    turn.storage.delete(t.TIMERS, b"", t.timer_key(due_ms, timer))
    if live is None or live.row.status is not Status.COMPLETED:
        return
    kept_ms = retention.retention_ms(live.row)
    if kept_ms > 0 and due_ms == t.in_range(live.row.completed_ms + kept_ms) and timer.endswith(_NO_EXTRA):
        retention.end(turn, live, kept_ms)


def apply_timer_fired(turn: Turn, command: TimerFired) -> None:
    """Do what its row asks for, if that still makes sense. The leader may fire a timer twice, or one that was dropped:
    its row is gone then."""
    due_ms = t.in_range(command.due_ms)
    if command.timer.startswith(_PURGE):
        _purge(turn, command.timer, due_ms)
        return
    key = t.timer_key(due_ms, command.timer)
    if turn.storage.get(t.TIMERS, b"", key) is None or command.timer[0] == TimerKind.SCHEDULE:
        return  # a schedule's is fired by ScheduleWoke
    turn.storage.delete(t.TIMERS, b"", key)
    kind, invocation_id, extra = t.parts_of_timer(command.timer)
    if kind is TimerKind.EXPIRE_STATE:
        expiry.remove_expired(turn, command.due_ms, command.timer)
        return
    if kind is TimerKind.LIMIT:
        limits.woken(turn, invocation_id)
        return
    live = load(turn, invocation_id)
    if live is None:
        return
    match kind, live.row.status:
        case TimerKind.START, Status.SCHEDULED:
            admit(turn, live)
        case TimerKind.RETRY, Status.BACKING_OFF if live.row.attempt == extra:
            start_attempt(turn, live)
        case TimerKind.EXPIRY, _ if _expires_now(live.row, extra):
            finish(turn, live, None, EXPIRED)
        case TimerKind.PURGE_JOURNAL, Status.COMPLETED:
            retention.purge_journal(turn, live)
        case TimerKind.PURGE_STREAM, Status.COMPLETED:
            retention.purge_stream(turn, live)
        case TimerKind.PURGE_OBJECT, Status.COMPLETED:
            retention.purge_object(turn, live)
        case TimerKind.SLEEP, status if status is not Status.COMPLETED:
            live.sleeps -= 1
            live.complete(turn, MessageType.SLEEP_COMPLETION, extra, completion(extra, None, None))
            settle(turn, live)
