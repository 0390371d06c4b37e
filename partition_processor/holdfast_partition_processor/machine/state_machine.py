"""`apply`: the only function that changes state. It yields the same result on every replica.

It applies a log entry, which is a batch of commands, to the partition's tables. It returns *actions*: side effects,
such as a reply or the start of a handler, which the leader then carries out.

It is total: any decodable batch produces rows and actions, never an exception. Obsolete commands (an old attempt's
effects, a timer without a row, a duplicate message) are ignored, and invalid input from an endpoint or a client is
refused before any of it is stored. An exception from `apply` is a bug in Holdfast.

The text of a failure that `apply` stores is part of the tables, so changing it needs a new format; see
`model.cluster.release`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, get_args

from holdfast_partition_processor.catalog.rule_book import RuleBook
from holdfast_partition_processor.legacy.columnar_commands import expand
from holdfast_partition_processor.machine.audit import apply_record_audit
from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.machine.delivery import apply_ingest, apply_mark_records, apply_outbox_shipped
from holdfast_partition_processor.machine.deployments import (
    apply_configure,
    apply_put_document,
    apply_put_namespace,
    apply_register,
    apply_remove,
    apply_set_limit_rule,
    apply_set_version_use,
)
from holdfast_partition_processor.machine.ending.thread_ends import apply_thread_ended
from holdfast_partition_processor.machine.erasure import apply_erase_key, apply_mark_erasure
from holdfast_partition_processor.machine.events import topics
from holdfast_partition_processor.machine.gathering.gatherings import apply_join, apply_leave, apply_update_rules
from holdfast_partition_processor.machine.gathering.verdicts import apply_verdict
from holdfast_partition_processor.machine.invocation import owners
from holdfast_partition_processor.machine.invocation.calls import (
    apply_attach,
    apply_invoke,
    apply_refuse_call,
    apply_response,
)
from holdfast_partition_processor.machine.invocation.lifecycle import (
    apply_limit_taken,
    apply_recall,
    apply_spill,
    apply_withdraw_attempt,
)
from holdfast_partition_processor.machine.invocation.operations import (
    apply_edit_state,
    apply_kill,
    apply_move,
    apply_pause,
    apply_purge,
    apply_resume,
)
from holdfast_partition_processor.machine.invocation.signals import apply_cancel, apply_cancel_by_event, apply_notify
from holdfast_partition_processor.machine.invocation.timers import apply_timer_fired
from holdfast_partition_processor.machine.jobs import (
    apply_add_job_items,
    apply_advance_job_part,
    apply_delete_job,
    apply_put_job,
    apply_run_job_item,
)
from holdfast_partition_processor.machine.journal.effects import apply_attempt_failed, apply_effects
from holdfast_partition_processor.machine.limits.deadlocks import apply_end_deadlock, apply_find_deadlock
from holdfast_partition_processor.machine.limits.hold_release import (
    apply_keep_hold,
    apply_release_permits,
    apply_return_hold,
)
from holdfast_partition_processor.machine.limits.holds import apply_hold_answered, apply_lend_hold
from holdfast_partition_processor.machine.limits.permits import (
    apply_change_limit,
    apply_leave_limit,
    apply_release_hold,
    apply_retain_permit,
    apply_return_grant,
    apply_settle_limit,
    apply_take_limit,
    serve_freed_limits,
)
from holdfast_partition_processor.machine.limits.queued_calls import apply_find_queued_call, apply_queued_call_found
from holdfast_partition_processor.machine.limits.reservations import apply_grant_renewed, apply_renew_grants
from holdfast_partition_processor.machine.limits.rules import read_rules
from holdfast_partition_processor.machine.limits.step_permits import apply_step_grant_renewed, apply_step_limit_taken
from holdfast_partition_processor.machine.namespaces import deletion
from holdfast_partition_processor.machine.partition_pause import apply_set_paused
from holdfast_partition_processor.machine.reset.reset import apply_reset, apply_reset_callee
from holdfast_partition_processor.machine.reset.restart import apply_restart
from holdfast_partition_processor.machine.retention import kept_failures, retention
from holdfast_partition_processor.machine.schedules import (
    apply_drop_schedule,
    apply_pause_schedule,
    apply_put_schedule,
    apply_run_schedule,
    apply_schedule_fired,
)
from holdfast_partition_processor.machine.stand_ins.delivery import apply_deliver
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.action import Action
from holdfast_partition_processor.model.features.record_marks import MarkRecords
from holdfast_partition_processor.model.limits.spill import RecallInvocation, SpillAttempt
from holdfast_partition_processor.model.operations.audit import RecordAudit
from holdfast_partition_processor.model.operations.erasure import EraseKey, MarkErasure
from holdfast_partition_processor.model.operations.failed_work import DropFailures, SetFailureRules
from holdfast_partition_processor.model.operations.job import AddJobItems, AdvanceJobPart, DeleteJob, PutJob
from holdfast_partition_processor.model.operations.namespace import (
    CloseNamespace,
    DeleteContent,
    PutNamespace,
    ReopenNamespace,
)
from holdfast_partition_processor.model.tables import Storage


class StateMachine:
    """Applies the log of one partition to its tables."""

    def __init__(self, storage: Storage, partition: int, partitions: int) -> None:
        assert 0 <= partition < partitions, (partition, partitions)
        self._storage = storage
        self._partition = partition
        self._partitions = partitions
        self._format = c.FIRST_FORMAT  # The tables have this format or a later one; it never decreases.
        # A cache. Each entry checks it, as a snapshot may replace the tables.
        self._limit_rules: RuleBook | None = None

    def apply(self, index: int, batch: c.Batch) -> list[Action]:
        """Apply all commands of the log entry at ``index``, and return the resulting actions.

        Messages to this partition are applied before the next command, so that no command sees a partial result.
        """
        context = ApplyContext(self._storage, self._partition, self._partitions, index, batch.now_ms, batch.version)
        context.limit_rules = self._limit_rules = read_rules(self._storage, self._limit_rules)
        context.closed = self._storage.get(t.CLOSED_NAMESPACES, b"", t.CLOSED) or ()
        queue = context.queue
        if batch.version > self._format:
            if (earlier := self._storage.get(t.META, b"", t.FORMAT) or 0) < batch.version:
                self._storage.put(t.META, b"", t.FORMAT, batch.version)
                owners.note_upgrade(context, earlier)
            self._format = batch.version
        for command in batch.commands:
            if not (context.closed and deletion.refuse_if_closed(context, command)):
                _APPLY[type(command)](context, command)
            if queue:
                _deliver(context)
        while context.freed:
            serve_freed_limits(context)
            _deliver(context)
        return context.actions


def _deliver(context: ApplyContext) -> None:
    """Apply the messages that were sent to this partition."""
    queue = context.queue
    while queue:
        sent = queue.popleft()
        if not (context.closed and deletion.refuse_if_closed(context, sent)):
            _APPLY[type(sent)](context, sent)


def _apply_many(context: ApplyContext, command: c.Many) -> None:
    """Apply a command of format 2 that stands for many, one by one."""
    for single in expand(command):
        _APPLY[type(single)](context, single)
        _deliver(context)


_APPLY: dict[type, Callable[[ApplyContext, Any], None]] = {
    c.Effects: apply_effects,
    c.Invoke: apply_invoke,
    c.InvocationResponse: apply_response,
    c.TimerFired: apply_timer_fired,
    c.Ingest: apply_ingest,
    MarkRecords: apply_mark_records,
    c.OutboxShipped: apply_outbox_shipped,
    c.AttemptFailed: apply_attempt_failed,
    c.NotifySignal: apply_notify,
    c.Cancel: apply_cancel,
    c.Kill: apply_kill,
    c.Purge: apply_purge,
    c.Attach: apply_attach,
    c.EditState: apply_edit_state,
    c.RegisterDeployment: apply_register,
    c.SetVersionUse: apply_set_version_use,
    c.RemoveDeployment: apply_remove,
    c.ConfigureService: apply_configure,
    c.PutDocument: apply_put_document,
    PutNamespace: apply_put_namespace,
    CloseNamespace: deletion.apply_close,
    DeleteContent: deletion.apply_delete,
    ReopenNamespace: deletion.apply_reopen,
    c.PauseInvocation: apply_pause,
    c.ResumeInvocation: apply_resume,
    c.MoveInvocation: apply_move,
    c.RestartInvocation: apply_restart,
    c.ResetInvocation: apply_reset,
    c.ResetCallee: apply_reset_callee,
    c.PutSchedule: apply_put_schedule,
    c.DropSchedule: apply_drop_schedule,
    c.ScheduleFired: apply_schedule_fired,
    c.RunSchedule: apply_run_schedule,
    c.PauseSchedule: apply_pause_schedule,
    c.TakeLimit: apply_take_limit,
    c.LimitTaken: lambda context, taken: (apply_step_limit_taken if taken.step else apply_limit_taken)(context, taken),
    c.LeaveLimit: apply_leave_limit,
    c.SetLimitRule: apply_set_limit_rule,
    c.ChangeLimit: apply_change_limit,
    c.UpdateLimitRules: apply_update_rules,
    c.WithdrawAttempt: apply_withdraw_attempt,
    SpillAttempt: apply_spill,
    RecallInvocation: apply_recall,
    c.FindQueuedCall: apply_find_queued_call,
    c.QueuedCallFound: apply_queued_call_found,
    c.JoinGathering: apply_join,
    c.LeaveGathering: apply_leave,
    c.GatheringVerdict: apply_verdict,
    c.RetainPermit: apply_retain_permit,
    c.RenewGrants: apply_renew_grants,
    c.ReturnGrant: apply_return_grant,
    c.GrantRenewed: lambda context, new: (apply_step_grant_renewed if new.step else apply_grant_renewed)(context, new),
    c.SettleLimit: apply_settle_limit,
    c.HoldAnswered: apply_hold_answered,
    c.ReleaseHold: apply_release_hold,
    c.LendHold: apply_lend_hold,
    c.ReturnHold: apply_return_hold,
    c.KeepHold: apply_keep_hold,
    c.FindDeadlock: apply_find_deadlock,
    c.EndDeadlock: apply_end_deadlock,
    c.ReleasePermits: apply_release_permits,
    c.ThreadEnded: apply_thread_ended,
    c.SetPartitionPaused: apply_set_paused,
    c.PublishEvent: topics.apply_publish,
    c.AwaitEvent: topics.apply_await,
    c.WithdrawWait: topics.apply_withdraw,
    c.DeliverCall: apply_deliver,
    c.RefuseCall: apply_refuse_call,
    c.CancelByEvent: apply_cancel_by_event,
    PutJob: apply_put_job,
    AddJobItems: apply_add_job_items,
    AdvanceJobPart: apply_advance_job_part,
    c.RunJobItem: apply_run_job_item,
    DeleteJob: apply_delete_job,
    RecordAudit: apply_record_audit,
    SetFailureRules: kept_failures.apply_set_rules,
    DropFailures: retention.apply_drop_failures,
    EraseKey: apply_erase_key,
    MarkErasure: apply_mark_erasure,
    **dict.fromkeys(get_args(c.Many), _apply_many),
}
assert set(_APPLY) == set(get_args(c.Command)), "each command is applied"
