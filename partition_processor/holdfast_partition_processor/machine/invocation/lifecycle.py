"""The state machine's transitions of an invocation: start, suspend, retry, pause and complete.

`model.invocation` has the diagram of the statuses. A ``changes`` argument holds further fields of the invocation's row,
which are saved with the transition.

An invocation needs a permit of each limit in its flow to run, and is LIMITED until it has them. It is INBOXED while
another call holds its virtual object.
"""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from holdfast_partition_processor.machine import shared_results
from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.machine.ending import (
    cleanup,
    endings,
    failure_handler,
    left_calls,
    left_threads,
    sharing,
    standing_work,
)
from holdfast_partition_processor.machine.events import waits
from holdfast_partition_processor.machine.gathering import batches, members
from holdfast_partition_processor.machine.invocation import (
    references,
    spills,
    step_failures,
    suspension,
    waiting_updates,
)
from holdfast_partition_processor.machine.invocation.attributes import add_to_index
from holdfast_partition_processor.machine.invocation.queries import callees
from holdfast_partition_processor.machine.invocation.references import FIRST_RUN
from holdfast_partition_processor.machine.invocation.update import EVENT_CHARACTERS_MAX, InvocationUpdate, load
from holdfast_partition_processor.machine.journal import large_reads, last_words, list_reads
from holdfast_partition_processor.machine.limits import hold_release, permits, reservations, retained_permits
from holdfast_partition_processor.machine.limits.rules import changed_flow
from holdfast_partition_processor.machine.objects import locks
from holdfast_partition_processor.machine.reset.failed_step import step_for_caller
from holdfast_partition_processor.machine.retention import gone_callees, retention, scratch, unread
from holdfast_partition_processor.machine.stand_ins import rows as stand_in_rows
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
    SuspendAttempt,
)
from holdfast_partition_processor.model.cluster.release import (
    NAMESPACES_FORMAT,
    OWNERS_FORMAT,
    RESERVED_STARTS_FORMAT,
    RESET_FORMAT,
    RESUMED_RETRIES_FORMAT,
    SPILL_FORMAT,
    STABLE_REFERENCES_FORMAT,
    UNREACHED_APP_FORMAT,
    UNSEEN_CALLS_FORMAT,
)
from holdfast_partition_processor.model.command import (
    DeliverCall,
    Failure,
    HandlerType,
    Invoke,
    InvokedBy,
    Kill,
    LeaveLimit,
    LimitTaken,
    WithdrawAttempt,
)
from holdfast_partition_processor.model.failures import CANCELLED, KILLED
from holdfast_partition_processor.model.features.ending import Ending
from holdfast_partition_processor.model.features.event import Origin
from holdfast_partition_processor.model.features.stand_in import Phase
from holdfast_partition_processor.model.ids import limit_id
from holdfast_partition_processor.model.invocation import Invocation, LastFailure, Status, Waiting
from holdfast_partition_processor.model.limits.flow import Flow, Reservation
from holdfast_partition_processor.model.limits.gathering import MemberPhase, Stamp
from holdfast_partition_processor.model.limits.spill import RecallInvocation, SpillAttempt
from holdfast_partition_processor.model.tables import TimerKind
from holdfast_partition_processor.model.telemetry.trace import context_of
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import DETACHED_STEP_MS, HEADER_BYTES, MessageType, pack_header
from holdfast_proto.names.namespaces import local_name

EXPIRED = Failure(408, "expired: the invocation did not start within its time limit")
_BEFORE_LOCK = frozenset({Status.SCHEDULED, Status.INBOXED})
_IDLE = frozenset({Status.SUSPENDED, Status.PAUSED})
"""Leaving one of these statuses continues an invocation. Leaving any other is a first start or a retry."""
_INVOKED, _COMPLETED, _EXCLUSIVE = Status.INVOKED, Status.COMPLETED, HandlerType.EXCLUSIVE  # Slow to look up.
_WORKFLOW_RUN, _LIMITED = HandlerType.WORKFLOW_RUN, Status.LIMITED
_INDEX_0 = bytes(4)
_INPUT = int(MessageType.INPUT)


def create(context: ApplyContext, command: Invoke, status: Status = _INVOKED, rerun_index: int = 0) -> None:
    """Create an invocation with its input as journal entry 0, and run it unless it is delayed, queued or limited.

    An update, which never runs, has the ``status`` INBOXED.
    """
    target = command.target
    inbox_sequence = 0
    if command.stand_in is not None:
        status = Status.BACKING_OFF
    if command.execute_at_ms > context.now_ms:
        status = Status.SCHEDULED
        context.set_timer(command.execute_at_ms, t.timer(TimerKind.START, command.id))
    elif command.flow is not None and command.flow.gather is not None:
        status = Status.SCHEDULED
    elif target.type is _EXCLUSIVE:
        position = locks.enter(context, t.object_group(target.service, target.key or ""), command.id)
        if position is not None:
            status, inbox_sequence = Status.INBOXED, position
    raw = pack_header(_INPUT, 0, len(command.input)) + command.input
    if context.format < STABLE_REFERENCES_FORMAT:
        run = 0
    elif command.idempotency_key is not None or target.type is _WORKFLOW_RUN:
        run = references.next_run(context, command.id)
    else:
        run = 0 if command.is_repeated else FIRST_RUN
    awaits_threads = run > FIRST_RUN and status is _INVOKED and left_threads.are_awaited(context.storage, command.id)
    if awaits_threads:
        status = Status.SCHEDULED
    elif status is _INVOKED and command.flow is not None:
        status = Status.LIMITED
    runs = status is _INVOKED
    created_ms = modified_ms = context.now_ms
    sinks = () if command.sink is None else (command.sink,)
    row = Invocation(  # The required fields go by position: a call with more than 15 keywords is much slower.
        command.id,
        target,
        status,
        created_ms,
        modified_ms,
        command.by,
        command.by_id,
        sinks,
        command.idempotency_key,
        command.execute_at_ms,
        command.completion_retention_ms,
        command.journal_retention_ms,
        attempt=1 if runs else 0,
        journal_length=1,
        commands=1,
        last_progress_ms=context.now_ms,
        deployment=command.deployment,
        inbox_sequence=inbox_sequence,
        incarnation=context.index,
        replayed=1 if runs else 0,
        status_ms=context.now_ms,
        journal_bytes=len(raw),
        completed_max=0,
        flow=command.flow,
        attributes=command.attributes,
        call_seed=run,
        origin=Origin(min(command.sent_ms, context.now_ms)) if command.sent_ms else None,
    )
    if command.caller and context.format >= NAMESPACES_FORMAT:
        row = replace(row, caller=command.caller)
    if command.started_for and context.format >= OWNERS_FORMAT:
        row = row.with_extras(started_for=command.started_for)
    if run > FIRST_RUN:
        row = references.as_later_run(row, run).with_extras(rerun_index=rerun_index, awaits_threads=awaits_threads)
    if command.scratch:
        row = scratch.claiming(context, row, command.scratch)
    if command.stand_in is not None:
        row = stand_in_rows.add(context, row, command.stand_in)
    if command.attributes:
        add_to_index(context, row)
    if status is _LIMITED:
        row = _with_permits(context, row)
        runs = row.status is Status.INVOKED
    if command.flow is not None:
        set_deadline(context, row)
        if command.flow.gather is not None and command.execute_at_ms <= context.now_ms:
            row = members.join(context, row, command.input, command.stamp)
        if command.flow.expires_ms > 0 and not runs:
            context.set_timer(_expiry_ms(row), t.expiry_timer(row))
    sub = command.id[8:] + command.id[:8]  # `sortable_id`
    context.storage.append_frame(sub, 0, raw, context.now_ms)
    context.storage.put_invocation(sub, row)
    if runs:
        context.storage.put(t.RUNNING, b"", command.id, b"")
        context.actions.append(StartAttempt(row, raw))
    else:
        context.actions.append(StallChanged(row))


def set_deadline(context: ApplyContext, row: Invocation) -> None:
    """Set the timer for the deadline of a new invocation, if it has one; see `stopping`."""
    if row.deadline_at_ms:
        context.set_timer(row.deadline_at_ms, t.timer(TimerKind.DEADLINE, row.id))


def set_time_limits(context: ApplyContext, row: Invocation) -> None:
    """Set the timers for the deadline and the expiry of an invocation that has not started."""
    set_deadline(context, row)
    if row.may_expire:
        context.set_timer(_expiry_ms(row), t.expiry_timer(row))


def drop_time_limits(context: ApplyContext, row: Invocation) -> None:
    if row.deadline_at_ms:
        context.drop_timer(row.deadline_at_ms, t.timer(TimerKind.DEADLINE, row.id))
    if row.flow is not None and row.flow.expires_ms > 0:
        context.drop_timer(_expiry_ms(row), t.expiry_timer(row))


def lift_time_limits(context: ApplyContext, update: InvocationUpdate) -> None:
    """Make an invocation cleanup, because cleanup has found it under its key."""
    row = update.row
    drop_time_limits(context, row)
    update.row = replace(row, flow=cleanup.without_time_limits(row.flow))
    update.save(context, row.status)


def _with_permits(context: ApplyContext, row: Invocation) -> Invocation:
    """Acquire a new invocation's permits. Return its row as INVOKED, or still LIMITED if it must wait for one."""
    assert row.flow is not None
    needed = len(row.flow.uses)
    row, held = permits.acquire_all(context, row, 0)
    if held < needed:
        return replace(row, permits_held=held)
    return replace(row, permits_held=held, status=Status.INVOKED, attempt=1, replayed=1)


def admit(context: ApplyContext, update: InvocationUpdate, stamp: Stamp | None = None) -> None:
    """Let a delayed or restarted invocation join its gathering, or else `enter`."""
    flow = update.row.flow
    if flow is None or flow.gather is None or (flow.gather.batch and update.commands > 1):
        enter(context, update)  # An item with a journal has run alone, and continues so.
        return
    first = context.storage.get(t.JOURNAL, update.sub, _INDEX_0)
    assert first is not None, "an invocation that has not completed has its input"
    update.row = members.join(context, update.row, first.raw[HEADER_BYTES:], stamp)
    update.save(context, Status.SCHEDULED)


def enter(context: ApplyContext, update: InvocationUpdate) -> None:
    """Run an invocation that is due, or let it wait for its virtual object, or for the threads of its earlier run."""
    row = update.row
    if row.target.type is _EXCLUSIVE:
        position = locks.enter(context, update.object, update.id)
        if position is not None:
            update.save(context, Status.INBOXED, inbox_sequence=position)
            return
    elif (row.resets or row.has_key) and left_threads.are_awaited(context.storage, update.id):
        update.row = row.with_extras(awaits_threads=True)
        update.save(context, Status.SCHEDULED)
        return
    start_attempt(context, update)


def take_over(context: ApplyContext, update: InvocationUpdate) -> None:
    """Run the replacement of a paused run, which has kept its object, as soon as that run's threads have ended."""
    if not left_threads.are_awaited(context.storage, update.id):
        start_attempt(context, update)
    elif update.row.target.type is _EXCLUSIVE:
        update.save(context, Status.INBOXED, inbox_sequence=locks.enter_first(context, update.object, update.id))
    else:
        enter(context, update)


def start_attempt(context: ApplyContext, update: InvocationUpdate, **changes: Any) -> None:
    """Start the next attempt, or queue for permits if a limit does not allow it yet."""
    if update.row.waiting is not None:
        suspension.note_awaited(context, update, update.row.waiting.named_signals, update.row.waiting.code_digest)
    row = update.row
    if row.extras is not None and (stand_in := row.extras.stand_in) is not None:
        update.save(context, Status.BACKING_OFF)
        if stand_in.phase is Phase.QUEUED:
            context.queue.append(DeliverCall(row.id, row.incarnation))
        return
    if row.status is Status.BACKING_OFF and row.detached_until_ms and permits.holds_stopped_limit(context, row):
        update.save(context, Status.BACKING_OFF, detached_until_ms=0)  # This releases the permits, so the retry queues.
    if update.row.status is Status.INVOKED or update.row.detached_until_ms:  # It holds its permits.
        _start_attempt(context, update, **changes)
    else:
        is_resumed_retry = update.row.status is Status.PAUSED and _is_resumed_retry(context, update.row)
        _acquire_permits(context, update, update.row.status not in _IDLE or is_resumed_retry, **changes)


def _is_resumed_retry(context: ApplyContext, row: Invocation) -> bool:
    """Return whether a resumed invocation retries a failure, in which case the attempt counts toward rates."""
    return context.format >= RESUMED_RETRIES_FORMAT and row.has_failed_since_progress


def _only_resumes(context: ApplyContext, row: Invocation) -> bool:
    """Return whether an invocation that has made progress has failed since only because its app was away."""
    is_blameless = 0 < row.unreached == row.retry_count and row.commands > 1 and not row.failed_steps
    return is_blameless and context.format >= RESERVED_STARTS_FORMAT


def _acquire_permits(context: ApplyContext, update: InvocationUpdate, counts: bool, **changes: Any) -> None:
    """Start an attempt of an invocation that holds no permits, under the limits that the current rules name.

    ``counts`` is whether the start counts toward rate limits.
    """
    if (flow := changed_flow(context.limit_rules, context.storage, update.row)) is not None:
        update.row = replace(update.row, flow=flow)
    row = update.row
    if row.flow is None:
        _start_attempt(context, update, **changes)
    else:
        if row.status is Status.INBOXED:  # A speculative attempt has run without permits.
            locks.interrupt(context, update.object, including_holder=True)
        _start_if_permitted(context, update, row.flow, 0, counts, **changes)


def apply_withdraw_attempt(context: ApplyContext, command: WithdrawAttempt) -> None:
    """Undo the start of an attempt that was never sent, and start it again."""
    update = load(context, command.id)
    if update is None or update.row.status is not Status.INVOKED:
        return
    row = update.row
    if (row.attempt, row.incarnation) != (command.attempt, command.incarnation):
        return
    if row.pause_requested:
        update.row = reservations.refund(context, row)
        update.save(context, Status.PAUSED)
        return
    if row.may_expire:
        context.set_timer(_expiry_ms(row), t.expiry_timer(row))
    # An invocation with stored commands has started, even if this is still its first attempt under a new leader.
    has_started = row.commands != 1 or command.may_have_begun
    update.save(context, Status.SUSPENDED, attempt=row.attempt - (not has_started))
    if row.reservation is not None:
        assert row.flow is not None
        places = tuple(grant.withdrawn(row.flow.priority) for grant in row.reservation.grants)
        update.row = update.row.with_extras(reservation=Reservation(places, row.ready_ms))
    _acquire_permits(context, update, counts=row.commands == 1 or row.retry_count > 0)
    reservations.refund(context, row)  # After the new request, so that no later call gets the start.


def apply_spill(context: ApplyContext, command: SpillAttempt) -> None:
    """Put an attempt into a stored queue. One that was paused or cancelled meanwhile goes back to the invoker."""
    update = load(context, command.id)
    if update is None or update.row.status is not _INVOKED or update.row.is_spilled:
        return
    row = update.row
    if (row.attempt, row.incarnation) != (command.attempt, command.incarnation):
        return
    if not spills.needs_invoker(row):
        context.storage.put_invocation(update.sub, spills.add(context, row, is_in_ramp=command.is_in_ramp))
        return
    spills.return_to_invoker(context, row)
    if row.pause_requested:
        context.actions.append(SuspendAttempt(row.id, row.attempt))


def apply_recall(context: ApplyContext, command: RecallInvocation) -> None:
    update = load(context, command.id)
    if update is None or not update.row.is_spilled:
        return
    update.row = row = spills.remove(context, update.row, uses_turn=True)
    if row.status is _INVOKED:
        context.storage.put_invocation(update.sub, row)
        spills.return_to_invoker(context, row)
        return
    if command.deployment and row.deployment == command.source:
        update.deployment = command.deployment
    start_attempt(context, update)


def _start_if_permitted(
    context: ApplyContext, update: InvocationUpdate, flow: Flow, held: int, counts: bool, **changes: Any
) -> None:
    """Acquire the permits of ``flow`` after the first ``held``. Start an attempt, or save the invocation as LIMITED."""
    counts = counts and not _only_resumes(context, update.row)
    update.row, held = permits.acquire_all(context, update.row, held, counts=counts)
    if held < len(flow.uses):
        update.save(
            context, Status.LIMITED, waiting=None, next_retry_ms=0, pause_requested=False, permits_held=held, **changes
        )
        return
    if flow.expires_ms > 0:
        context.drop_timer(_expiry_ms(update.row), t.expiry_timer(update.row))
    _start_attempt(context, update, permits_held=held, **changes)


def _start_attempt(context: ApplyContext, update: InvocationUpdate, **changes: Any) -> None:
    """Save the invocation as INVOKED with the next attempt number, and request that attempt. It holds its permits."""
    if update.row.status is Status.LIMITED:
        context.actions.append(LimitWaited(update.row.target.service, context.now_ms - update.row.status_ms))
    attempt = update.row.attempt + 1
    update.save(
        context, Status.INVOKED,
        attempt=attempt, waiting=None, next_retry_ms=0, replayed=update.length, pause_requested=False, **changes,
    )  # fmt: skip
    context.actions.append(StartAttempt(update.row))


def apply_limit_taken(context: ApplyContext, command: LimitTaken) -> None:
    """Accept a granted permit and acquire the remaining ones. Release it if the invocation no longer waits for it."""
    update = load(context, command.id)
    if update is None or not permits.waits_for(update.row, command.limit):
        reservations.return_grant(context, command.grant)
        context.send(LeaveLimit(command.limit))
        return
    if command.grant is not None:
        update.row = reservations.with_grant(context, update.row, command.grant)
    held = update.row.permits_held + 1
    if (flow := changed_flow(context.limit_rules, context.storage, update.row)) is not None:
        held = permits.retain_common_permits(context, update.row, held, flow)
        update.row = replace(update.row, flow=flow)
    row = update.row
    assert row.flow is not None
    held = permits.retain_permits_before_stopped_limit(context, row, held)
    # An invocation that was suspended or paused without a failure does not count toward rates.
    counts = not row.has_started or row.retry_count > 0 or _is_resumed_retry(context, row)
    if row.reservation is not None:
        update.row = reservations.refund(context, row, kept=[limit_id(use.name) for use in row.flow.uses[:held]])
    _start_if_permitted(context, update, row.flow, held, counts)


def suspend(context: ApplyContext, update: InvocationUpdate, waiting: Waiting) -> None:
    """Suspend until an awaited notification is in the journal, or start a new attempt if one already is."""
    note_detached_steps(update, may_run=False)
    if update.row.is_under_holds:
        hold_release.suspended(context, update)
    if update.row.resets and (reason := gone_callees.reason_to_pause(context, update, waiting.completions)):
        update.record(context, Status.PAUSED, reason.failure)
        update.save(context, Status.PAUSED, waiting=waiting, last_failure=reason, pause_requested=False)
    elif update.row.pause_requested:
        update.save(context, Status.PAUSED, waiting=waiting)
    elif (left := suspension.remaining(context, update, waiting)) is None:
        suspension.note_awaited(context, update, waiting.named_signals, waiting.code_digest)
        start_attempt(context, update)
    else:
        update.save(context, Status.SUSPENDED, waiting=left)


def note_detached_steps(update: InvocationUpdate, may_run: bool) -> None:
    """Record, at the end of an attempt, whether a process of the app may still run steps of the invocation."""
    if update.row.may_have_detached_steps != may_run:
        update.row = replace(update.row, may_have_detached_steps=may_run)


def suspend_until_retry(context: ApplyContext, update: InvocationUpdate, waiting: Waiting, retry_at_ms: int) -> None:
    """Back off until a failed step is due, or until the journal has something else that the handler waits for."""
    counts = step_failures.counts_while_waiting(context, update, waiting.completions)
    if update.row.pause_requested:
        update.save(context, Status.PAUSED, **counts)
        return
    left, due_ms = suspension.remaining(context, update, waiting), t.clamp_time(retry_at_ms)
    # The permits are released even if it continues at once, so that a rate counts the next attempt.
    update.save(context, Status.BACKING_OFF, **counts, waiting=left, next_retry_ms=due_ms, detached_until_ms=0)
    if left is None:
        start_attempt(context, update)
    else:
        context.set_timer(due_ms, t.timer(TimerKind.RETRY, update.id, update.row.attempt))


def save_and_wake(context: ApplyContext, update: InvocationUpdate) -> None:
    """Save the row after notifications were appended, and wake the invocation if it waits for one of them."""
    waiting = update.row.waiting
    if waiting is None or update.row.status not in (Status.SUSPENDED, Status.BACKING_OFF):
        update.save(context, update.row.status)
    elif (left := suspension.remaining_after(waiting, update.unsent_keys, update.unsent)) is None:
        retry_now(context, update)
    else:
        update.save(context, update.row.status, waiting=left)


def back_off(
    context: ApplyContext,
    update: InvocationUpdate,
    last: LastFailure,
    retry_at_ms: int,
    *,
    reached: bool = True,
    limited: bool = True,
    detached: bool = False,
    awaits_app: bool = False,
    is_in_ramp: bool = False,
) -> None:
    """Record a failed attempt and schedule the next one. The keyword arguments are as in `AttemptFailed`.

    A failure that is not ``reached`` or not ``limited`` does not count toward the maximum number of attempts. Detached
    steps keep their permits if the next attempt is due before their app cancels them.
    """
    due_ms = t.clamp_time(retry_at_ms)
    if not reached and update.row.may_expire and context.format >= UNREACHED_APP_FORMAT:
        context.set_timer(_expiry_ms(update.row), t.expiry_timer(update.row))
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
    if awaits_app and context.format >= SPILL_FORMAT and not (failed["detached_until_ms"] or update.row.is_spilled):
        row = replace(update.row, status=Status.BACKING_OFF, status_ms=context.now_ms, **failed)
        extras = spills.add(context, row, is_in_ramp=is_in_ramp).extras
        update.save(context, Status.BACKING_OFF, **failed, next_retry_ms=0, extras=extras)
        return
    update.save(context, Status.BACKING_OFF, **failed, next_retry_ms=due_ms)
    context.set_timer(due_ms, t.timer(TimerKind.RETRY, update.id, update.row.attempt))


def retry_now(context: ApplyContext, update: InvocationUpdate, **changes: Any) -> None:
    """Start the next attempt of a backing-off or paused invocation without waiting for its timer."""
    _drop_retry(context, update.row)
    start_attempt(context, update, **changes)


def pause_idle(context: ApplyContext, update: InvocationUpdate) -> None:
    """Pause an invocation that has no running attempt, on an operator's request."""
    _drop_retry(context, update.row)
    update.save(context, Status.PAUSED, next_retry_ms=0, pause_requested=True)


def pause_for_gone_callee(context: ApplyContext, update: InvocationUpdate, completion_id: int) -> None:
    """Pause a caller whose call will get no result. One that has yet to start pauses when it suspends."""
    gone_callees.note(context, update, completion_id)
    reason, row = gone_callees.reason_to_pause(context, update, [completion_id]), update.row
    if reason is None:
        return
    if row.status is Status.INVOKED:
        update.save(context, Status.INVOKED, last_failure=reason, pause_requested=True)
        context.actions.append(SuspendAttempt(update.id, row.attempt))
    elif row.status in (Status.SUSPENDED, Status.BACKING_OFF, Status.PAUSED):
        _drop_retry(context, row)
        update.record(context, Status.PAUSED, reason.failure)
        update.save(context, Status.PAUSED, last_failure=reason, next_retry_ms=0)


def pause(context: ApplyContext, update: InvocationUpdate, last: LastFailure) -> None:
    """Pause after a failed attempt, because the attempts are used up or the endpoint asked for it."""
    count = update.retry_count + 1
    if not update.row.pause_requested and suspension.is_cancelled_meanwhile(context, update):
        start_attempt(context, update, last_failure=last, retry_count=count)
    else:
        update.save(context, Status.PAUSED, last_failure=last, retry_count=count)


def is_unseen(context: ApplyContext, row: Invocation, *, attempt_was_unsent: bool = False) -> bool:
    """Return whether the log proves that no app has begun the invocation, so that it has nothing to undo.

    `has_reached_app` alone is no proof, because a step can begin before its command is stored. An attempt under way
    may be at an app, and so may one that a lost leader had; the failure of the latter sets `may_have_detached_steps`.
    """
    if not row.has_started:
        return True
    if context.format < UNSEEN_CALLS_FORMAT or (row.status is _INVOKED and not (row.is_spilled or attempt_was_unsent)):
        return False
    return not (row.has_reached_app or row.may_have_detached_steps)


def _was_cancelled(row: Invocation, failure: Failure, *, by_end: bool, reported: Ending) -> bool:
    """Tell a cancellation or a kill from a handler's own error with the same code."""
    if row.ending and (by_end or reported):  # The node's own conflicts, as for an update of an ended run, count too.
        return row.ending in (Ending.CANCELLED, Ending.KILLED)
    if row.was_cancel_requested:  # The handler may have wrapped the cancellation in an error of its own.
        return True
    return failure.code == CANCELLED.code and (not by_end or row.cancelled_ms > 0 or failure in (CANCELLED, KILLED))


def finish(
    context: ApplyContext,
    update: InvocationUpdate,
    value: bytes | None,
    failure: Failure | None,
    *,
    by_end: bool = False,
    standing: int | None = None,
    attempt_was_unsent: bool = False,
    reported: Ending = Ending.UNRECORDED,
) -> None:
    """Complete an invocation: deliver its result, release its permits and its object, and start its retention.

    ``by_end`` is true if the result comes from the handler's own End frame. ``standing`` has the flags of
    `StandingWork` that come with the result. ``reported`` is the ending of the run whose result this one takes over.
    """
    was_unseen = not by_end and is_unseen(context, update.row, attempt_was_unsent=attempt_was_unsent)
    if update.row.extras is not None:
        if update.row.status is _LIMITED or update.row.is_spilled:
            update.row = reservations.refund(context, update.row)
        if update.row.is_spilled:
            update.row = spills.remove(context, update.row)
        if update.row.stand_in is not None:
            update.row = stand_in_rows.remove(context, update.row)
    if failure is not None or standing:
        standing_work.record_end(context, update, failure, standing, by_end)
    row = update.row
    if (row.extras is not None or row.flow is not None) and row.is_under_holds:
        if not by_end:
            hold_release.await_detached_steps(context, update)
        hold_release.end_all(context, update)
        row = update.row
    if row.signals and was_unseen:
        unread.before_start(context, update)
        row = update.row
    if row.target.type is _WORKFLOW_RUN and (by_end or was_unseen):
        unread.promises_at_end(context, update, has_failed=failure is not None)
    if row.stop is not None and failure == CANCELLED:  # Other SDKs don't read the cause in the cancel signal.
        failure = row.stop.cause
    if failure is not None:
        row = endings.record(context, update, failure, by_end=by_end, reported=reported)
    is_fault = failure is not None
    if row.flow is not None:
        if row.membership is not None:
            members.leave(context, row)
            if row.membership.phase is MemberPhase.CANCELLING and failure == CANCELLED:
                failure = members.superseded(row.membership.other)
            is_fault = failure is not None and not members.was_superseded(row, failure)
        elif row.flow.is_batch:
            batches.answer(context, row, value, failure)
        if row.deadline_at_ms:
            context.drop_timer(row.deadline_at_ms, t.timer(TimerKind.DEADLINE, row.id))
        if failure is not None and is_fault and row.flow.on_failure is not None:
            failure_handler.call(context, row, row.flow.on_failure, failure)
    is_exclusive = row.target.type is _EXCLUSIVE
    if is_exclusive and not (by_end and row.attempt == 1) and row.status is not Status.SCHEDULED:
        locks.interrupt(context, update.object)
    if update.stream is not row.stream:  # Items were emitted in the same command as the result.
        update.row = row = replace(row, stream=update.stream)
    if row.may_have_detached_steps and not by_end:
        context.actions.append(DetachedStepsKilled(row))
    is_withdrawn = failure is not None and (
        not is_fault or _was_cancelled(row, failure, by_end=by_end, reported=reported)
    )
    took_ms = context.now_ms - row.created_ms
    if row.extras is None or row.stand_in is None:  # A stand-in's end says nothing about a handler.
        context.actions.append(
            InvocationTimed(row.target, took_ms, is_fault, failure, is_withdrawn, row.id, bool(row.sinks))
        )
    context.actions.append(InvocationCompleted(row.id, value, failure))
    has_threads = row.extras is not None and left_threads.begin_wait(context, update)
    if has_threads:
        update.row = row = replace(row, sinks=left_threads.answer_schedules(context, row, failure))
    if row.sinks:
        _respond(context, update, value, failure)
    if row.cancelled_ms or (not by_end and row.commands > 1):
        sharing.leave_attached(context, update)
    if row.extras is not None and row.extras.updates:
        _fail_updates(context, update, failure)
    if row.status is not _INVOKED or update.sleeps > 0:
        drop_pending(context, update)
    if row.extras is not None and row.extras.awaits_events:
        waits.withdraw_all(context, update)
    if row.list_bytes:
        list_reads.release(context, update)
    if is_fault:
        retention.keep_failure(context, update)
        row = update.row
    if (retention_ms := retention.retention_ms(row)) > 0:
        if row.completion_retention_ms > row.journal_retention_ms:
            retention.limit_result(context, update)
        large_reads.drop_values(context, update)
        if failure is not None and context.format >= RESET_FORMAT and any(row.by_id == s.caller for s in row.sinks):
            update.row = update.row.with_extras(has_failed_its_caller=row.by is InvokedBy.SERVICE)
        update.save(
            context, _COMPLETED,
            completed_ms=context.now_ms, failure=failure, sinks=(), waiting=None, next_retry_ms=0,
        )  # fmt: skip
        retention.retain(context, update, value, retention_ms)
    else:
        if row.status is Status.INVOKED:
            context.storage.delete(t.RUNNING, b"", row.id)
        if row.retry_count or row.status is Status.PAUSED or not row.attempt:
            context.actions.append(StallChanged(replace(row, status=Status.COMPLETED)))
        permits.release_all(context, row)
        update.release_step_permits(context)
        retention.remove(context, update)
    if is_exclusive and row.status not in _BEFORE_LOCK and not has_threads:
        release_object(context, update.object, update.id)


def _respond(context: ApplyContext, update: InvocationUpdate, value: bytes | None, failure: Failure | None) -> None:
    row, step, ending = update.row, "", update.row.ending.decision
    if failure is not None:
        journal = {"journal_length": update.length, "journal_bytes": update.journal_bytes}
        step = step_for_caller(context, replace(row, failure=failure, output_index=update.output_index, **journal))
    recipients = []
    for sink in row.sinks:
        standing = None if row.extras is None else standing_work.for_sink(context, row, sink)
        if len(row.sinks) == 1:
            context.respond(sink, value, failure, standing, step, ending)
            return
        recipients.append((sink, standing))
    shared_results.send(context, row.id, t.SharedResult(value, failure, step, ending=ending), recipients)


def waiting_update(context: ApplyContext, update_id: bytes) -> InvocationUpdate | None:
    """Load an update that its run lists. Return None if it was killed meanwhile."""
    update = load(context, update_id)
    return update if update is not None and update.row.is_waiting_update else None


def _fail_updates(context: ApplyContext, run: InvocationUpdate, cause: Failure | None) -> None:
    """Fail the updates that a workflow's run has not answered when it ends; see `workflow_updates`."""
    target = run.row.target
    how = "" if cause is None else f" ({cause.message[:EVENT_CHARACTERS_MAX]})"
    failure = Failure(
        409, f"the run of {local_name(target.service)}/{target.key} has ended without answering this update{how}"
    )
    for update_id in waiting_updates.remove_all(context, run):
        if (update := waiting_update(context, update_id)) is not None:
            finish(context, update, value=None, failure=failure)


def release_object(context: ApplyContext, object_group: bytes, invocation_id: bytes) -> None:
    """Release an object's lock, and start the next call in its inbox."""
    successor_id = locks.leave(context, object_group, invocation_id)
    if successor_id is not None:
        successor = load(context, successor_id)
        assert successor is not None, "every call in an inbox has a row"
        start_attempt(context, successor)


def kill(context: ApplyContext, update: InvocationUpdate) -> None:
    """Complete an invocation without running its code, and kill all its callees, including delayed ones."""
    report_to_trace(context, update, KILLED)
    last_words.interrupt(context, update)
    if update.row.status is Status.INVOKED and not update.row.is_spilled:
        retained_permits.retain_for_kill(context, update)
        context.actions.append(AbortAttempt(update.id))
    elif update.row.retry_count and update.row.uses_own_sdk and _has_unrecorded_detached_steps(context, update):
        context.actions.append(DetachedStepsKilled(update.row))
    if update.length > update.commands:  # Each call has a notification, so without any there are no callees.
        for callee in callees(context.storage, update.id):
            context.send(Kill(callee, parent=update.id))
    left_calls.kill_all(context, update)
    if update.row.has_left_threads:  # A kill is the operator's way to free a key at once.
        left_threads.forget_all(context, update.id)
    hold_release.await_unknown_batch(context, update.row)
    finish(context, update, value=None, failure=KILLED)


def _has_unrecorded_detached_steps(context: ApplyContext, update: InvocationUpdate) -> bool:
    """Return whether steps may have outlived an attempt that failed before the log could record that fact."""
    if update.row.may_have_detached_steps:
        return False
    last = update.row.last_failure
    is_recent = last is not None and last.related_index < 0 and context.now_ms < last.at_ms + DETACHED_STEP_MS
    return is_recent and retained_permits.has_open_step(context, update)


def report_to_trace(context: ApplyContext, update: InvocationUpdate, failure: Failure) -> None:
    """Report that the invocation is about to be ended from outside its code, if it is traced."""
    first = context.storage.get(t.JOURNAL, update.sub, _INDEX_0)
    if first is not None and context_of(first.raw) is not None:
        context.actions.append(InvocationStopped(update.row, first.raw, failure))


def drop_pending(context: ApplyContext, update: InvocationUpdate) -> None:
    """Delete the invocation's timers and inbox row, so that they can't affect a later invocation with the same id."""
    row = update.row
    if row.status is Status.SCHEDULED:
        context.drop_timer(row.execute_at_ms, t.timer(TimerKind.START, row.id))
    elif row.status is Status.INBOXED and row.target.type is _EXCLUSIVE:
        locks.leave_inbox(context, update.object, row.inbox_sequence)
    elif row.status is Status.BACKING_OFF:
        _drop_retry(context, row)
    if row.flow is not None and row.flow.expires_ms > 0:
        context.drop_timer(_expiry_ms(row), t.expiry_timer(row))
    if update.sleeps > 0:
        drop_sleeps(context, update)


def _expiry_ms(row: Invocation) -> int:
    return t.clamp_time(row.expiry_ms)


def _drop_retry(context: ApplyContext, row: Invocation) -> None:
    if row.status is Status.BACKING_OFF:
        context.drop_timer(row.next_retry_ms, t.timer(TimerKind.RETRY, row.id, row.attempt))


def drop_sleeps(context: ApplyContext, update: InvocationUpdate) -> None:
    """Delete the timers of all sleeps in the invocation's journal."""
    for _, frame in context.storage.scan(t.JOURNAL, update.sub):
        if int.from_bytes(frame.raw[:2], "big") == MessageType.SLEEP:
            sleep = pb.SleepCommandMessage.FromString(frame.raw[HEADER_BYTES:])
            context.drop_timer(sleep.wake_up_time, t.timer(TimerKind.SLEEP, update.id, sleep.result_completion_id))
    update.sleeps = 0
