"""Log formats: which commands, fields and frames must not reach a node that runs an earlier release.

An older node would stop at a command that it does not know, and would overlook a new field, so that its tables would
differ from those of other replicas. Every log entry therefore carries a format number. Leaders write the newest format
only once the upgrade is finished; see `upgrade`. The tables record the format, it never decreases, and earlier releases
refuse tables of a newer format.

Only the previous release may be a peer, so a leader writes at least `PEER_FORMAT_MIN`. Tables that an older release has
left keep their format until the first such entry is applied.

A change to what `apply` does with an existing command also belongs to a format: `apply` must keep the earlier
behaviour for entries of earlier formats, and checks `ApplyContext.format` to choose.
"""

from __future__ import annotations

from typing import get_args

from holdfast_log.types import LogError
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model.features.record_marks import MarkRecords
from holdfast_partition_processor.model.features.stand_in import StandIn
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
from holdfast_proto.journal.framing import SIZE_ADVICE, SIZE_GUIDE
from holdfast_proto.journal.framing import MessageType as M
from holdfast_proto.journal.journal_commands import HANDLER_COMMANDS, TRAITS
from holdfast_proto.version import FINISH_UPGRADE, PREVIOUS_VERSION

STABLE_REFERENCES_FORMAT = 4
"""From this format on, references depend on no log index; see `machine.invocation.references`."""
PRODUCER_GAPS_FORMAT = 4
"""From this format on, a producer can send the records that a restore has lost; see `machine.delivery`."""

_COMMANDS_BY_FORMAT: dict[int, tuple[type, ...]] = {
    1: (
        c.Invoke, c.Effects, c.AttemptFailed, c.TimerFired, c.NotifySignal, c.Cancel, c.Kill, c.Purge, c.EditState,
        c.InvocationResponse, c.Attach, c.Ingest, c.OutboxShipped, c.RegisterDeployment, c.RemoveDeployment,
        c.ConfigureService, c.PauseInvocation, c.ResumeInvocation, c.RestartInvocation,
    ),
    2: (
        c.PutSchedule, c.DropSchedule, c.ScheduleFired, c.RunSchedule, c.PauseSchedule, c.InvokeMany, c.StepMany,
        c.EndMany, c.DoMany, c.PutDocument, c.TakeLimit, c.LimitTaken, c.LeaveLimit, c.SetLimitRule, c.ChangeLimit,
    ),
    3: (
        c.UpdateLimitRules, c.WithdrawAttempt, c.FindQueuedCall, c.QueuedCallFound, c.RetainPermit, c.ReleasePermits,
        PutJob, AddJobItems, AdvanceJobPart, c.RunJobItem, DeleteJob, RecordAudit,
        c.SetPartitionPaused, c.SettleLimit,
    ),
    4: (
        c.HoldAnswered, c.ReleaseHold, c.LendHold, c.ReturnHold, c.KeepHold, c.FindDeadlock, c.EndDeadlock,
        c.PublishEvent, c.AwaitEvent, c.WithdrawWait, c.CancelByEvent, c.RefuseCall,
        c.SetVersionUse, c.MoveInvocation,
        EraseKey, MarkErasure,
        PutNamespace, CloseNamespace, DeleteContent, ReopenNamespace,
        c.ResetInvocation, c.ResetCallee,
        c.JoinGathering, c.LeaveGathering, c.GatheringVerdict,
    ),
    5: (SetFailureRules, DropFailures),
    6: (SpillAttempt, RecallInvocation),
    7: (c.RenewGrants, c.ReturnGrant, c.GrantRenewed),
    8: (MarkRecords, c.DeliverCall, c.ThreadEnded),
}  # fmt: skip
COMMAND_FORMATS: dict[type, int] = {kind: number for number, kinds in _COMMANDS_BY_FORMAT.items() for kind in kinds}
"""The format that introduced each command."""
assert set(COMMAND_FORMATS) == set(get_args(c.Command)), "every command declares the format that introduced it"

_FRAMES_BY_FORMAT: dict[int, tuple[M, ...]] = {
    1: (M.END, M.SUSPENSION, M.PROPOSE_RUN_COMPLETION),
    2: (M.LOG, M.ITEMS, M.CHECKPOINT, M.STEP_LIMIT),
    3: (M.STEP_REPORT, M.STEP_START, M.STEP_PROGRESS, M.STEP_SETTLEMENT),
}
"""The frames that are not journal commands."""
FRAME_FORMATS: dict[int, int] = {
    **{code: number for number, codes in _FRAMES_BY_FORMAT.items() for code in codes},
    **{code: TRAITS[code].format for code in HANDLER_COMMANDS},
}
"""The format that introduced each type of frame that `apply` accepts in Effects."""

LARGE_READS_FORMAT = 2
"""From this format on, the journal entries that hold large values of state are recorded."""
UNREACHED_APP_FORMAT = 3
"""From this format on, an invocation whose attempts never reached the app counts as not started, and may expire."""
EXPIRY_FAILURE_FORMAT = 3
"""From this format on, an invocation that expires fails with `lifecycle.EXPIRED`."""
RESUMED_RETRIES_FORMAT = 3
"""From this format on, resuming an invocation after a failure counts toward rates."""
RETAINED_PERMITS_FORMAT = 3
"""From this format on, permits stay held while an abandoned thread may still run."""
STEP_QUEUEING_FORMAT = 3
"""From this format on, a step queues with its invocation's priority, even if its handler was admitted unchecked."""
EDITED_EXPIRY_FORMAT = 3
"""From this format on, a value of state that an operator sets keeps the old value's expiry."""
SCHEDULED_WORKFLOWS_FORMAT = 3
"""From this format on, a schedule recognises its own earlier run of a workflow."""
DUE_TIMES_FORMAT = 3
"""From this format on, the due times of one `ScheduleFired` are handled together."""
SCHEDULE_TIMES_FORMAT = 3
"""From this format on, a schedule records when it skipped, when its run began, and where its backlog ends."""

AUDIT_SHARES_FORMAT = 4
"""From this format on, each caller has its own limit of audit records, and deleting records is recorded."""
ENDINGS_FORMAT = 4
"""Introduced deadlines, failure handlers and `Unwind`."""
DETACHED_STEPS_FORMAT = 4
"""Introduced `Invocation.may_have_detached_steps`, and the withdrawal of one particular token of a step's start."""
SIGNAL_RECORDS_FORMAT = 4
"""From this format on, an invocation's row records its latest cancellation, and counts its named signals."""
LEFT_CALLS_FORMAT = 4
"""From this format on, a checkpoint keeps track of the calls that it leaves running."""
PROMISE_TERMS_FORMAT = 4
"""From this format on, a promise is not kept for ever for a workflow key that has no run."""
SPREAD_CALLS_FORMAT = 4
"""From this format on, only a tight limit draws the calls of handlers into its partition."""
RESULT_IN_JOURNAL_FORMAT = 4
"""From this format on, OUTPUT holds a result only after the journal, which ends with it, is purged."""
EVENTS_FORMAT = 4
"""Introduced events, `Invoke.sent_ms` and `Invocation.origin`."""
INPUT_DIGEST_FORMAT = 4
"""Introduced `Invocation.input_digest`."""
RESET_FORMAT = 4
"""Introduced resets, and new runs of failed workflows."""
COVERED_TIMES_FORMAT = 4
"""From this format on, a schedule records which due times have had a run."""
NAMESPACES_FORMAT = 4
"""Introduced namespaces."""
CLUSTER_ID_FORMAT = 5
"""From this format on, the cluster's id no longer changes, and apps get it."""
STEP_REFERENCES_FORMAT = 5
"""From this format on, a reset knows which steps have used their own references, and which undo belongs to each."""

CLEANUP_FORMAT = 5
"""From this format on, declared time limits don't apply to undos and failure handlers. Introduced `Flow.is_cleanup`."""
SHARED_WORK_FORMAT = 5
"""From this format on, a caller's cancellation spares work that others want. Introduced `Cancel.caller`."""
STANDING_WORK_FORMAT = 5
"""From this format on, an invocation records whether its work stands, and passes that to its callers."""

KEPT_FAILURES_FORMAT = 5
"""From this format on, failed work outlasts the default retentions, and a reset knows when keys expire."""
GONE_CALLEES_FORMAT = 5
"""From this format on, a run that was reset pauses if it waits for a callee that is no longer retained."""
UNCONSUMED_MESSAGES_FORMAT = 5
"""From this format on, an accepted message that nothing has consumed gets a row."""
COMPARED_EVENTS_FORMAT = 5
"""From this format on, the values of handlers' events are compared if an idempotency key is repeated."""
MARKED_STEPS_FORMAT = 5
"""From this format on, a reset does not take each step that has asked to start for one that runs at most once."""
UNLIMITED_CANCEL_ON_FORMAT = 5
"""From this format on, waits that cancel don't count toward the limit of a topic's waits."""
EVENT_RECORDS_FORMAT = 5
"""From this format on, a kept event records its publisher and the runs that it has reached, and can be erased."""
OWNERS_FORMAT = 5
"""From this format on, a call records for which key it was made, and whether others use it; see
`model.operations.erasure`."""
IDLE_GATHERINGS_FORMAT = 5
"""From this format on, a gathering forgets the names in its latest call when that has ended."""
ATTRIBUTE_LIMIT_FORMAT = 5
"""From this format on, an invocation that sets too many attributes pauses instead of being retried."""
FAILURE_CAUSES_FORMAT = 6
"""From this format on, a reset reads the cause that a run's output names, and a refusal offers a safe command."""

SPILL_FORMAT = 6
"""Introduced stored queues, and `AttemptFailed.awaits_app`; see `model.limits.spill`."""
UNSEEN_CALLS_FORMAT = 6
"""From this format on, a call whose attempts have reached no app ends like one that has had no attempt."""
BOUNDED_SERVING_FORMAT = 6
"""From this format on, a limit serves a bounded number of waiters in one entry, even if they return their permits."""
REPLACED_RUNS_FORMAT = 6
"""From this format on, a run that its schedule has cancelled for the next one does not count as failed."""
SAGA_BATCHES_FORMAT = 6
"""From this format on, a batch works for a saga if any of its items does."""
SIZES_FORMAT = 6
"""Introduced reads of lists that are bounded by bytes, a higher limit for all reads, and the guide in size errors."""
INCREMENTS_FORMAT = 6
"""Introduced the increments of a step's progress; see `journal.step_records`."""
READINGS_FORMAT = 6
"""From this format on, the shape of an input and its generated values go along with it; see `journal.readings`."""
SIZE_ADVICE_FORMAT = 7
"""From this format on, size errors name ``Blob``."""
HELD_PAUSES_FORMAT = 7
"""From this format on, pausing a paused invocation holds it. Introduced `RunJobItem.statuses`."""

KEPT_CANCELLATIONS_FORMAT = 7
"""Introduced `Stop.was_cancel_requested`. From this format on, a paused run that is reset stays cancelled."""

CALLEE_REMEDIES_FORMAT = 7
"""Introduced `Notification.failed_step`, and `CalleeRules`."""
RESERVED_STARTS_FORMAT = 7
"""From this format on, a rate's grants are renewed and refunded; see `machine.limits.reservations`. Introduced
`TakeLimit.since_ms`."""
SCRATCH_FORMAT = 7
"""Introduced `Invoke.scratch`."""
UNLIMITED_EVENTS_FORMAT = 8
"""From this format on, a topic has any number of waits and events, and an event's record any number of runs."""
LONG_NAMES_FORMAT = 8
"""From this format on, long names of limits differ even if they start alike; see `catalog.limit_names`."""
UNLIMITED_UPDATES_FORMAT = 8
"""From this format on, any number of updates may wait for a run; see `machine.invocation.waiting_updates`."""
UNLIMITED_HOLDS_FORMAT = 8
"""From this format on, no hold is refused for the number of others that its limit or its invocation has."""
LONG_CHAINS_FORMAT = 8
"""From this format on, `KeepHold` travels up any number of calls. Introduced `KeepHold.passed`."""
PAGED_FLUSH_FORMAT = 8
"""From this format on, a deployment ends the waits of any number of gatherings, a page at a time."""

FAILED_STEP_ROWS_FORMAT = 8
"""From this format on, each failed step has a row of its own; see `machine.invocation.failed_steps`."""
WHOLE_RETRACTIONS_FORMAT = 8
"""From this format on, a step that runs again retracts all its items, however many other steps have emitted."""
WHOLE_REPORTS_FORMAT = 8
"""From this format on, the items of a failed batch get all of an error's metadata. So does a failure handler, if that
fits beside its input."""
OVERSIZED_RESULTS_FORMAT = 8
"""From this format on, a notification that no frame can hold is stored as a failure with code 413."""
ALL_GAPS_FORMAT = 8
"""From this format on, a producer's gaps are kept through any number of restores; see `machine.delivery`."""
DATED_RECORDS_FORMAT = 8
"""Introduced the dated entries of public logs; see `holdfast_log.public.producers`."""
RECORD_MARKS_FORMAT = 8
"""Introduced the digests of producers' records; see `model.features.record_marks`."""
SHARED_RESULTS_FORMAT = 8
"""From this format on, a result reaches many waiting handlers in pages; see `machine.shared_results`."""
WHOLE_READINGS_FORMAT = 8
"""From this format on, a new journal's Input has room for readings beside any input, and marks those that it lacks."""
LONG_RUNS_FORMAT = 8
"""From this format on, a journal of any length can be reset, restarted from an entry, and kept as an earlier run.
However large a run is, each of its unconsumed messages gets a row, and its state is kept with its failure."""
INVALID_COMMANDS_FORMAT = 8
"""From this format on, a command that can never be carried out is recorded; see `machine.journal.invalid_commands`."""
STAND_INS_FORMAT = 8
"""From this format on, a handler's call is recorded whatever it names; see `model.features.stand_in`."""
LEFT_THREADS_FORMAT = 8
"""From this format on, the next run on a key waits for the threads of the last; see `machine.ending.left_threads`."""
LATE_CANCEL_FORMAT = 8
"""From this format on, a request to cancel that comes just after a deadline adds no second cancel signal."""
ENDINGS_FORMAT = 8
"""Introduced `Ending`. From this format on, a caller does not count as cancelled or killed with its callee."""
SET_ASIDE_FORMAT = 8
"""From this format on, a journal keeps the later answers to an awakeable; see `machine.invocation.set_aside`."""
LAST_WORDS_FORMAT = 8
"""From this format on, a reset doubts a step that may have acted without an outcome; see `journal.last_words`."""
DECLARATIONS_FORMAT = 8
"""From this format on, `apply` passes the declaration of an input on; see `holdfast_proto.values.declarations`."""
CODEC_MARKS_FORMAT = 8
"""From this format on, no node registers a deployment without noting its codec; see `catalog.codecs`."""
AWAITED_SIGNALS_FORMAT = 8
"""From this format on, a row keeps the signals that its last attempt was waiting for, so that other code is checked."""
DROPPED_STARTS_FORMAT = 8
"""From this format on, a row records that its key has dropped a start; see `machine.invocation.dropped_starts`."""
LASTING_KEYS_FORMAT = 8
"""From this format on, keys last 30 days by default, may outlast their results, and late repeats are reported."""
COMPARED_CALLS_FORMAT = 8
"""From this format on, inputs are compared by value, and a handler is refused a used key; see `used_keys`."""
FAILING_JOBS_FORMAT = 8
"""From this format on, a job begins under the rules by which an exception fails it; see `catalog.unretried_tasks`."""

SDK_RULES_BY_FORMAT = {7: 5, 8: 6}
"""The newest rules under which an app may begin a journal, for each format that leaders write; see `Open.rules`."""
WAITING_CHANGES = (
    "A call or a send to code that is not deployed is recorded, and waits for that code.",
    "An outbox row for code that is not deployed waits in the cluster, and holds up only the rows for its key.",
    "Workflow keys and idempotency keys last 30 days by default, instead of a day.",
    "A handler's call with a used idempotency key and other input fails with 422.",
    "An event wakes more than 1,000 waiters, and more than 1,000 events of one name and key are kept.",
    "An invocation may have more than 100 open waits for one name and key of an event.",
    "More than 1,000 updates may wait for one workflow.",
    "`holdfast status` reports a start that was dropped because its key names failed work.",
    "A mistyped signal, answer, event or value of a promise is refused or set aside, and does not fail its run.",
    "An awaited event or a promise from another release of its reader's class waits for code that fits.",
    "A validator refuses a late update at once, so that it does not count for the next stage.",
    "A run that fails because somebody has cancelled or killed its callee counts as failed by an error.",
    "Names of limits that are equal in their first 256 characters name different limits.",
    "An invocation may hold or await more than 1,000 permits, and more than 100,000 may wait for one limit.",
    "A producer can send the records that a restore has lost even after 32 further restores.",
    "A public log remembers more than 10,000 producers, and compares repeats of their trimmed records.",
    "`ingest` raises if a repeated offset has other content.",
    "An invalid command, such as a signal to a malformed id, fails alone and repeats no step.",
    "A text file for an agent gets plain line ends, and UTF-16 must be declared.",
    "An inner saga is undone with its outer one by default.",
    "A codec also encodes the messages of errors.",
    "An exception fails a task's job, unless retries were asked for.",
    "Integer keys and time zones survive, and a write that would lose a subclass's fields pauses the run.",
    "A model keeps its unset fields in a message, and a caller does not misread a result's text as bytes.",
    "More than 1,000 failed steps of one invocation keep their counts and delays.",
    "A step that is retried beside more than 15 other emitting steps retracts all its items.",
    "A failure handler and the items of a failed batch get more than 32 entries of an error's metadata.",
    "A permit waits for work that was left running more than 1,000 calls below its holder.",
    "Generated fields beside an input of almost 32 MiB outlast a reset, and reach the failure handler.",
    "A result or a promise reaches many waiting handlers in pages, so that its copies don't fill the memory.",
    "A run of any length can be reset, or restarted from an entry, and lists all its unconsumed messages.",
    "The next run on a key or a schedule waits for a thread that a timed-out or abandoned step has left running.",
    "A cancellation waits for running steps and calls, lets their successes count, and spares running cleanup.",
    "`except TerminalError` does not catch the unknown outcome of a step or a commit.",
    "A reset that would repeat a step which began and has no outcome needs force.",
    "An update, a batch, a failure handler, a checkpoint and a handler's `or_start` wait for code that fits.",
    "A release that removes a wait for a signal stops its invocations, also after a kill or in place.",
)
"""What operators are told about the features and fixes that need the newest format, or its rules."""


def required_format(command: c.Command) -> int:
    """Return the earliest format whose readers understand all of ``command``, at least `PEER_FORMAT_MIN`."""
    match command:
        case c.Effects(frames=frames):
            return max([c.PEER_FORMAT_MIN, *(FRAME_FORMATS.get(frame.type, c.FIRST_FORMAT) for frame in frames)])
        case c.Invoke(stand_in=StandIn()):
            return STAND_INS_FORMAT
        case c.Ingest(message=message):
            return required_format(message)
        case c.RunJobItem(action=action) if action is not None:
            return required_format(action)
        case c.InvocationResponse(threads=threads) if threads:
            return LEFT_THREADS_FORMAT
        case c.InvocationResponse(sink=sink) | c.Attach(sink=sink) | c.ResetCallee(sink=sink) if sink and sink.seals:
            return COMPARED_CALLS_FORMAT
        case c.GatheringVerdict(ending=ending) if ending:
            return ENDINGS_FORMAT
        case SetFailureRules(rules=rules) if rules.describes_keys:
            return LASTING_KEYS_FORMAT
        case c.KeepHold(passed=passed) if passed:
            return LONG_CHAINS_FORMAT
    return max(COMMAND_FORMATS[type(command)], c.PEER_FORMAT_MIN)


def size_failure(problem: str, format: int) -> c.Failure:
    """Return the failure for a value that is too large, with the text that all replicas of this format store."""
    advice = SIZE_ADVICE if format >= SIZE_ADVICE_FORMAT else SIZE_GUIDE
    return c.Failure(413, f"{problem}; {advice}" if format >= SIZES_FORMAT else problem)


class UpgradeIncomplete(LogError):
    """The command was refused because the previous release could not read it."""

    def __init__(self) -> None:
        super().__init__(
            f"this feature stores data that release {PREVIOUS_VERSION} can't read, so it waits until the upgrade is "
            f"finished; upgrade every node, and run {FINISH_UPGRADE}"
        )
