"""Starts the runs of schedules, and applies their overlap policy. `model.features.schedule` has a diagram.

A run is an ordinary invocation. Its id is derived from the schedule's name and the due time, so the same run can't
start twice while it is retained. Beyond that, `covered_times` keeps a backfill from repeating it.

A *backfill* is an operator's request to run past due times. A *catch-up* runs the due times that were missed.

The overlap policy is meant for a run that takes longer than its interval. A run can also be active at the next due time
merely because it started late: it belongs to a backfill or a catch-up, waited behind one, or was held up by a
fail-over. The regular run is then *deferred*: it waits instead of being skipped or cancelling the active run.

Under `skip`, a deferred run is skipped after all once the active run has lasted so long that it would have overlapped
even with a punctual start. So a late schedule has the same runs as a punctual one, and a slow handler builds no queue.
"""

from __future__ import annotations

from typing import Any

from google.protobuf.message import DecodeError
from msgspec.structs import replace

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.machine.journal.notification import failure_of
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.action import Outcome, ScheduleChanged
from holdfast_partition_processor.model.cluster.release import (
    COVERED_TIMES_FORMAT,
    DUE_TIMES_FORMAT,
    REPLACED_RUNS_FORMAT,
    SCHEDULE_TIMES_FORMAT,
)
from holdfast_partition_processor.model.failures import CANCELLED
from holdfast_partition_processor.model.features.periods import includes, with_fewer_gaps, with_period, without_period
from holdfast_partition_processor.model.features.schedule import (
    DUE,
    GAPS_MAX,
    LATE_MS,
    RUN_ENDED,
    WAITING_MAX,
    Schedule,
    covered_times,
    delay_of,
    format_due_time,
)
from holdfast_partition_processor.model.ids import invocation_id_of
from holdfast_partition_processor.model.tables import TimerKind
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.names.identifiers import DUE_HEADER, INVOCATION_ID_BYTES, SCHEDULE_HEADER, encode_invocation_id
from holdfast_proto.names.namespaces import local_name

DEFERRED_MAX = 2 * WAITING_MAX
"""Maximum number of queued runs when a regular run joins them. It leaves space behind the largest backfill."""
ON_TIME_MS_MAX = 250
"""A run that starts within this time of its due time is not late."""
_FAILURE_CHARACTERS_MAX = 500
_NUMBER_MAX = 2**32 - 1


def apply_put_schedule(context: ApplyContext, command: c.PutSchedule) -> None:
    """Create a schedule or replace its spec. Its timer fires at once, so that the leader computes the due times."""
    if len(command.id) != INVOCATION_ID_BYTES:
        context.reply(command.request, Outcome.INVALID, f"the id of a schedule has {INVOCATION_ID_BYTES} bytes")
        return
    found = _load(context, command.id)
    if found is None:
        row = Schedule(
            id=command.id, spec=command.spec, service=command.service, created_ms=context.now_ms,
            modified_ms=context.now_ms, incarnation=context.index, version=context.index, done_ms=context.now_ms,
        )  # fmt: skip
    elif command.must_be_new or found.service != command.service:
        context.reply(command.request, Outcome.CONFLICT, found.service)
        return
    else:
        _set_timer(context, found, 0)
        # A due time that has just passed, and has not run yet, still runs under the new spec.
        is_late = 0 < found.next_ms <= context.now_ms and not found.paused
        done_ms = found.next_ms - 1 if is_late else context.now_ms
        row = replace(found, spec=command.spec, modified_ms=context.now_ms, version=context.index, done_ms=done_ms)
        row = replace(row, next_ms=0, call=None, problem="")
    _save(context, row if row.paused else _set_timer(context, row, context.now_ms))
    context.reply(command.request, Outcome.DONE)


def apply_drop_schedule(context: ApplyContext, command: c.DropSchedule) -> None:
    found = _load(context, command.id)
    if found is None:
        context.reply(command.request, Outcome.NOT_FOUND)
    elif found.service != command.service:
        context.reply(command.request, Outcome.CONFLICT, found.service)
    else:
        _set_timer(context, found, 0)
        context.actions.append(ScheduleChanged(found, None))
        context.storage.delete(t.SCHEDULES, b"", command.id)
        context.reply(command.request, Outcome.DONE)


def apply_pause_schedule(context: ApplyContext, command: c.PauseSchedule) -> None:
    row = _load(context, command.id)
    if row is None:
        context.reply(command.request, Outcome.NOT_FOUND)
        return
    if row.paused != command.paused:
        row = replace(
            _set_timer(context, row, 0), paused=command.paused, version=context.index, modified_ms=context.now_ms
        )
        if not command.paused:
            row = _start_next_queued(context, _set_timer(context, replace(row, done_ms=context.now_ms), context.now_ms))
        _save(context, replace(row, next_ms=0))
    context.reply(command.request, Outcome.DONE)


def apply_schedule_fired(context: ApplyContext, command: c.ScheduleFired) -> None:
    """Handle the due times that the leader computed and set the next timer, unless the schedule has changed since."""
    row = _load(context, command.id)
    if row is None or row.version != command.version or not row.wake_ms or row.wake_ms != command.woke_ms:
        return
    row = _cover(row, (command.gap[1] if command.gap else row.done_ms) + 1, command.done_ms)
    row = replace(
        _set_timer(context, _discount_delay(context, row), command.wake_ms),
        done_ms=max(row.done_ms, command.done_ms), next_ms=command.next_ms, call=command.call or row.call,
        gap=command.gap or row.gap, problem=command.problem,
    )  # fmt: skip
    if context.format < DUE_TIMES_FORMAT:
        for due_ms in command.due:
            row = _handle_due_time(context, row, due_ms, command.queued)
    else:
        row = _handle_due_times(context, row, command)
    _save(context, row)


def apply_run_schedule(context: ApplyContext, command: c.RunSchedule) -> None:
    """Start or queue a manual run or a backfill. Reply DONE if a run started, and IN_PROGRESS if all of them wait."""
    row = _load(context, command.id)
    if row is None:
        context.reply(command.request, Outcome.NOT_FOUND)
        return
    if len(row.waiting) + len(command.due) > WAITING_MAX:
        context.reply(command.request, Outcome.INVALID, f"{len(row.waiting):,} runs wait, the limit is {WAITING_MAX:,}")
        return
    before = row = replace(row, call=command.call or row.call)
    for due_ms in command.due or (context.now_ms,):
        row = _handle_due_time(context, row, due_ms, queued=bool(command.due))
    if row.started == before.started and row.waiting == before.waiting:
        context.reply(command.request, Outcome.CONFLICT, encode_invocation_id(row.running_id))
        return
    if context.format >= SCHEDULE_TIMES_FORMAT:
        if command.due:
            row = replace(row, backlog_last_ms=command.due[-1], skipped_at_ms=0, missed_at_ms=0)
        elif row.started > before.started:
            row = replace(row, running_since_ms=0)  # A manual run is not late.
    if command.due:
        row = _cover(row, command.due[0], command.due[-1])
        if row.skipped_period and all(includes(covered_times(row), end_ms) for end_ms in row.skipped_period):
            row = replace(row, skipped_period=None)
    _save(context, row)
    if row.started > before.started:
        context.reply(command.request, Outcome.DONE, encode_invocation_id(row.last_id))
    else:
        context.reply(command.request, Outcome.IN_PROGRESS, encode_invocation_id(row.running_id))


def run_ended(context: ApplyContext, command: c.InvocationResponse) -> None:
    """Record the result of a run in its schedule, and start the next queued run once its threads have ended."""
    sink = command.sink
    row = _load(context, sink.caller)
    if row is None or sink.incarnation != row.incarnation:
        return
    is_replaced = context.format >= REPLACED_RUNS_FORMAT and row.takes_over and row.running == sink.completion_id
    if command.threads is not c.RunThreads.ENDED:
        row = _with_result(row, command.notification, is_replaced=is_replaced)
    if row.running == sink.completion_id and command.threads is not c.RunThreads.RUNNING:
        row = replace(_skip_overlapped(context, row), running=0, running_id=b"")
        if not row.paused:
            row = _start_next_queued(context, row)
    _save(context, row)


def _with_result(row: Schedule, notification: bytes, *, is_replaced: bool) -> Schedule:
    try:
        result = pb.Notification.FromString(notification)
    except DecodeError:  # A log may hold any bytes.
        return row
    if result.WhichOneof("result") != "failure":
        return replace(row, last_failure="")
    failure = failure_of(result.failure)
    if is_replaced and failure.code == CANCELLED.code:
        # An earlier failure stays, since nothing has succeeded. Earlier formats recorded these cancellations too.
        return replace(row, last_failure="") if row.last_failure.startswith(f"[{CANCELLED.code}]") else row
    message = f"[{failure.code}] {failure.message}"[:_FAILURE_CHARACTERS_MAX]
    return replace(row, failed=row.failed + 1, last_failure=message)


def _discount_delay(context: ApplyContext, row: Schedule) -> Schedule:
    """If the schedule's timer is late, assume that the active run was held up too, since the timer's previous firing.

    At most LATE_MS is discounted, and only while no run waits, so that a stuck run cannot collect a queue.
    """
    is_late = context.now_ms > row.wake_ms + ON_TIME_MS_MAX
    if not (is_late and row.spec.overlap is c.Overlap.SKIP and row.running and row.running_since_ms) or row.waiting:
        return row
    held_up_ms = max(0, min(context.now_ms - row.done_ms - delay_of(row), LATE_MS))
    return replace(row, running_since_ms=min(context.now_ms, row.running_since_ms + held_up_ms))


def _handle_due_times(context: ApplyContext, row: Schedule, command: c.ScheduleFired) -> Schedule:
    """Start, queue, defer or skip the runs for the due times that the leader found."""
    if command.gap:
        row = replace(row, missed_at_ms=context.now_ms)
    if not command.due:
        return row
    overlap = row.spec.overlap
    for due_ms in command.due:
        if command.queued or _defers(context, row, due_ms, command.next_ms):
            row = _handle_due_time(context, row, due_ms, queued=True, waiting_max=DEFERRED_MAX)
            continue
        if overlap is c.Overlap.CANCEL and row.running and not row.takes_over and not _has_backlog(row):
            row = _skip(context, replace(row, waiting=()), *row.waiting)  # The newest run replaces deferred ones.
        row = _handle_due_time(context, row, due_ms, queued=False)
    if command.queued and row.spec.missed is c.Missed.ALL:
        row = replace(row, backlog_last_ms=command.due[-1])
    return _skip_overlapped(context, row)


def _defers(context: ApplyContext, row: Schedule, due_ms: int, next_ms: int) -> bool:
    """Return whether a regular run waits for the active run, whatever the overlap policy says."""
    if not row.running:
        return False
    elapsed_ms = context.now_ms - row.running_since_ms + ON_TIME_MS_MAX
    if row.spec.overlap is c.Overlap.CANCEL:
        # Even a backfill run is cancelled after about one interval, because some runs end in no other way.
        interval_ms = due_ms - row.last_due_ms if next_ms == 0 else min(due_ms - row.last_due_ms, next_ms - due_ms)
        return not row.takes_over and elapsed_ms < interval_ms * 9 // 10
    return _has_backlog(row) or (row.spec.overlap is c.Overlap.SKIP and row.last_due_ms + elapsed_ms < due_ms)


def _skip_overlapped(context: ApplyContext, row: Schedule) -> Schedule:
    """Skip the deferred runs that the active run would have overlapped even if it had started at its due time."""
    if row.spec.overlap is not c.Overlap.SKIP or not row.running or not row.running_since_ms or _has_backlog(row):
        return row
    ends_ms = row.last_due_ms + context.now_ms - row.running_since_ms
    overlapped = [due_ms for due_ms in row.waiting if row.last_due_ms < due_ms < ends_ms]
    kept = tuple(due_ms for due_ms in row.waiting if not row.last_due_ms < due_ms < ends_ms)
    return _skip(context, replace(row, waiting=kept), *overlapped)


def _has_backlog(row: Schedule) -> bool:
    """Return whether the last run of a backfill or catch-up has yet to end."""
    last_ms = row.backlog_last_ms
    return last_ms != 0 and (last_ms in row.waiting or (row.running != 0 and last_ms == row.last_due_ms))


def _skip(context: ApplyContext, row: Schedule, *due: int) -> Schedule:
    """Record that the runs for these due times were skipped."""
    at_ms = context.now_ms if context.format >= SCHEDULE_TIMES_FORMAT else 0
    for due_ms in due:
        row = replace(_uncover(row, due_ms), skipped=row.skipped + 1, skipped_at_ms=at_ms)
    return row


def _cover(row: Schedule, first_ms: int, last_ms: int) -> Schedule:
    return row if row.covered is None else replace(row, covered=with_period(row.covered, first_ms, last_ms))


def _uncover(row: Schedule, due_ms: int) -> Schedule:
    """Leave a skipped due time to a backfill. The gap begins at the run before it, so skips in a row make one gap."""
    if row.covered is None:
        return row
    previous_ms = max([row.newest_due_ms, *(each for each in row.waiting if each <= due_ms)])
    if previous_ms == due_ms:  # A backfill came before the timer.
        return row
    first_ms = row.skipped_period[0] if row.skipped_period and previous_ms < row.skipped_period[0] else due_ms
    covered = without_period(row.covered, min(previous_ms + 1, due_ms), due_ms)
    return replace(row, covered=covered, skipped_period=(min(first_ms, due_ms), due_ms))


def _handle_due_time(
    context: ApplyContext, row: Schedule, due_ms: int, queued: bool, waiting_max: int = WAITING_MAX
) -> Schedule:
    """Start, queue or skip the run for ``due_ms``. With ``queued`` it waits, regardless of the overlap policy."""
    overlap = row.spec.overlap
    if not row.running or overlap is c.Overlap.PARALLEL:
        return _start_run(context, row, due_ms)
    if overlap is c.Overlap.CANCEL and not queued:
        if row.takes_over:
            replaced_ms = row.waiting[0] if row.waiting else due_ms  # A change of policy may have emptied the queue.
            return _skip(context, replace(row, waiting=(due_ms, *row.waiting[1:])), replaced_ms)
        context.send(c.Cancel(row.running_id))
        return replace(row, waiting=(due_ms, *row.waiting), takes_over=True)
    if (queued or overlap is c.Overlap.QUEUE) and len(row.waiting) < waiting_max:
        return replace(row, waiting=(*row.waiting, due_ms))
    return _skip(context, row, due_ms)


def _start_next_queued(context: ApplyContext, row: Schedule) -> Schedule:
    if row.running or not row.waiting:
        return row
    started = _start_run(context, replace(row, waiting=row.waiting[1:], takes_over=False), row.waiting[0])
    return replace(started, running_since_ms=0) if row.takes_over else started  # A slow cancellation defers nothing.


def _start_run(context: ApplyContext, row: Schedule, due_ms: int) -> Schedule:
    """Send the `Invoke` for the run that is due at ``due_ms``, and return the schedule's new row."""
    spec, call, text = row.spec, row.call or c.ResolvedCall(row.spec.target), format_due_time(due_ms)
    target = replace(call.target, key=spec.target.key and spec.target.key.replace(DUE, text))
    idempotency_key = None if target.type is c.HandlerType.WORKFLOW_RUN else f"{local_name(spec.name)} {text}"
    invocation_id = invocation_id_of(target, idempotency_key, bytes(INVOCATION_ID_BYTES))
    number = row.started % _NUMBER_MAX + 1
    headers = pb.InputCommandMessage(
        headers=[pb.Header(key=SCHEDULE_HEADER, value=local_name(spec.name)), pb.Header(key=DUE_HEADER, value=text)]
    )
    context.send(
        c.Invoke(
            id=invocation_id,
            target=target,
            input=spec.input + headers.SerializeToString(),  # Concatenated protobuf messages are merged.
            by=c.InvokedBy.SCHEDULE,
            by_id=spec.name.encode(),
            sink=c.ResponseSink(row.id, number, RUN_ENDED, row.incarnation),
            idempotency_key=idempotency_key,
            completion_retention_ms=call.completion_retention_ms,
            journal_retention_ms=call.journal_retention_ms,
            flow=call.flow,
        )
    )
    changes: dict[str, Any] = {"started": row.started + 1, "last_due_ms": due_ms, "last_id": invocation_id}
    if row.covered is not None:
        changes["newest_due_ms"] = max(row.newest_due_ms, due_ms)
    if spec.overlap is not c.Overlap.PARALLEL:
        changes |= {"running": number, "running_id": invocation_id}
        if context.format >= SCHEDULE_TIMES_FORMAT:
            changes["running_since_ms"] = context.now_ms
    return replace(row, **changes)


def _load(context: ApplyContext, schedule_id: bytes) -> Schedule | None:
    """Return a schedule's row. Its ``covered`` is None only while the format does not allow recording it."""
    row = context.storage.get(t.SCHEDULES, b"", schedule_id)
    if row is not None and row.covered is None and context.format >= COVERED_TIMES_FORMAT:
        return replace(row, covered=covered_times(row), newest_due_ms=row.done_ms)
    return row


def _save(context: ApplyContext, row: Schedule) -> None:
    if row.covered:
        row = replace(row, covered=with_fewer_gaps(row.covered, GAPS_MAX))
    context.actions.append(ScheduleChanged(_load(context, row.id), row))
    context.storage.put(t.SCHEDULES, b"", row.id, row)


def _set_timer(context: ApplyContext, row: Schedule, wake_ms: int) -> Schedule:
    """Replace the schedule's timer by one at ``wake_ms``, or by none if that is 0."""
    timer = t.timer(TimerKind.SCHEDULE, row.id)
    if row.wake_ms:
        context.drop_timer(row.wake_ms, timer)
    wake_ms = t.clamp_time(wake_ms)
    if wake_ms:
        context.set_timer(wake_ms, timer)
    return replace(row, wake_ms=wake_ms)
