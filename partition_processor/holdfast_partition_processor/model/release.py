"""Log formats: which commands, fields and frames must not reach a node that runs an earlier release.

An older node would stop at a command that it does not know, and would overlook a new field, so that its tables would
differ from those of other replicas. Every log entry therefore carries a format number. A leader raises the format of
its partition as soon as every node of the cluster has reported that it can read the newer one. The tables record the
format, it never decreases, and earlier releases refuse tables of a newer format.

Only the previous release may be a peer, so a leader writes at least `PEER_FORMAT_MIN`. Tables that an older release has
left keep their format until the first such entry is applied.

A change to what `apply` does with an existing command also belongs to a format: `apply` must keep the earlier
behaviour for entries of earlier formats, and checks `ApplyContext.format` to choose.
"""

from __future__ import annotations

from typing import get_args

from holdfast_log.types import LogError
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model.audit import RecordAudit
from holdfast_partition_processor.model.erasure import EraseKey, MarkErasure
from holdfast_partition_processor.model.flow import Flow
from holdfast_partition_processor.model.job import AddJobItems, AdvanceJobPart, DeleteJob, PutJob
from holdfast_partition_processor.model.namespace import CloseNamespace, DeleteContent, PutNamespace, ReopenNamespace
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto.endings import DEADLINE, ON_FAILURE
from holdfast_proto.events import SUBSCRIPTIONS
from holdfast_proto.framing import MessageType as M
from holdfast_proto.gathering import GATHER
from holdfast_proto.namespaces import namespace_of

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
}  # fmt: skip
COMMAND_FORMATS: dict[type, int] = {kind: number for number, kinds in _COMMANDS_BY_FORMAT.items() for kind in kinds}
"""The format that introduced each command."""
assert set(COMMAND_FORMATS) == set(get_args(c.Command)), "every command declares the format that introduced it"

_FRAMES_BY_FORMAT: dict[int, tuple[M, ...]] = {
    1: (
        M.END, M.SUSPENSION, M.PROPOSE_RUN_COMPLETION, M.OUTPUT, M.GET_LAZY_STATE, M.SET_STATE, M.CLEAR_STATE,
        M.CLEAR_ALL_STATE, M.GET_LAZY_STATE_KEYS, M.GET_EAGER_STATE, M.GET_EAGER_STATE_KEYS, M.GET_PROMISE,
        M.PEEK_PROMISE, M.COMPLETE_PROMISE, M.SLEEP, M.CALL, M.ONE_WAY_CALL, M.SEND_SIGNAL, M.RUN, M.ATTACH_INVOCATION,
        M.GET_INVOCATION_OUTPUT, M.COMPLETE_AWAKEABLE,
    ),
    2: (M.SET_ATTRIBUTES, M.LOG, M.ITEMS, M.CHECKPOINT, M.STEP_LIMIT),
    3: (M.STEP_REPORT, M.APPEND_LIST, M.TRIM_LIST, M.READ_LIST, M.STEP_START, M.STEP_PROGRESS, M.STEP_SETTLEMENT,),
    4: (
        M.ACQUIRE_PERMIT, M.RELEASE_PERMIT,
        M.PUBLISH_EVENT, M.AWAIT_EVENT, M.WITHDRAW_EVENT_WAIT,
        M.ANSWER_UPDATE, M.SIGNAL_WORKFLOW,
    ),
}  # fmt: skip
FRAME_FORMATS: dict[int, int] = {code: number for number, codes in _FRAMES_BY_FORMAT.items() for code in codes}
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
ERASURE_FORMAT = 4
"""Introduced erasures."""
SUSPECTS_FORMAT = 4
"""From this format on, a crash uses up attempts only of the invocation that is blamed for it."""
ENDINGS_FORMAT = 4
"""Introduced deadlines, failure handlers and `Unwind`."""
WORKER_ROSTER_FORMAT = 4
"""Introduced the message in which a node names its workers to the others."""
DETACHED_STEPS_FORMAT = 4
"""Introduced `Invocation.may_have_detached_steps`, and the withdrawal of one particular token of a step's start."""
SIGNAL_RECORDS_FORMAT = 4
"""From this format on, an invocation's row records its latest cancellation, and counts its named signals."""
LEFT_CALLS_FORMAT = 4
"""From this format on, a checkpoint keeps track of the calls that it leaves running."""
PROMISE_TERMS_FORMAT = 4
"""From this format on, a promise is not kept for ever for a workflow key that has no run."""
VERSION_USE_FORMAT = 4
"""Introduced `VersionUse`. Before it, the newest version of workers is in use whether or not it has any."""
SPREAD_CALLS_FORMAT = 4
"""From this format on, only a tight limit draws the calls of handlers into its partition."""
KEPT_CALLS_FORMAT = 4
"""From this format on, a call can be pinned to the version of its caller."""
RESULT_IN_JOURNAL_FORMAT = 4
"""From this format on, OUTPUT holds a result only after the journal, which ends with it, is purged."""
EVENTS_FORMAT = 4
"""Introduced events, `Invoke.sent_ms` and `Invocation.origin`."""
INPUT_DIGEST_FORMAT = 4
"""Introduced `Invocation.input_digest`."""
HOLDS_FORMAT = 4
"""Introduced holds, and `Flow.held`."""
REFUSED_CALLS_FORMAT = 4
"""Introduced `ResolvedCall.refusal`."""
SERVICE_PAUSE_FORMAT = 4
"""Introduced `LimitRule.before_pause`."""
REPEATING_JOBS_FORMAT = 4
"""Introduced `AddJobItems.is_later_round`."""
RESET_FORMAT = 4
"""Introduced resets, and new runs of failed workflows."""
WORKFLOW_MESSAGES_FORMAT = 4
"""Introduced updates, and signals that start a run or tell their sender whether they were delivered."""
GATHERINGS_FORMAT = 4
"""Introduced debounce, batches and ``cancel_running``."""
COVERED_TIMES_FORMAT = 4
"""From this format on, a schedule records which due times have had a run."""
NAMESPACES_FORMAT = 4
"""Introduced namespaces."""


def required_format(command: c.Command) -> int:
    """Return the earliest format whose readers understand all of ``command``, at least `PEER_FORMAT_MIN`."""
    match command:
        case c.NotifySignal(namespace=namespace) | c.Cancel(namespace=namespace) if namespace:
            return NAMESPACES_FORMAT
        case c.Attach(namespace=namespace) | c.RegisterDeployment(c.Deployment(namespace=namespace)) if namespace:
            return NAMESPACES_FORMAT
        case c.UpdateLimitRules(rules=rules) if rules.exports:
            return NAMESPACES_FORMAT
        case c.SetLimitRule(pattern=pattern) if namespace_of(pattern):
            return NAMESPACES_FORMAT
        case c.Invoke(sent_ms=sent_ms) if sent_ms:
            return EVENTS_FORMAT
        case c.Invoke(target=c.Target(type=c.HandlerType.WORKFLOW_UPDATE)):
            return WORKFLOW_MESSAGES_FORMAT
        case c.NotifySignal(sink=c.ResponseSink()) | c.NotifySignal(start=c.Invoke()):
            return WORKFLOW_MESSAGES_FORMAT
        case c.RegisterDeployment(deployment=deployment) if any(map(_has_updates, deployment.services)):
            return WORKFLOW_MESSAGES_FORMAT
        case c.Invoke(deployment=pin) if pin:
            return KEPT_CALLS_FORMAT
        case c.Invoke(reruns_failed=True) | c.Invoke(follows_reset=True):
            return RESET_FORMAT
        case c.Invoke(is_repeated=True):
            return STABLE_REFERENCES_FORMAT
        case c.Invoke(flow=flow):
            return flow_format(flow)
        case c.AttemptFailed(crash=c.Crash()):
            return SUSPECTS_FORMAT
        case c.AttemptFailed(steps_may_run=True):
            return DETACHED_STEPS_FORMAT
        case c.AttemptFailed(then=c.Unwind()):
            return ENDINGS_FORMAT
        case c.Effects(frames=frames):
            return max(map(_frame_format, frames), default=c.PEER_FORMAT_MIN)
        case c.TakeLimit(hold=hold) if hold is not None:
            return HOLDS_FORMAT
        case c.UpdateLimitRules(rules=rules) if rules.gatherings:
            return GATHERINGS_FORMAT
        case c.Ingest(message=message):
            return required_format(message)
        case c.SetLimitRule(rule=rule) if rule is not None and rule.before_pause is not None:
            return SERVICE_PAUSE_FORMAT
        case AddJobItems(is_later_round=True):
            return REPEATING_JOBS_FORMAT
        case c.RunJobItem(action=action) if action is not None:
            return required_format(action)
        case c.RestartInvocation(calls=calls):
            return max((flow_format(call.flow) for _, call in calls), default=c.PEER_FORMAT_MIN)
        case c.ScheduleFired(call=c.ResolvedCall(flow=flow)) | c.RunSchedule(call=c.ResolvedCall(flow=flow)):
            return flow_format(flow)
        case c.ConfigureService(options=c.HandlerOptions(retry_on_max_attempts="fail")):
            return ENDINGS_FORMAT
        case c.RegisterDeployment(deployment=deployment) if command.is_return or deployment.use != c.VersionUse():
            return VERSION_USE_FORMAT
        case c.RegisterDeployment(deployment=deployment) if any(map(_declares_endings, deployment.services)):
            return ENDINGS_FORMAT
        case c.RegisterDeployment(deployment=deployment) if any(map(_subscribes, deployment.services)):
            return EVENTS_FORMAT
        case c.RegisterDeployment(deployment=deployment) if any(map(_declares_gatherings, deployment.services)):
            return GATHERINGS_FORMAT
    return max(COMMAND_FORMATS[type(command)], c.PEER_FORMAT_MIN)


def flow_format(flow: Flow | None) -> int:
    """Return the earliest format whose readers understand all of ``flow``."""
    if flow is None:
        return c.PEER_FORMAT_MIN
    if flow.held:
        return HOLDS_FORMAT
    if flow.gather is not None or flow.is_batch:
        return GATHERINGS_FORMAT
    return ENDINGS_FORMAT if flow.deadline_ms or flow.on_failure is not None else c.PEER_FORMAT_MIN


def _has_updates(service: c.Service) -> bool:
    return any(handler.type is c.HandlerType.WORKFLOW_UPDATE for handler in service.handlers)


def _declares_gatherings(service: c.Service) -> bool:
    return any(key == GATHER for handler in service.handlers for key, _ in handler.metadata)


def _declares_endings(service: c.Service) -> bool:
    owners: list[c.Service | c.Handler] = [service, *service.handlers]
    return any(
        owner.options.retry_on_max_attempts == "fail" or any(key in (DEADLINE, ON_FAILURE) for key, _ in owner.metadata)
        for owner in owners
    )


def _subscribes(service: c.Service) -> bool:
    return any(key == SUBSCRIPTIONS for handler in service.handlers for key, _ in handler.metadata)


def is_withdrawal(frame: c.StoredFrame) -> bool:
    return frame.type == M.STEP_START and ep.StepStart.FromString(frame.body).withdrawn


def _frame_format(frame: c.StoredFrame) -> int:
    if frame.type == M.CHECKPOINT and ep.Checkpoint.FromString(frame.body).left_out:
        return GATHERINGS_FORMAT
    if is_withdrawal(frame):
        return DETACHED_STEPS_FORMAT
    call = frame.resolved
    if call is not None and call.refusal is not None:
        return REFUSED_CALLS_FORMAT
    if call is not None and call.reruns_failed:
        return RESET_FORMAT
    if call is not None and call.target.type is c.HandlerType.WORKFLOW_UPDATE:
        return WORKFLOW_MESSAGES_FORMAT
    if call is not None and call.deployment:
        return KEPT_CALLS_FORMAT
    return max(FRAME_FORMATS.get(frame.type, c.FIRST_FORMAT), flow_format(None if call is None else call.flow))


class UpgradeIncomplete(LogError):
    """The command was refused because some node of the cluster could not read it."""

    def __init__(self, outdated_nodes: list[str]) -> None:
        which = f"{', '.join(outdated_nodes)} {'runs' if len(outdated_nodes) == 1 else 'run'}"
        super().__init__(
            f"{which} an earlier release, or did not connect since this node started;"
            " this feature needs every node of the cluster on the current release"
        )
