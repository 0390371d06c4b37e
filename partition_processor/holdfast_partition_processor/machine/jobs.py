"""Applies the commands of jobs; `model.operations.job` describes their rows."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.machine.ending.detailed_status import unselected_decision
from holdfast_partition_processor.machine.invocation.operations import (
    apply_kill,
    apply_pause,
    apply_purge,
    apply_resume,
)
from holdfast_partition_processor.machine.invocation.signals import apply_cancel
from holdfast_partition_processor.machine.reset.reset import apply_reset
from holdfast_partition_processor.machine.reset.restart import apply_restart
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.action import Outcome, Reply
from holdfast_partition_processor.model.cluster.release import HELD_PAUSES_FORMAT
from holdfast_partition_processor.model.operations.job import (
    FAILURES_MAX,
    JOB_ID_BYTES_MAX,
    AddJobItems,
    AdvanceJobPart,
    DeleteJob,
    JobItem,
    JobPart,
    JobProgress,
    JobState,
    PartStage,
    PutJob,
)
from holdfast_proto.names.identifiers import INVOCATION_ID_BYTES

DELETED_ITEMS_MAX = 250
"""Items that one command deletes, so that it does not delay calls."""

DONE_OUTCOMES = frozenset({Outcome.DONE, Outcome.IN_PROGRESS})
SKIPPED_OUTCOMES = frozenset(
    {Outcome.NOT_FOUND, Outcome.ALREADY_COMPLETED, Outcome.RUNNING, Outcome.UNDER_WAY, Outcome.SUPERSEDED}
)
"""The outcomes which mean that the invocation does not need the action any more. All others are failures."""

_ACTIONS: dict[type, Callable[[ApplyContext, Any], None]] = {
    c.Cancel: apply_cancel,
    c.Kill: apply_kill,
    c.Purge: apply_purge,
    c.PauseInvocation: apply_pause,
    c.ResumeInvocation: apply_resume,
    c.RestartInvocation: apply_restart,
    c.ResetInvocation: apply_reset,
}
_INTERNAL_REQUEST = -1
"""The correlation number of an item's action. No waiter has it, because the reply goes into the item."""


def apply_put_job(context: ApplyContext, command: PutJob) -> None:
    job = command.job
    if (key := _key(context, job.id, command.request)) is None:
        return
    stored = context.storage.get(t.JOBS, b"", key)
    if job.version != (1 if stored is None else stored.version + 1):
        context.reply(command.request, Outcome.CONFLICT)
        return
    context.storage.put(t.JOBS, b"", key, job)
    if job.state is not JobState.SELECTING:
        context.storage.delete(t.JOB_IDS, b"", key)
    elif command.ids:
        context.storage.put(t.JOB_IDS, b"", key, command.ids)
    context.reply(command.request, Outcome.DONE)


def apply_add_job_items(context: ApplyContext, command: AddJobItems) -> None:
    if (key := _key(context, command.job, command.request)) is None:
        return
    part = context.storage.get(t.JOB_PARTS, b"", key) or JobPart()
    if part.stage is not (PartStage.RUNNING if command.is_later_round else PartStage.SELECTING):
        context.reply(command.request, Outcome.CONFLICT)
        return
    total = part.progress.total
    for sub in [t.sortable_id(each) for each in command.ids if len(each) == INVOCATION_ID_BYTES]:
        if context.storage.get(t.JOB_ITEMS, key, sub) is None:
            context.storage.put(t.JOB_ITEMS, key, sub, JobItem())
            total += 1
    context.storage.put(t.JOB_PARTS, b"", key, JobPart(part.stage, replace(part.progress, total=total)))
    context.reply(command.request, Outcome.DONE)


def apply_advance_job_part(context: ApplyContext, command: AdvanceJobPart) -> None:
    if (key := _key(context, command.job, command.request)) is None:
        return
    part = context.storage.get(t.JOB_PARTS, b"", key) or JobPart()
    context.storage.put(t.JOB_PARTS, b"", key, JobPart(max(part.stage, command.stage), part.progress))
    context.reply(command.request, Outcome.DONE)


def apply_run_job_item(context: ApplyContext, command: c.RunJobItem) -> None:
    """Carry out a pending item's action and reply DONE, whatever its outcome. Reply CONFLICT for any other item."""
    if (key := _key(context, command.job, command.request)) is None:
        return
    part, sub = context.storage.get(t.JOB_PARTS, b"", key), t.sortable_id(command.id)
    item = context.storage.get(t.JOB_ITEMS, key, sub) if len(command.id) == INVOCATION_ID_BYTES else None
    if part is None or part.stage is not PartStage.RUNNING or item is None or item.outcome:
        context.reply(command.request, Outcome.CONFLICT)
        return
    outcome, detail = _carry_out(context, command)
    action = command.action
    new_id = action.new_id if isinstance(action, c.RestartInvocation) and outcome is Outcome.DONE else b""
    item = JobItem(outcome.value, detail, new_id)
    context.storage.put(t.JOB_ITEMS, key, sub, item)
    context.storage.put(t.JOB_PARTS, b"", key, JobPart(part.stage, with_outcome(part.progress, command.id, item)))
    context.reply(command.request, Outcome.DONE)


def with_outcome(progress: JobProgress, invocation_id: bytes, item: JobItem) -> JobProgress:
    """Return the counts after one of their pending items has got its outcome."""
    outcome = Outcome(item.outcome)
    if outcome in DONE_OUTCOMES:
        return replace(progress, done=progress.done + 1)
    if outcome in SKIPPED_OUTCOMES:
        return replace(progress, skipped=progress.skipped + 1)
    failures = (*progress.failures, (invocation_id, item))[:FAILURES_MAX]
    return replace(progress, failed=progress.failed + 1, failures=failures)


def _carry_out(context: ApplyContext, command: c.RunJobItem) -> tuple[Outcome, str]:
    """Apply the item's action, and return the outcome and detail of its reply."""
    row, action = context.storage.get(t.INVOCATIONS, b"", t.sortable_id(command.id)), command.action
    if row is None or row.created_ms > command.cutoff_ms:  # A workflow's or an idempotent call's id can be reused.
        return Outcome.NOT_FOUND, ""
    if action is None:
        return (Outcome.CONFLICT, command.refusal) if command.refusal else (Outcome.NOT_FOUND, "")
    runs_again = isinstance(action, c.ResetInvocation | c.RestartInvocation)
    refusal = unselected_decision(row, command.statuses, runs_again=runs_again)
    if context.format >= HELD_PAUSES_FORMAT and refusal:
        return Outcome.CONFLICT, refusal  # The decision was still on its way when the leader looked.
    if isinstance(action, c.ResetInvocation):
        action = replace(action, callees=replace(action.callees, statuses=command.statuses))
    first = len(context.actions)
    _ACTIONS[type(action)](context, replace(action, request=_INTERNAL_REQUEST))
    [reply] = [each for each in context.actions[first:] if isinstance(each, Reply)]
    context.actions[first:] = [each for each in context.actions[first:] if each is not reply]
    return reply.outcome, reply.detail


def apply_delete_job(context: ApplyContext, command: DeleteJob) -> None:
    if (key := _key(context, command.job, command.request)) is None:
        return
    subs = [sub for sub, _ in context.storage.scan(t.JOB_ITEMS, key, limit=DELETED_ITEMS_MAX)]
    for sub in subs:
        context.storage.delete(t.JOB_ITEMS, key, sub)
    if len(subs) == DELETED_ITEMS_MAX:
        context.reply(command.request, Outcome.IN_PROGRESS)
        return
    context.storage.delete(t.JOB_PARTS, b"", key)
    context.storage.delete(t.JOB_IDS, b"", key)
    context.storage.delete(t.JOBS, b"", key)
    context.reply(command.request, Outcome.DONE)


def _key(context: ApplyContext, job_id: str, request: int) -> bytes | None:
    """Return a job's key in the tables. If the id can't be a key, reply INVALID and return None."""
    key = job_id.encode()
    if 0 < len(key) <= JOB_ID_BYTES_MAX:
        return key
    context.reply(request, Outcome.INVALID, f"a job's id has 1 to {JOB_ID_BYTES_MAX} bytes")
    return None
