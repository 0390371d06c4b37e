"""Calls: starting an invocation, attaching to an existing one, and returning its result to the caller.

Calls are deduplicated by id. The id of a workflow run or of a call with an idempotency key is a hash of its target and
key, so a repeated call finds the first invocation and receives its result. An ingress that sends a call again after
losing its leader also reuses the id.

A sink names the incarnation of the invocation that waits, so that a result never reaches a later use of the same id.
"""

from __future__ import annotations

from msgspec.structs import replace

from holdfast_partition_processor.machine import schedules
from holdfast_partition_processor.machine.context import ApplyContext, is_well_formed
from holdfast_partition_processor.machine.ending import endings, failure_handler, left_calls, sharing, standing_work
from holdfast_partition_processor.machine.events import topics, undelivered
from holdfast_partition_processor.machine.invocation import (
    access,
    dropped_starts,
    lifecycle,
    owners,
    used_keys,
    workflow_updates,
)
from holdfast_partition_processor.machine.invocation.queries import result_of
from holdfast_partition_processor.machine.invocation.update import InvocationUpdate, load
from holdfast_partition_processor.machine.objects import locks
from holdfast_partition_processor.machine.reset import earlier_runs, rerun
from holdfast_partition_processor.machine.reset.failed_step import step_for_caller
from holdfast_partition_processor.machine.retention import (
    gone_callees,
    late_results,
    original_input,
    retention,
    unconsumed,
)
from holdfast_partition_processor.machine.stand_ins import forwarding, turns
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model.action import InvocationCompleted, Outcome
from holdfast_partition_processor.model.cluster.release import (
    CLEANUP_FORMAT,
    DROPPED_STARTS_FORMAT,
    KEPT_FAILURES_FORMAT,
    RESET_FORMAT,
    SCHEDULED_WORKFLOWS_FORMAT,
)
from holdfast_partition_processor.model.failures import CANCELLED, KILLED
from holdfast_partition_processor.model.features.event import SUBSCRIBER_CALLED
from holdfast_partition_processor.model.features.schedule import RUN_ENDED
from holdfast_partition_processor.model.invocation import Invocation, Status
from holdfast_partition_processor.model.operations.failed_work import MessageKind, Unconsumed
from holdfast_proto.journal.framing import MessageType
from holdfast_proto.names.identifiers import INVOCATION_ID_BYTES, encode_invocation_id
from holdfast_proto.names.namespaces import SEPARATOR, local_name

NOT_FOUND = c.Failure(404, "invocation not found")
SECOND_RUN = c.Failure(409, "the workflow method was already invoked")
DUPLICATE_REQUEST = "sent again"
"""The detail of an ACCEPTED reply if the same request had been accepted before."""
_EXCLUSIVE, _ACCEPTED, _COMPLETED = c.HandlerType.EXCLUSIVE, Outcome.ACCEPTED, Status.COMPLETED  # Slow to look up.
_UPDATE, _WAIT_RESULT = c.HandlerType.WORKFLOW_UPDATE, MessageType.AWAIT_EVENT_COMPLETION


def apply_invoke(context: ApplyContext, command: c.Invoke) -> None:
    """Create the invocation or, if its id is in use, attach the caller to the existing one or refuse the call."""
    if len(command.id) != INVOCATION_ID_BYTES:
        context.reply(command.request, Outcome.INVALID, f"an invocation id has {INVOCATION_ID_BYTES} bytes")
        return
    update = load(context, command.id)
    if command.must_exist and (_is_key_free(context, update, command) or used_keys.lacks_result(update, command)):
        gone_callees.refuse(context, command)
    elif update is None:
        _create(context, command)
    elif is_duplicate_request(update.row, command):
        _attach_to_existing(context, update, command, _ACCEPTED, DUPLICATE_REQUEST)
    elif _is_repeated_by_restart(update, command):
        if (adopted := _adopt(context, update, command.by_id)) is None:
            _create(context, command)
        else:
            _call_existing(context, adopted, command)
    elif _is_key_free(context, update, command):
        earlier_runs.free_expired_key(context, update)
        _create(context, command)
    elif workflow_updates.is_of_replaced_run(context, update.row):
        retention.purge(context, update)
        _create(context, command)
    elif command.reruns_failed and _may_be_replaced(context, update.row):
        _replace_failed_run(context, update, command)
    elif command.follows_reset and used_keys.is_own_callee(update.row, command):
        context.send(c.ResetCallee(update.id, command.by_id, command.sink))
    else:
        _call_existing(context, update, command)


def _is_key_free(context: ApplyContext, holder: InvocationUpdate | None, command: c.Invoke) -> bool:
    if holder is None:
        return True
    return retention.is_expired(holder.row, context.now_ms) and not _continues_kept_failure(holder.row, command)


def _create(context: ApplyContext, command: c.Invoke) -> None:
    """Handle a call whose id is free."""
    if command.stand_in is not None:
        if not turns.signal_waiting_run(context, command):
            lifecycle.create(context, command)
        context.reply(command.request, _ACCEPTED)
    elif _may_take_turns(command) and turns.queue_call(context, command):
        context.reply(command.request, _ACCEPTED)
    elif command.sink is not None and waits_for_itself(context, command.target, command.sink.caller):
        context.respond(command.sink, value=None, failure=locks.self_deadlock(command.target))
    elif command.sink is not None and command.sink.notification == SUBSCRIBER_CALLED:
        lifecycle.create(context, replace(command, sink=None))
        context.respond(command.sink, value=None, failure=None)
        context.reply(command.request, _ACCEPTED)
    elif command.target.type is _UPDATE:
        context.reply(command.request, _ACCEPTED)  # It may end at once, and its caller must be waiting by then.
        workflow_updates.accept(context, command)
    else:
        lifecycle.create(context, command)
        context.reply(command.request, _ACCEPTED)


def _may_take_turns(command: c.Invoke) -> bool:
    """Rule out most calls cheaply: those of services, and those of objects in the default namespace."""
    kind = command.target.type
    return kind is _UPDATE or (
        kind is _EXCLUSIVE and (SEPARATOR in command.target.service or SEPARATOR in command.caller)
    )


def _call_existing(context: ApplyContext, update: InvocationUpdate, command: c.Invoke) -> None:
    """Handle a call whose id stays in use."""
    if not dropped_starts.is_refused(context, update.row, command):
        _record_if_unconsumed(context, update, command)
    if used_keys.refuse_other_input(context, update, command):
        return
    dropped_starts.note_call(context, update, command)
    used_keys.note_if_late(context, update, command)
    owners.note_call(context, update, command)
    if command.sink is None or not retention.is_workflow(update.row):  # A handler's call of a workflow is refused.
        _join(context, update, command)
    if not retention.is_workflow(update.row):
        sealed = used_keys.with_own_seal(context, command)
        _attach_to_existing(context, update, sealed, Outcome.PREVIOUSLY_ACCEPTED)
    elif command.by is c.InvokedBy.SCHEDULE and context.format >= SCHEDULED_WORKFLOWS_FORMAT:
        _repeat_scheduled_workflow(context, update, command)
    else:
        _refuse_second_run(context, command)


def _join(context: ApplyContext, update: InvocationUpdate, command: c.Invoke) -> None:
    """Let an invocation serve a further caller."""
    sharing.note_request(context, update, command.sink)
    is_cleanup = command.flow is not None and command.flow.is_cleanup and context.format >= CLEANUP_FORMAT
    if is_cleanup and update.row.status is not _COMPLETED and update.row.target.type is not _UPDATE:
        lifecycle.lift_time_limits(context, update)


def _record_if_unconsumed(context: ApplyContext, update: InvocationUpdate, command: c.Invoke) -> None:
    """Record a call whose key is in use, unless its sender gets an error, or it may repeat the first call."""
    row = update.row
    holder, is_workflow = encode_invocation_id(row.id), retention.is_workflow(row)
    if is_workflow and (event := original_input.event_name(command)) is not None:
        undelivered.record_unstarted(context, row, command, event)
        return
    # A call of a workflow gets 409, and a client that reuses an idempotency key gets 422.
    gets_error = (command.sink is not None or command.is_awaited) if is_workflow else bool(command.request)
    gets_error = gets_error or (command.sink is not None and used_keys.is_checked(context, row, command))
    if not (gets_error or _has_unique_id(update)) and original_input.plainly_differs(context, row, command):
        why = f"{holder} has used its key, with other input; give different work different keys"
        is_reported = command.idempotency_key is not None and context.format >= DROPPED_STARTS_FORMAT
        unconsumed.record_call(context, row, command, _as_message(command), why, is_reported=is_reported)


def _as_message(command: c.Invoke) -> Unconsumed:
    return Unconsumed(MessageKind.CALL, command.idempotency_key or "", command.id)


def apply_refuse_call(context: ApplyContext, command: c.RefuseCall) -> None:
    """Create and fail the invocation, unless its id is in use."""
    if len(command.id) != INVOCATION_ID_BYTES or command.id != command.call.id:
        return
    if (holder := load(context, command.id)) is not None:
        if context.format < KEPT_FAILURES_FORMAT or not retention.is_expired(holder.row, context.now_ms):
            _record_if_unconsumed(context, holder, command.call)
            return
        earlier_runs.free_expired_key(context, holder)
    lifecycle.create(context, replace(command.call, execute_at_ms=context.now_ms + 1))  # So that it can't start.
    update = load(context, command.id)
    assert update is not None, "its row was just stored"
    lifecycle.finish(context, update, value=None, failure=command.failure)


def is_duplicate_request(row: Invocation, command: c.Invoke) -> bool:
    """Return whether an ingress is repeating the request that started the invocation, after losing its leader.

    A unique id suffices to recognize the request. Requests with a hashed id carry a token in ``by_id``.
    """
    if command.by is not c.InvokedBy.INGRESS or row.by is not c.InvokedBy.INGRESS or command.by_id != row.by_id:
        return False
    return bool(command.by_id) or (command.idempotency_key is None and not retention.is_workflow(row))


def _continues_kept_failure(row: Invocation, command: c.Invoke) -> bool:
    """Return whether a reset repeats the call of a failed callee. A new run would repeat the callee's steps."""
    is_kept = row.failure_retention_ms > 0 and row.target.type is not _UPDATE
    return is_kept and command.follows_reset and row.by_id == command.by_id


def _may_be_replaced(context: ApplyContext, run: Invocation) -> bool:
    """Return whether a workflow's run has failed, and no failure handler still needs its state."""
    if not retention.is_workflow(run) or run.failure is None:
        return False
    handler = None if run.flow is None else run.flow.on_failure
    if handler is None or handler.service != run.target.service:
        return True
    report = load(context, failure_handler.callee_id(run, handler))
    return report is None or report.row.status is _COMPLETED


def _replace_failed_run(context: ApplyContext, failed: InvocationUpdate, command: c.Invoke) -> None:
    if reason := rerun.refusal(context, failed.row):
        context.reply(command.request, Outcome.CONFLICT, reason)
        if command.sink is not None:
            context.respond(command.sink, None, c.Failure(SECOND_RUN.code, reason))
        elif not command.request:
            unconsumed.record_call(context, failed.row, command, _as_message(command), reason)
            dropped_starts.note_call(context, failed, command)
        return
    copy_id = earlier_runs.keep_replaced(context, failed.row)
    retention.purge(context, failed)
    lifecycle.create(context, command, rerun_index=context.index)
    new = load(context, command.id)
    assert new is not None, "its row was just stored"
    context.storage.put_invocation(new.sub, new.row.with_extras(replaced_run=copy_id))
    context.reply(command.request, _ACCEPTED)


def _is_repeated_by_restart(update: InvocationUpdate, command: c.Invoke) -> bool:
    """Return whether a restarted invocation is repeating its call. No other caller knows a callee's unique id."""
    return _has_unique_id(update) and command.by is c.InvokedBy.SERVICE


def _has_unique_id(update: InvocationUpdate) -> bool:
    """Return whether the invocation's id was generated, rather than hashed from a workflow or idempotency key."""
    return not update.row.has_key


def _adopt(context: ApplyContext, update: InvocationUpdate, caller: bytes) -> InvocationUpdate | None:
    """Make the restarted ``caller`` the callee's parent, so that a kill reaches the callee.

    If the callee was killed or cancelled with the first run, purge it and return None, so that it is called again.
    """
    if update.row.status is not Status.COMPLETED:
        update.save(context, update.row.status, by_id=caller)
    elif update.row.failure in (KILLED, CANCELLED):
        retention.purge(context, update)
        return None
    return update


def waits_for_itself(context: ApplyContext, target: c.Target, caller_id: bytes) -> bool:
    """Return whether an exclusive handler calls its own object and waits for the result, which is a deadlock.

    A handler at an HTTP endpoint is left to wait until it is cancelled, as Restate's SDKs expect.
    """
    if target.type is not _EXCLUSIVE or locks.holder(context, target) != caller_id:
        return False
    caller = load(context, caller_id)
    return caller is None or caller.row.uses_own_sdk


def _refuse_second_run(context: ApplyContext, command: c.Invoke) -> None:
    context.reply(command.request, Outcome.CONFLICT)
    if command.sink is not None:
        context.respond(command.sink, value=None, failure=SECOND_RUN)


def _repeat_scheduled_workflow(context: ApplyContext, update: InvocationUpdate, command: c.Invoke) -> None:
    """Handle a scheduled run whose workflow key is in use. A backfill may find the schedule's own earlier run."""
    first = update.row
    if (first.by, first.by_id) == (command.by, command.by_id):
        _attach_to_existing(context, update, command, Outcome.PREVIOUSLY_ACCEPTED)
    elif command.sink is not None:
        user = (
            f"schedule {local_name(first.by_id.decode(errors='replace'))!r}" if first.by is command.by else "a caller"
        )
        message = f"{user} already used the workflow key {first.target.key!r}; give this schedule a key of its own"
        context.respond(command.sink, value=None, failure=c.Failure(SECOND_RUN.code, message))


def _attach_to_existing(
    context: ApplyContext, update: InvocationUpdate, command: c.Invoke, outcome: Outcome, detail: str = ""
) -> None:
    """Reply with ``outcome``, and arrange for the caller to receive the existing invocation's result."""
    context.reply(command.request, outcome, detail)
    if command.sink is not None:
        _subscribe(context, update, command.sink)
    elif update.row.status is Status.COMPLETED:
        context.actions.append(_result(context, update))


def apply_attach(context: ApplyContext, command: c.Attach) -> None:
    """Send an invocation's result to the command's sink, now or on completion; see `Attach`."""
    update = access.load_for(context, command)
    if update is None and turns.queue_for_run(context, command):
        return
    if update is not None and not command.adopts:
        owners.note_attach(context, update, command.sink.caller)
    if command.follows_reset and (update is None or update.row.result_purged):
        gone_callees.report(context, command.sink)
    elif update is not None and used_keys.refuses_attach(update.row, command.sink):
        context.respond(command.sink, value=None, failure=used_keys.OTHER_INPUT)
    elif update is None:
        context.respond(command.sink, value=None, failure=NOT_FOUND if command.wait or command.must_exist else None)
    elif command.wait or update.row.status is Status.COMPLETED:
        if command.adopts and _has_unique_id(update) and update.row.status is not Status.COMPLETED:
            update.save(context, update.row.status, by_id=command.sink.caller)
        _subscribe(context, update, command.sink)
    else:
        context.respond(command.sink, value=None, failure=None)


def _subscribe(context: ApplyContext, update: InvocationUpdate, sink: c.ResponseSink) -> None:
    """Send the invocation's result to ``sink``, immediately or when the invocation completes."""
    if sink.seals:
        sink = used_keys.with_seals(context, update.row, sink)
    if update.row.status is Status.COMPLETED:
        result = _result(context, update)
        standing = standing_work.for_sink(context, update.row, sink)
        step, ending = step_for_caller(context, update.row), endings.for_caller(context, update.row)
        context.respond(sink, result.value, result.failure, standing, step, ending)
        _note_failed_caller(context, update, sink)
    else:
        sharing.add_sink(context, update, sink)


def _note_failed_caller(context: ApplyContext, update: InvocationUpdate, sink: c.ResponseSink) -> None:
    """Record that the handler which sent a failed invocation has asked for its result, and so may undo work."""
    row = update.row
    is_caller = row.by is c.InvokedBy.SERVICE and sink.caller == row.by_id
    if row.failure is not None and is_caller and context.format >= RESET_FORMAT:
        update.row = row.with_extras(has_failed_its_caller=True)
        context.storage.put_invocation(update.sub, update.row)


def _result(context: ApplyContext, update: InvocationUpdate) -> InvocationCompleted:
    result = result_of(context.storage, update.row)
    assert result is not None, "the invocation is completed"
    return result


def _add_late_standing_work(context: ApplyContext, caller: InvocationUpdate, result: c.InvocationResponse) -> None:
    """Record the flags of a callee that has outlasted its caller, or its caller's journal."""
    standing_work.add(context, caller, int(standing_work.of_invocation(caller.row)) | result.standing_work)
    if result.sink.incarnation != caller.row.incarnation:
        kept = caller.row.checkpointed_work | result.standing_work & (caller.row.standing_work or 0)
        caller.row = caller.row.with_extras(checkpointed_work=kept)
    context.storage.put_invocation(caller.sub, caller.row)


def apply_response(context: ApplyContext, command: c.InvocationResponse) -> None:
    """Append a result to the caller's journal. Drop it if the caller has completed or is another incarnation."""
    sink = command.sink
    if sink.notification == RUN_ENDED:
        schedules.run_ended(context, command)
        return
    if sink.notification == SUBSCRIBER_CALLED:
        topics.apply_subscriber_called(context, command)
        return
    update = load(context, sink.caller)
    if update is None or not is_well_formed(sink):
        return
    if command.unpublished is not None:
        undelivered.record_unpublished(context, update.row, command.unpublished)
    if command.is_gone:
        if update.row.status is not _COMPLETED and sink.incarnation == update.row.incarnation:
            lifecycle.pause_for_gone_callee(context, update, sink.completion_id)
        return
    if update.row.status is _COMPLETED:
        late_results.keep_result(context, update, command)
        is_own = sink.incarnation == update.row.incarnation
        if command.standing_work and (is_own or left_calls.note_result(context, update, sink)):
            _add_late_standing_work(context, update, command)
        return
    if sink.incarnation and sink.incarnation != update.row.incarnation:
        if left_calls.note_result(context, update, sink) and command.standing_work:
            _add_late_standing_work(context, update, command)
        return
    if update.row.extras is not None and update.row.forwarded_to:
        forwarding.finish(context, update, command)
        return
    if command.standing_work:
        standing_work.add(context, update, command.standing_work)
    if sink.notification == _WAIT_RESULT:
        undelivered.unlist_received(context, update, command)
    update.complete(context, sink.notification, sink.completion_id, command.notification)
    lifecycle.save_and_wake(context, update)
