"""Reset: a completed or paused invocation runs again under its own id, from an entry of its journal.

::

    before   | Input | charge | done | call | ship | signal | ship failed | call done | Output |
                                            ^ cut
    after    | Input | charge | done | call | signal | call done |      and the handler continues from there

The id stays, so ``ctx.id``, the workflow key, the idempotency key and the ids of awakeables still lead to it. The new
run keeps the entries before the cut, and of the later ones the signals and the results of kept commands. It is a new
incarnation with a new creation time, so its deadline counts from the reset. `plan` chooses the cut and refuses what is
unsafe, and `earlier_runs` keeps the old run visible.

A run that has not ended keeps the cancellations that somebody has asked for, since the reset only repairs it. To reset
a run that has ended is to decide anew, so that drops them.

A kept call without a result gets that of its callee. If the callee has failed, as when it was killed or cancelled with
its caller, it is reset too, unless `CalleeRules` spare it. If it is no longer retained, the new run pauses; see
`gone_callees`.
"""

from __future__ import annotations

from collections.abc import Iterator

from msgspec.structs import replace

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.machine.ending import left_calls, left_threads, standing_work
from holdfast_partition_processor.machine.ending.detailed_status import unselected_decision
from holdfast_partition_processor.machine.events import waits
from holdfast_partition_processor.machine.invocation import checkpoint, dropped_calls, lifecycle, references
from holdfast_partition_processor.machine.invocation.attributes import add_to_index, remove_from_index
from holdfast_partition_processor.machine.invocation.update import InvocationUpdate, load
from holdfast_partition_processor.machine.journal import commands, list_reads, readings, step_records, streams
from holdfast_partition_processor.machine.journal.notification import is_completion
from holdfast_partition_processor.machine.limits import hold_release
from holdfast_partition_processor.machine.objects import locks, promises
from holdfast_partition_processor.machine.objects.state_expiry import store_with_ttl
from holdfast_partition_processor.machine.reset import earlier_runs, expired_keys, kept_updates
from holdfast_partition_processor.machine.reset.journal_copy import append_entries
from holdfast_partition_processor.machine.reset.plan import Planner, ResetPlan, ResetRefused
from holdfast_partition_processor.machine.reset.recorded_run import Entry
from holdfast_partition_processor.machine.reset.refusal import check_plan
from holdfast_partition_processor.machine.retention import gone_callees, kept_state, late_results, retention, unread
from holdfast_partition_processor.machine.stand_ins import forwarding
from holdfast_partition_processor.machine.stand_ins import rows as stand_in_rows
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.action import DetachedStepsKilled, Outcome, StallChanged
from holdfast_partition_processor.model.cluster.release import (
    CALLEE_REMEDIES_FORMAT,
    COMPARED_CALLS_FORMAT,
    GONE_CALLEES_FORMAT,
    KEPT_FAILURES_FORMAT,
)
from holdfast_partition_processor.model.failures import KILLED
from holdfast_partition_processor.model.invocation import Invocation, Reset, Status
from holdfast_proto.features.events import seal_among
from holdfast_proto.journal.framing import MessageType as M
from holdfast_proto.journal.journal_commands import CALLS, OnReset, commands_where
from holdfast_proto.names.identifiers import decode_invocation_id, encode_invocation_id, seed_of

_INDEX_0 = t.number_key(0)


def apply_reset(context: ApplyContext, command: c.ResetInvocation) -> None:
    old = load(context, command.id)
    if old is None:
        context.reply(command.request, Outcome.NOT_FOUND)
    elif repeated_reset(old.row, command.key) is not None:
        context.reply(command.request, Outcome.DONE)
    elif old.row.incarnation != command.incarnation:
        context.reply(command.request, Outcome.CONFLICT, "another run of it has begun meanwhile")
    else:
        try:
            planner = Planner(context.storage, old.row, context.now_ms)
            plan = planner.plan(command.from_step)
            check_plan(planner, plan, command.force)
        except ResetRefused as refused:
            context.reply(command.request, refused.outcome, refused.detail)
            return
        rules = _rules_of(context, command)
        _reset(context, old, plan, command.deployment, command.key, is_forced=command.force, rules=rules)
        context.reply(command.request, Outcome.DONE)


def repeated_reset(row: Invocation, key: bytes) -> Reset | None:
    """Return the reset that a request with this key has made before."""
    return next((each for each in row.resets if each.key == key), None) if key else None


def apply_reset_callee(context: ApplyContext, command: c.ResetCallee) -> None:
    callee, sink = load(context, command.id), command.sink
    if callee is None:
        if sink is not None and context.format >= GONE_CALLEES_FORMAT:
            gone_callees.report(context, sink)
        elif sink is not None:
            problem = f"the result of {encode_invocation_id(command.id)} is no longer retained; reset from its call"
            context.respond(sink, value=None, failure=c.Failure(404, problem))
        return
    if callee.row.forwarded_to and callee.row.by_id == command.caller:
        caller = forwarding.as_known_to_callee(callee.row, command.caller)
        context.send(replace(command, id=callee.row.forwarded_to, caller=caller))
        return
    failure, rules = callee.row.failure, _rules_of(context, command)
    if failure is not None and _is_reset_with_caller(callee.row, command, rules):
        try:
            planner = Planner(context.storage, callee.row, context.now_ms, with_caller=True)
            plan = planner.plan(from_step="")
            check_plan(planner, plan, force=False)
        except ResetRefused as refused:
            if sink is not None:
                why = refused.detail or "its journal is no longer retained"
                problem = f"{failure.message}; {encode_invocation_id(command.id)} was not reset with its caller: {why}"
                standing = standing_work.for_sink(context, callee.row, sink)
                context.respond(sink, value=None, failure=replace(failure, message=problem), standing_work=standing)
            return
        deployment = _kept_deployment(callee.row, rules)
        _reset(context, callee, plan, deployment, key=b"", is_forced=False, rules=rules)
    if sink is not None:
        context.send(c.Attach(command.id, sink, wait=True))


def _is_reset_with_caller(row: Invocation, command: c.ResetCallee, rules: c.CalleeRules) -> bool:
    is_spared = not command.was_cancelled_by_caller and unselected_decision(row, rules.statuses, runs_again=True)
    return row.by_id == command.caller and (command.sink is not None or row.failure == KILLED) and not is_spared


def _rules_of(context: ApplyContext, command: c.ResetInvocation | c.ResetCallee) -> c.CalleeRules:
    return command.callees if context.format >= CALLEE_REMEDIES_FORMAT else c.CalleeRules()


def _kept_deployment(row: Invocation, rules: c.CalleeRules) -> str:
    """Return the callee's deployment if it stays there, or an empty id for the latest one."""
    for deployment, service, handlers in rules.stays:
        if (deployment, service) == (row.deployment, row.target.service) and row.target.handler in handlers:
            return deployment
    return ""


def _reset(
    context: ApplyContext,
    old: InvocationUpdate,
    plan: ResetPlan,
    deployment: str,
    key: bytes,
    *,
    is_forced: bool,
    rules: c.CalleeRules,
) -> None:
    storage, row = context.storage, old.row
    is_paused = row.status is Status.PAUSED
    input_frame = readings.input_for_new_run(context, old.sub, plan.cut)
    carried = checkpoint.recent_signal_ids(context, old) + left_calls.open_rows(context, old)
    dropped = [each for each in plan.run.steps if each.index >= plan.cut and each.code in CALLS]
    keyed = [decode_invocation_id(plan.run.callee_of(each)) for each in dropped if plan.run.finds_callee_again(each)]
    carried += dropped_calls.rows(
        context, old, keyed, must_exist=not is_forced and context.format >= GONE_CALLEES_FORMAT
    )
    if context.format >= KEPT_FAILURES_FORMAT:
        carried += expired_keys.carried_rows(storage, plan.run)
    carried += unread.dropped_rows(context, old)
    unmoved = plan.cut if plan.run.cancellation is None else min(plan.cut, plan.run.cancellation.index)
    large_reads = [each for each in storage.scan(t.LARGE_READS, old.sub) if each[1] < unmoved]
    progress = list(storage.scan(t.STEP_RECORDS, old.sub))
    late = late_results.read(storage, old.sub)
    earlier = earlier_runs.keep(context, row, (each.frame for each in plan.run.entries))
    _end_old_run(context, old)
    _roll_back(context, old, plan)
    _cancel_dropped_calls(context, plan)

    record = Reset(
        earlier_run=earlier,
        at_ms=context.now_ms,
        entry=plan.cut,
        commands=plan.run.commands_before(plan.cut),
        checkpoints=row.checkpoints,
        awakeables=references.next_awakeables(row),
        renews=plan.renews,
        key=key,
        done_through=plan.done_through,
        standing_steps=plan.standing_steps,
        previous_seed=(row.random_seed or seed_of(row.id)) if plan.standing_steps else 0,
    )
    origin = waits.origin_after_reset(context, row, was_undone=bool(plan.run.undos_dropped_at(plan.cut)))
    new_row = replace(_new_row(context, row, record, deployment), origin=origin).with_extras(holds=old.row.holds)
    if plan.cancellations:
        new_row = replace(new_row, cancelled_ms=context.now_ms)
    storage.put_invocation(old.sub, stand_in_rows.add_again(context, new_row, row))
    new = load(context, row.id)
    assert new is not None, "its row was just stored"
    add_to_index(context, new.row)
    storage.put(t.JOURNAL, new.sub, _INDEX_0, input_frame)
    new.journal_bytes = len(input_frame.raw)
    open_commands = append_entries(context, new, kept_updates.frames_of(plan.run, _kept_entries(plan)))
    for sub, body in late.items():
        if not is_completion(sub):
            new.notify(context, sub, M.SIGNAL, body)
            new.note_answer(context)
        elif (number := int.from_bytes(sub, "big")) in open_commands:
            new.complete(context, M.CALL_COMPLETION, number, body)
    if row.standing_work:
        standing_work.add_results(context, new)
    for sub, value in carried:
        storage.put(t.COMPLETED_COMMANDS, new.sub, sub, value)
    for sub, index in large_reads:
        storage.put(t.LARGE_READS, new.sub, sub, index)
    step_records.keep_progress(context, new, progress, open_commands)
    if row.list_bytes:
        list_reads.pin_copied(context, new)
    streams.rewind_for_reset(context, new, {each.result_id for each in plan.kept_steps if each.code == M.RUN})
    _await_results(context, new, plan, rules)
    if row.awaits_events:
        _give_back_events(context, plan)
        waits.register_copied(context, row, new)

    context.actions.append(StallChanged(new.row))  # Report the new run to the leader.
    lifecycle.set_deadline(context, new.row)
    if new.row.execute_at_ms:
        new.save(context, Status.SCHEDULED)
        context.set_timer(new.row.execute_at_ms, t.timer(t.TimerKind.START, new.id))
    elif is_paused:
        lifecycle.take_over(context, new)
    else:
        lifecycle.admit(context, new)


def _end_old_run(context: ApplyContext, old: InvocationUpdate) -> None:
    """Delete the journal and the timers of the run. Its state, promises, stream and log lines stay."""
    row = old.row
    if row.status is Status.PAUSED:
        if row.is_under_holds:
            hold_release.await_detached_steps(context, old)
            hold_release.end_all(context, old, keeps_borrowed=True)
        if row.awaits_events:
            waits.withdraw_all(context, old)
        if row.may_have_detached_steps:
            context.actions.append(DetachedStepsKilled(row))
        if row.deadline_at_ms:
            context.drop_timer(row.deadline_at_ms, t.timer(t.TimerKind.DEADLINE, row.id))
        lifecycle.drop_pending(context, old)
        if row.list_bytes:
            list_reads.release(context, old)
        if row.target.type is c.HandlerType.EXCLUSIVE:
            locks.interrupt(context, old.object)
        left_threads.begin_wait(context, old)
        context.actions.append(StallChanged(replace(row, status=Status.COMPLETED)))
    else:
        retention.drop_timers(context, row)
        kept_state.restore(context, old)
        retention.release_failure(context, old)
        _unlist_redelivered(context, row)
    if row.attributes:
        remove_from_index(context, row)
    if retention.may_be_called_again(row):
        references.count_run(context, row.id)
    for table in (t.JOURNAL, t.COMPLETED_COMMANDS, t.OUTPUT, t.EVENTS, t.LARGE_READS, t.STEP_RECORDS, t.FAILED_STEPS):
        context.storage.delete_group(table, old.sub)


def _unlist_redelivered(context: ApplyContext, row: Invocation) -> None:
    """Purge the rows of the unconsumed messages that the new run gets, so that nobody sends them a second time."""
    for message_id in (*unread.redelivered(context.storage, row), *promises.redelivered(context.storage, row)):
        if (message := load(context, message_id)) is not None:
            retention.purge(context, message)


def _new_row(context: ApplyContext, row: Invocation, record: Reset, deployment: str) -> Invocation:
    held = row.flow.held if row.flow is not None and row.status is Status.PAUSED else ()  # Its caller still waits.
    is_delayed = not row.has_started and row.execute_at_ms > context.now_ms
    new = Invocation(
        id=row.id,
        target=row.target,
        status=Status.SCHEDULED,
        created_ms=context.now_ms,
        modified_ms=context.now_ms,
        by=row.by,
        by_id=row.by_id,
        caller=row.caller,
        sinks=row.sinks,
        idempotency_key=row.idempotency_key,
        execute_at_ms=row.execute_at_ms if is_delayed else 0,
        completion_retention_ms=row.completion_retention_ms,
        journal_retention_ms=row.journal_retention_ms,
        attempt=row.attempt,  # It has started, so a cancellation must reach its handler.
        journal_length=1,
        commands=1,
        last_progress_ms=context.now_ms,
        deployment=deployment,
        incarnation=context.index,
        completed_max=0,
        random_seed=row.random_seed or seed_of(row.id),
        awakeables=row.awakeables,
        checkpoints=row.checkpoints,
        protocol=row.protocol if record.commands else 0,
        attributes=row.attributes,
        logged=row.logged,
        stream=row.stream,
        flow=None if row.flow is None else replace(row.flow, held=held, expires_ms=0),
        input_digest=row.input_digest,
    ).with_extras(
        membership=None if row.status is Status.COMPLETED else row.membership,
        resets=(*row.resets, record),
        replaced_run=row.replaced_run,
        updates=row.updates,
        rerun_index=row.rerun_index,
        name_seed=row.name_seed,
        standing_work=row.checkpointed_work or None,
        checkpointed_work=row.checkpointed_work,
        was_sent=row.was_sent,
        started_for=row.started_for,
        is_shared=row.is_shared,
        refused_callers=row.refused_callers,
        scratch=row.scratch,
        departed=row.departed if row.status is Status.PAUSED else (),
    )
    return references.after_reset(row, new)


def _kept_entries(plan: ResetPlan) -> Iterator[Entry]:
    run = plan.run
    for entry in run.entries[: plan.cut - 1]:
        if not entry.is_cancellation or entry in plan.cancellations or plan.cut > run.reaction:
            yield entry
    for entry in run.entries[plan.cut - 1 :]:
        if entry.code == M.SIGNAL:
            if not entry.is_cancellation or entry in plan.cancellations:
                yield entry
        elif not entry.is_command:
            command = run.command_of.get(entry.completion_id)
            if command is None or command.index >= plan.cut:
                continue
            if not (command in plan.reopened and entry is run.result_of(command)):
                yield entry


def _roll_back(context: ApplyContext, old: InvocationUpdate, plan: ResetPlan) -> None:
    """Take back what the dropped commands have done to the state and the promises."""
    for name, value in plan.state.restored.items():
        if (content := value.content) is None or 0 < value.until_ms <= context.now_ms:
            context.storage.delete(t.STATE, old.object, name)
        elif value.until_ms:
            store_with_ttl(context, old.object, name, content, value.until_ms - context.now_ms)
        else:
            context.storage.put(t.STATE, old.object, name, content)
    for command in plan.run.with_code(M.COMPLETE_PROMISE):
        if command.index >= plan.cut and plan.run.has_succeeded(command):
            promises.reopen(context, old, command.message.key, command.message.completion_value.content)


def _cancel_dropped_calls(context: ApplyContext, plan: ResetPlan) -> None:
    """Cancel the dropped calls that still run and the dropped sends that are not due, since they will be made again.

    A call with an idempotency key, or of a workflow, finds its callee again instead."""
    run = plan.run
    cancelled = run.cancelled_callees(run.end)
    for call in run.with_code(*CALLS):
        if call.index < plan.cut or run.finds_callee_again(call):
            continue
        is_open = run.result_of(call) is None if call.code == M.CALL else call.message.invoke_time > context.now_ms
        if is_open and (callee := run.callee_of(call)) and callee not in cancelled:
            context.send(c.Cancel(decode_invocation_id(callee)))


def _give_back_events(context: ApplyContext, plan: ResetPlan) -> None:
    """Let the new run receive the events again that dropped waits had received and read."""
    run, was_undone = plan.run, bool(plan.run.undos_dropped_at(plan.cut))
    withdrawn = {each.message.wait for each in run.commands if each.code == M.WITHDRAW_EVENT_WAIT}
    for wait in run.commands[run.commands_before(plan.cut) :]:
        if wait.code == M.AWAIT_EVENT and wait.message.result_completion_id not in withdrawn:
            result = run.result_of(wait)
            if result is not None and result.message.HasField("value"):
                # After undone work this needs force, and waits skip whatever is older than the reset.
                received_ms = context.now_ms if was_undone else result.frame.appended_ms
                waits.give_back(context, run.row, wait.message, result.message.value, received_ms)


def _await_results(context: ApplyContext, new: InvocationUpdate, plan: ResetPlan, rules: c.CalleeRules) -> None:
    """Arrange for the reopened commands to get their results. The handler itself runs a step again.

    A run that stays cancelled does not reset the callees that it had called before it saw the cancellation."""
    run = plan.run
    cancelled, may_pause = run.cancelled_callees(plan.cut), context.format >= GONE_CALLEES_FORMAT
    cancelled_later = run.cancelled_callees(run.end) if rules.statuses else ()
    for command in run.commands[: run.commands_before(plan.cut)]:
        if command.code == M.ONE_WAY_CALL and run.row.failure == KILLED:
            context.send(c.ResetCallee(decode_invocation_id(run.callee_of(command)), new.id, callees=rules))
        elif command not in plan.reopened or command.code == M.RUN:
            continue
        elif command.code == M.CALL:
            callee, number = run.callee_of(command), command.message.result_completion_id
            seal = seal_among(command.message.headers) if context.format >= COMPARED_CALLS_FORMAT else ""
            sink = c.ResponseSink(new.id, number, M.CALL_COMPLETION, new.row.incarnation, (seal,) if seal else ())
            if new.is_completed(context, number):  # Its result came late.
                continue
            if callee in cancelled or (plan.cancellations and command.index < run.reaction):
                context.send(c.Attach(decode_invocation_id(callee), sink, wait=True, follows_reset=may_pause))
            else:
                context.send(
                    c.ResetCallee(decode_invocation_id(callee), new.id, sink, rules, callee in cancelled_later)
                )
        elif command.code == M.ATTACH_INVOCATION:
            commands.attach(context, new, command.message, follows_reset=may_pause and not run.found_nothing(command))
        elif command.code == M.SIGNAL_WORKFLOW:
            commands.take_signal_as_sent(context, new, command.message)
        elif command.code == M.PUBLISH_EVENT:
            waits.confirm_copied(context, new, command.message)
        elif command.code in _AWAITED_AGAIN:
            effect = commands.COMMAND_EFFECTS[command.code]
            assert effect is not None
            effect(context, new, command.message)


_AWAITED_AGAIN = commands_where(lambda traits: traits.reset is OnReset.AWAITS_AGAIN)
