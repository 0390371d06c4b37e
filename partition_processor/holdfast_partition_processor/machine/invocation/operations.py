"""Operators' commands on invocations and state: kill, purge, edit state, pause and resume; and the leader's move.

::

    INVOKED      ── pause ──▶ INVOKED, asked to suspend ── suspends, fails ──▶ PAUSED
    BACKING_OFF, SUSPENDED ── pause ─────────────────────────────────────────▶ PAUSED
    PAUSED, BACKING_OFF, SUSPENDED ── resume ──▶ INVOKED, with its failure counts reset

A pause does not abort a running handler, because its work since the last wait would have to be repeated. The handler
may therefore complete first. A paused invocation keeps its virtual object, and continues to receive notifications.

Killing a run that has ended before its threads, or resuming one that waits for them, ends that wait.
"""

from __future__ import annotations

from typing import assert_never

from msgspec.structs import replace

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.machine.ending import left_threads, sharing, thread_ends
from holdfast_partition_processor.machine.invocation import failed_steps, lifecycle, suspension, workflow_updates
from holdfast_partition_processor.machine.invocation.update import InvocationUpdate, load
from holdfast_partition_processor.machine.objects import lists, locks, state_expiry
from holdfast_partition_processor.machine.objects.state_version import state_version
from holdfast_partition_processor.machine.retention import retention
from holdfast_partition_processor.machine.stand_ins import forwarding
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.action import Outcome, SuspendAttempt
from holdfast_partition_processor.model.cluster.release import HELD_PAUSES_FORMAT, UNREACHED_APP_FORMAT
from holdfast_partition_processor.model.invocation import Status
from holdfast_proto.features.workers import NEWER_FIELD


def apply_kill(context: ApplyContext, command: c.Kill) -> None:
    update = load(context, command.id)
    has_ended = update is None or update.row.status is Status.COMPLETED
    if has_ended and not command.parent and thread_ends.end_wait(context, command.id):
        context.reply(command.request, Outcome.DONE)
    elif update is None:
        context.reply(command.request, Outcome.NOT_FOUND)
    elif command.parent and (command.parent != update.row.by_id or command.parent in update.row.departed):
        sharing.note_killed_caller(context, update, command.parent)
        context.reply(command.request, Outcome.NOT_FOUND)
    elif update.row.status is Status.COMPLETED:
        context.reply(command.request, Outcome.ALREADY_COMPLETED)
    else:
        if update.row.is_waiting_update:
            workflow_updates.withdraw(context, update)
        if update.row.forwarded_to:
            parent = forwarding.as_known_to_callee(update.row, command.parent)
            context.send(c.Kill(update.row.forwarded_to, parent=parent))
        lifecycle.kill(context, update)
        context.reply(command.request, Outcome.DONE)


def apply_purge(context: ApplyContext, command: c.Purge) -> None:
    update = load(context, command.id)
    if update is None:
        context.reply(command.request, Outcome.NOT_FOUND)
    elif update.row.status is not Status.COMPLETED:
        context.reply(command.request, Outcome.NOT_COMPLETED)
    elif command.erased_incarnation and (update.row.is_shared or update.row.incarnation != command.erased_incarnation):
        context.reply(command.request, Outcome.CONFLICT)
    else:
        earlier_runs = update.row.earlier_runs  # They hold the same data.
        while earlier_runs:
            if (earlier := load(context, earlier_runs.pop())) is not None:
                earlier_runs += earlier.row.earlier_runs  # A run that has replaced another lists only that one.
                retention.purge(context, earlier)
        if not command.journal_only:
            retention.purge(context, update)
        elif not update.row.journal_purged:
            retention.purge_journal(context, update)
        if command.erased_incarnation:
            thread_ends.end_wait(context, command.id)
        context.reply(command.request, Outcome.DONE)


def apply_edit_state(context: ApplyContext, command: c.EditState) -> None:
    if command.expected_version:
        found = state_version(context.storage, command.service, command.key)
        if found != command.expected_version:
            context.reply(command.request, Outcome.CONFLICT, found)
            return
    group = t.object_group(command.service, command.key)
    locks.interrupt(context, group)
    rows = [(name, state_expiry.edited_row(context, group, name, value)) for name, value in command.set]
    if command.replace:
        context.storage.delete_group(t.STATE, group)
        if not command.set:  # An editor that sends back all values knows nothing of the lists, so they remain.
            lists.clear_all(context.storage, group)
    for name in command.clear:
        context.storage.delete(t.STATE, group, name)
    for name in command.clear_lists:
        lists.trim(context.storage, group, name, keep=0)
    for name, row in rows:
        context.storage.put(t.STATE, group, name, row)
    context.reply(command.request, Outcome.DONE)


def apply_pause(context: ApplyContext, command: c.PauseInvocation) -> None:
    update = load(context, command.id)
    context.reply(command.request, Outcome.NOT_FOUND if update is None else _pause(context, update))


def _pause(context: ApplyContext, update: InvocationUpdate) -> Outcome:
    """Pause the invocation, or ask its running attempt to suspend. Return the outcome for the operator."""
    match update.row.status:
        case Status.SCHEDULED | Status.INBOXED:
            return Outcome.NOT_STARTED
        case Status.BACKING_OFF | Status.SUSPENDED if update.row.stand_in is not None:
            return Outcome.NOT_STARTED
        case Status.LIMITED if not update.row.has_started:
            return Outcome.NOT_STARTED
        case Status.COMPLETED:
            return Outcome.ALREADY_COMPLETED
        case Status.PAUSED:
            if context.format >= HELD_PAUSES_FORMAT and not update.row.pause_requested:
                update.record(context, Status.PAUSED)
                update.save(context, Status.PAUSED, pause_requested=True)
            return Outcome.DONE
        case Status.BACKING_OFF | Status.SUSPENDED | Status.LIMITED:
            update.record(context, Status.PAUSED)
            lifecycle.pause_idle(context, update)
            return Outcome.DONE
        case Status.INVOKED:
            update.record(context, Status.PAUSED)
            update.save(context, Status.INVOKED, pause_requested=True)
            context.actions.append(SuspendAttempt(update.id, update.row.attempt))
            return Outcome.IN_PROGRESS
        case _:
            assert_never(update.row.status)


def apply_resume(context: ApplyContext, command: c.ResumeInvocation) -> None:
    update = load(context, command.id)
    context.reply(
        command.request, Outcome.NOT_FOUND if update is None else _resume(context, update, command.deployment)
    )


def _resume(context: ApplyContext, update: InvocationUpdate, deployment: str) -> Outcome:
    """Resume the invocation, on ``deployment`` unless that is empty. Return the outcome for the operator."""
    if deployment:
        suspension.forget_awaited(context, update)
    match update.row.status:
        case Status.SCHEDULED | Status.INBOXED:
            ahead = left_threads.run_ahead_of(context.storage, update.row)
            return Outcome.DONE if ahead is not None and thread_ends.end_wait(context, ahead) else Outcome.NOT_STARTED
        case Status.BACKING_OFF | Status.SUSPENDED if update.row.stand_in is not None:
            return Outcome.NOT_STARTED
        case Status.LIMITED:
            if not update.row.has_started:
                return Outcome.NOT_STARTED
            if not deployment:
                return Outcome.RUNNING
            update.deployment = deployment
            update.save(context, Status.LIMITED)
            return Outcome.DONE
        case Status.COMPLETED:
            return Outcome.ALREADY_COMPLETED
        case Status.INVOKED:
            if deployment or not update.row.pause_requested:
                return Outcome.RUNNING
            update.record(context, Status.INVOKED)
            update.save(context, Status.INVOKED, pause_requested=False)
            context.actions.append(SuspendAttempt(update.id, update.row.attempt, wanted=False))
            return Outcome.DONE
        case Status.PAUSED | Status.BACKING_OFF | Status.SUSPENDED:
            update.deployment = deployment or update.deployment
            update.record(context, Status.INVOKED)
            if context.format >= UNREACHED_APP_FORMAT and not update.row.has_reached_app:
                # It has used up no attempts, and its counts are needed to show that it may still expire.
                lifecycle.retry_now(context, update)
            else:
                failed_steps.delete_rows(context, update)
                lifecycle.retry_now(context, update, retry_count=0, unreached=0, failed_in_steps=0, failed_steps=())
            return Outcome.DONE
        case _:
            assert_never(update.row.status)


def apply_move(context: ApplyContext, command: c.MoveInvocation) -> None:
    update = load(context, command.id)
    if update is None or update.row.status in (Status.INVOKED, Status.COMPLETED):
        return
    row, checked = update.row, (command.source, command.incarnation, command.attempt, command.commands)
    if (row.deployment, row.incarnation, row.attempt, row.commands) != checked:
        return
    if row.status is Status.BACKING_OFF and row.last_failure and row.last_failure.failure.code == NEWER_FIELD:
        _resume(context, update, command.deployment)  # It has only waited for this move, and may block an object.
    else:
        update.deployment = command.deployment
        if row.waiting is not None and row.waiting.expected:  # The new code may wait with other types.
            update.row = replace(update.row, waiting=replace(row.waiting, expected=()))
        update.save(context, row.status)
