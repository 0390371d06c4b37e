"""Words causes for people. The command line and the web UI both show this wording.

Text is made only from the fields of a cause and of its invocation, so it reveals nothing that was redacted there.
"""

from __future__ import annotations

import shlex
from collections.abc import Callable, Mapping
from string import Formatter
from urllib.parse import quote

from holdfast_cluster.admin.display import format_target, format_time, who_paused
from holdfast_cluster.admin.waits.causes import is_wait_for_cancelled_calls
from holdfast_cluster.core.troubles.activity import NO_SLOT
from holdfast_cluster.core.troubles.remedies import remedy_for
from holdfast_cluster.core.troubles.work_wording import (
    END_WAIT_FOR_COMMIT,
    END_WAIT_FOR_STEP,
    END_WAIT_OF_RETRY,
    WHERE_IT_CONTINUES,
    code_of,
    to_provide,
)
from holdfast_partition_processor.invoker.attempt.frame_reader import UNKNOWN_TARGET
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.admin_pb2 import Cause
from holdfast_proto.features.workers import NEWER_FIELD, on_worker
from holdfast_proto.names.namespaces import local_name
from holdfast_proto.notation.remedy import as_command
from holdfast_proto.protocol_pb2 import StepWait

SILENCE_CODE = 504
"""The failure code with which the invoker aborts an attempt that has been silent for too long."""

_CANCEL_AGAIN = (
    "it may be undoing its work; `holdfast invocations cancel {id}` cancels it again, and `kill` ends it without "
    "running its code"
)
_CANCELLED_AND_WAITING = (
    "it may have begun work, so its handler has to run again to undo that; `holdfast invocations kill {id}` ends it "
    "now, without running its code"
)
_CANCELLED_CALLS = (
    "its cancellation or deadline waits for the calls that it has cancelled",
    "the wait ends with them, at {time}, or when `holdfast invocations cancel {id}` cancels it and them again; they "
    "may then act after its cleanup",
)
_MISMATCH = "if the code has changed, deploy code that fits its journal, then `{resume}`"
_RESET_AT_MISMATCH = (
    ". If no code can fit, as when the handler was not deterministic, deploy the fix, then {pause_first}"
    "`holdfast invocations reset {id} --from {number} --dry-run`. That names the steps that would run a second time; "
    "to go ahead, leave out --dry-run. If it is refused, check the risk that it names, and add --force"
)
_KILL_AT_MISMATCH = (
    ". If no code can fit, as when the handler was not deterministic, `holdfast invocations kill {id}` ends it without "
    "running its code; then undo its steps by hand, which `holdfast invocations describe {id}` lists. A reset would "
    "keep the cancellation and run the undos instead, unless an upgrade is unfinished; its --dry-run tells"
)
_SET_RESULT = (
    ". If its step has done its work but can't succeed, `set-result {id} {name_in_shell} VALUE` gives it its result"
)
"""It is no whole command, because programs run those of a remedy as they are. People get `_WHOLE_SET_RESULT`."""
_WHOLE_SET_RESULT = _SET_RESULT.replace("`set-result", "`holdfast invocations set-result")
_ON_CANARY = (
    "if the canary is at fault, `holdfast workers ramp {version} 0` keeps new calls from it. Then repair its "
    "workers, or stop them: unless it is pinned, the invocation then moves to the version in use if its journal fits, "
    "and otherwise `why` says what to do. {continuation}"
)
_MAY_MISMATCH = (Cause.BACKING_OFF, Cause.PAUSED, Cause.PAUSED_BY_OPERATOR, Cause.STRANDED)
"""The kinds whose ``number`` is the entry that the code does not match."""
_SERVICE_PAUSED = ("its service {limit} is paused", "`holdfast services resume {limit}` ends the pause")
_RAISE_LIMIT = "it starts when a permit is free; to let more run: `holdfast limits set {limit_arguments}`"
_SUSPECT = "it is a suspect after {crashes} of its app; "
_SUSPECT_REMEDY = "nothing to do; it uses up no attempts unless it proves to be the cause"
_CULPRIT = " is the likely cause of {crashes} of its app, which was lost while no other suspect ran"
_CULPRIT_REMEDY = (
    "see the app's log and memory limit for what its input does to the process; `cancel` or `kill` ends it"
)
_UNLESS_SUPERSEDED = "it starts {due}, unless a later call supersedes it"
_BEHIND_MISSING_CODE = (
    "it waits at {object} behind {other_id}, which waits for its code: {holders_code} is not deployed{queue}"
)
_HOLDS = "{id} holds {permit} of the limit {limit}"

_TEMPLATES: Mapping[int, tuple[str, str]] = {
    Cause.NO_LEADER: (
        "this node knows no leader of its partition {number}",
        "it continues when a majority of the partition's nodes reach each other",
    ),
    Cause.CLUSTER_PAUSED: ("the cluster is paused", "`holdfast cluster resume` ends the pause"),
    Cause.APP_FULL: (
        "it is queued, because its app is full: {detail}",
        "it starts when the app has capacity; start more workers, or raise their concurrency or threads",
    ),
    Cause.WORKER_SILENT: (
        "its worker does not respond: it is frozen, cut off, or held up by a step",
        "it goes on when the worker responds, or elsewhere when its session ends; stop the worker to end it",
    ),
    Cause.STARTING: ("its next attempt is about to start", "it starts in a moment"),
    Cause.NO_SLOT: (NO_SLOT, "it starts when another attempt ends or is suspended"),
    Cause.LARGE_STATE: (
        "its object has a large state, and the states of other large objects are being read first",
        "it starts in a moment; `eager_state` or `lazy_state` send less with each call",
    ),
    Cause.NO_SESSION: (
        "there is no session with {deployment_id} ({address}) yet, or the session is full{earlier_failure}",
        "it starts when the endpoint answers: check that it runs and can be reached",
    ),
    Cause.NO_THREAD: (
        "its steps can't start: {detail}",
        "end what holds the threads, or serve the app with more of them (step_threads)",
    ),
    Cause.RUNNING: (
        "its handler runs{at_deployment}, attempt {attempt}",
        "nothing to do; if it hangs, its abort_timeout ends the attempt",
    ),
    Cause.SCHEDULED: ("it is scheduled to start at {time}", "it starts at that time; `cancel` ends it before"),
    # failures and pauses
    Cause.BACKING_OFF: ("{last_failure}; the next attempt is due {next_attempt}", "{retry_remedy}"),
    Cause.PAUSED: (
        "it is paused, because {last_failure}",
        "repair the cause, then `{resume}`; " + WHERE_IT_CONTINUES,
    ),
    Cause.PAUSED_BY_OPERATOR: (
        "an operator paused it{mismatch}",
        "it stays paused until a person decides to `resume` it",
    ),
    Cause.PAUSING: ("an operator pauses it as soon as it has to wait", "`resume` withdraws the pause"),
    Cause.STEP_RETRY: (
        "its step {name!r} is retried after {step_failures}",
        "see the app's log for the error; retries follow the retry policy",
    ),
    Cause.STRANDED: ("{despite_cancellation}it is stranded: it can't continue {detail}", "{stranded_remedy}"),
    Cause.NOT_DEPLOYED: (
        "it waits for its code, because {own_code} is not deployed{blocked_key}{explanation}",
        "{to_provide}, and it continues by itself; if the name is a mistake, `holdfast invocations cancel {id}` ends "
        "it{frees_key}",
    ),
    Cause.SUSPECT: (_SUSPECT + "it is retried apart from the other suspects", _SUSPECT_REMEDY),
    Cause.WAITING_SUSPECT: (_SUSPECT + "it waits while other suspects run", _SUSPECT_REMEDY),
    Cause.CRASHING_STEP: ("its step {name!r}" + _CULPRIT, _CULPRIT_REMEDY),
    Cause.CRASHING_HANDLER: ("its handler" + _CULPRIT, _CULPRIT_REMEDY),
    # queues
    Cause.OBJECT: ("{other_id} holds {object}{queue}", ""),
    Cause.UPDATE_ANSWER: ("it is an update, which its run {other_id} answers in ctx.handle_updates{queue}", ""),
    Cause.BATCH: (
        "it waits in a batch{batch_size}",
        "the batch starts when it is full, or else {due}; `cancel` takes the item out before",
    ),
    Cause.BATCH_RUN: ("it is an item of the batch {other_id}", ""),
    Cause.DEBOUNCE: ("it is debounced", _UNLESS_SUPERSEDED),
    Cause.EARLIER_CALLS: ("it waits for the end of earlier calls", _UNLESS_SUPERSEDED),
    Cause.EARLIER_CALL: ("it waits for the end of the earlier call {other_id}, since two never run at once", ""),
    Cause.CANCELLED_CALL: ("it waits for the end of the earlier call {other_id}, which it has cancelled", ""),
    Cause.LEFT_THREAD: (
        "it waits for the end of a thread that the call {other_id} has left",
        "it starts then, or at {time} at the latest",
    ),
    Cause.STEP_THREAD: (
        "it waits for the thread of {thread_step} of {earlier_run}, which still runs{in_process}{queue}",
        "the wait ends with the thread, or at {time} at the latest; `resume` ends it now, so that the runs overlap",
    ),
    Cause.OWN_THREAD: (
        "the thread of its {thread_step} still runs{in_process}, and the next run on its key or schedule waits for it",
        "the wait ends with the thread, or at {time} at the latest; `kill` ends it now, so that the runs overlap",
    ),
    Cause.FORWARDED: ("its code is deployed now, and it ends with {other_id}, {successor}", ""),
    # limits
    Cause.PERMIT: ("the limit {limit} has no permit for it{usage}", _RAISE_LIMIT),
    Cause.STEP_PERMIT: ("the limit {limit} has no permit for its step {name!r}{weight}{usage}", _RAISE_LIMIT),
    Cause.HOLD_PERMIT: ("the limit {limit} has no permit for it to hold{usage}", _RAISE_LIMIT),
    Cause.HOLDER: ("{other_id} holds {permit} of the limit {limit}", ""),
    Cause.PERMIT_KEPT_FOR_CALL: ("the limit {limit} keeps its permit for its call {other_id}", ""),
    Cause.PERMIT_KEPT_FOR_STEP: (
        "the limit {limit} keeps its permit for a step that may still run",
        "it passes on when the step's thread ends, or after a minute if its app can't be asked",
    ),
    # what a handler awaits
    Cause.SLEEP: ("it sleeps until {time}", "it wakes at that time"),
    Cause.CALL: ("it waits for its call of {callee} {detail}", ""),
    Cause.RESULT: ("it waits for the result of {awaited}", ""),
    Cause.STEP: (
        "its step {name!r} has no outcome yet{progress}",
        "it continues when the step ends; `cancel` asks the step to stop and waits for it, and `kill` does not wait",
    ),
    Cause.PROMISE: (
        "it waits for the promise {name!r} of {object}",
        "a handler of this workflow has to resolve or reject it",
    ),
    Cause.EVENT: (
        "it waits for the event {awaited}",
        "a handler or client publishes it: POST /holdfast/events/{name}/{key_in_url}",
    ),
    Cause.PRIVATE_EVENT: (
        "it waits for the event {awaited}",
        "another handler has to publish it; the events of clients don't reach a private handler",
    ),
    Cause.AWAKEABLE: (
        "it waits for its awakeable {name}",
        "any client that has its id can complete it, or `holdfast awakeables resolve {name} VALUE`",
    ),
    Cause.SIGNAL: (
        "it waits for the signal {name!r}",
        "a client or another handler sends it, or `holdfast invocations signal {id} {name_in_shell} VALUE`",
    ),
    Cause.NUMBERED_SIGNAL: ("it waits for signal {number}", "another handler has to send it"),
    Cause.UPDATES: ("it waits for updates", "a client or a handler calls an update of {object}"),
    Cause.COMPLETION: ("it waits for completion {number}", ""),
    Cause.OTHER_PARTITION: ("it waits for another partition to answer {detail}", "the answer will come"),
    # remarks
    Cause.CANCELLED: ("it was cancelled, and its handler has not ended yet", _CANCEL_AGAIN),
    Cause.CANCELLED_AND_CONTINUED: ("it was cancelled, and its handler has gone on", _CANCEL_AGAIN),
    Cause.STOPPED: (
        "it was stopped, and its handler has not ended yet: {detail}",
        "it fails when it has undone its work; `kill` ends it without that",
    ),
    Cause.DEADLINE: ("its deadline is at {time}", "it is cancelled then, and fails with code 408"),
    Cause.RESET: (
        "it was reset from entry {number}",
        "`holdfast invocations describe {other_id}` shows the earlier run",
    ),
    Cause.OWN_PERMIT: (_HOLDS, "the permit passes on when it leaves the block or ends"),
    Cause.RELEASED_PERMIT: (_HOLDS, "the permit passes on when the steps of its block have ended"),
    Cause.BORROWED_PERMIT: (
        "the limit {limit} keeps the permit of its caller {other_id} for it",
        "the permit passes on when it ends",
    ),
    Cause.WAITING_UPDATE: (
        "the update {handler} ({other_id}) waits for this run's answer",
        "unless the run has begun it, it counts for the next ctx.handle_updates, or fails when the run ends; to "
        "withdraw it before that: `holdfast invocations kill {other_id}`",
    ),
}
"""The text and the remedy of each kind. A placeholder names one of `_PHRASES`, or else a field of the cause."""
assert {Cause.KIND_UNSPECIFIED, *_TEMPLATES} == set(Cause.Kind.values()), "every kind has its wording"
_STEP_WAITS: Mapping[int, tuple[str, str]] = {
    StepWait.UNDOS: ("; a saga waits for that step, so that no undo overtakes it", END_WAIT_FOR_STEP),
    StepWait.CANCELLATION: ("; its cancellation waits for that step, which is a saga's commit", END_WAIT_FOR_COMMIT),
    StepWait.STOPPING: (
        "; that step was asked to stop, and the cancellation or deadline waits for it",
        "the wait ends with the step, after five minutes, or at a second `cancel`; the step may then act after the "
        "cleanup",
    ),
    StepWait.ENDING: (
        "; the handler has ended, so that step was asked to stop, and the run ends after it",
        "the wait ends with the step, after five minutes, or at a second `cancel`; the step's result is then lost",
    ),
    StepWait.FAILED_AGENT: (
        "; an agent's run has failed, so that step was asked to stop, and the run raises its error after it",
        "the wait ends with the step, after five minutes, or at a second `cancel`; the step may then act after the "
        "cleanup",
    ),
    StepWait.TIMED_OUT: (
        "; that step has timed out, and its retry waits for its thread, whose success would still count",
        "the wait is limited, but doubles with each failure; set timeouts on the step's blocking calls, or give its "
        "worker `replace_hung_after`",
    ),
    StepWait.LEFTOVER: (
        "; the retry waits for a task or a thread that still runs, and may change its argument {argument!r}",
        "the wait ends with that work, or after five minutes; let the step wait for the work that it starts, or give "
        "that work a copy",
    ),
    StepWait.RETRY: (
        "; the retry waits for the other steps, because its argument {argument!r} has changed or can't be compared",
        END_WAIT_OF_RETRY,
    ),
}
"""What each kind of wait adds to the text of a step's cause, and the remedy that it has instead."""


def put_into_words(explained: pb.ExplainedInvocation) -> None:
    """Write the text and the remedy of each cause. One whose kind this release doesn't know keeps its own."""
    for cause in (*explained.causes, *explained.waiting_updates):
        if (repair := remedy_for(cause, explained.invocation.id)) is not None:
            cause.repair.CopyFrom(repair)
        if cause.kind in _TEMPLATES:
            text, remedy = _templates(cause, explained.invocation)
            for_people = remedy.replace(_SET_RESULT, _WHOLE_SET_RESULT) if _SET_RESULT in remedy else ""
            cause.text, cause.remedy, cause.remedy_for_people = (
                _filled(each, cause, explained.invocation) for each in (text, remedy, for_people)
            )
        if cause.is_uncovered:
            cause.remedy = f"{cause.other_id} belongs to a service that this token does not cover"


def _templates(cause: Cause, invocation: pb.Invocation) -> tuple[str, str]:
    if cause.usage.is_stopped_by_rule and local_name(cause.limit) == local_name(invocation.service):
        return _SERVICE_PAUSED
    if cause.kind == Cause.OTHER_PARTITION and cause.leads_to:
        return "it waits for the delivery of its signal to {detail}", ""
    if cause.kind == Cause.OBJECT and cause.handler:
        return _BEHIND_MISSING_CODE, ""
    if is_wait_for_cancelled_calls(cause):
        return _CANCELLED_CALLS
    text, remedy = _TEMPLATES[cause.kind]
    if cause.step_wait in _STEP_WAITS:
        addition, remedy = _STEP_WAITS[cause.step_wait]
        return text + addition, remedy
    if cause.kind == Cause.CANCELLED and invocation.status != pb.RUNNING:
        return text, _CANCELLED_AND_WAITING
    is_mismatch = cause.kind in _MAY_MISMATCH and cause.HasField("number")
    if cause.version:
        text += "; it is on version {version}" + (", a canary" if cause.is_canary else "")
    if cause.is_canary and cause.failure_code != SILENCE_CODE and not cause.lacks_worker:
        remedy = _ON_CANARY
    elif is_mismatch and cause.kind != Cause.STRANDED:
        remedy = _MISMATCH
    if is_mismatch:
        remedy += _KILL_AT_MISMATCH if invocation.cancelled_at_ms else _RESET_AT_MISMATCH
    elif cause.name and cause.kind in (Cause.PAUSED, Cause.PAUSED_BY_OPERATOR):
        remedy += _SET_RESULT
    if cause.kind == Cause.PAUSED_BY_OPERATOR:
        remedy += ". {who_paused}"
    return text, remedy


def _filled(template: str, cause: Cause, invocation: pb.Invocation) -> str:
    names = [name for _, name, _, _ in Formatter().parse(template) if name]
    return template.format_map(
        {name: _PHRASES[name](cause, invocation) if name in _PHRASES else getattr(cause, name) for name in names}
    )


def _last_failure(cause: Cause, invocation: pb.Invocation) -> str:
    if not cause.HasField("failure_code"):
        return "its last attempt failed"
    times = f" ({invocation.retry_count} times in a row)" if invocation.retry_count > 1 else ""
    if times and invocation.retry_count > invocation.attempt:
        times = f" ({invocation.retry_count} failures in a row, counting the retries of steps within attempts)"
    where = on_worker(invocation.failure_worker)
    return f"attempt {invocation.attempt} failed with {cause.failure_code}: {cause.detail}{times}{where}"


def _step_failures(cause: Cause, invocation: pb.Invocation) -> str:
    failure = f"{cause.failure_code}: {cause.detail}{on_worker(invocation.failure_worker)}"
    last = f"; it last failed with {failure}" if cause.HasField("failure_code") else ""
    return f"{cause.count} {'failure' if cause.count == 1 else 'failures'}{last}"


def _retry_remedy(cause: Cause, invocation: pb.Invocation) -> str:
    """Return the remedy for an invocation that backs off. Some failures recur until an operator intervenes."""
    resume = f"`{_resume(cause, invocation)}`"
    if cause.failure_code == UNKNOWN_TARGET:
        return f"register what is missing, or move it to the code that is deployed now: {resume}"
    if cause.failure_code == SILENCE_CODE:
        longer = f"`holdfast services configure {local_name(invocation.service)}/{invocation.handler} abort_timeout=1h`"
        return f"it is retried automatically; move the slow work into a step, or allow more time: {longer}"
    if cause.lacks_worker:
        return (
            "start a worker, and it continues by itself; if it has begun and is pinned, the worker must have that "
            "version. `holdfast workers list` shows the connected workers"
        )
    if not cause.at_ms:
        return f"start its app, and it is retried automatically; if another deployment has replaced the app: {resume}"
    return f"it is retried automatically; {resume} does so now; {WHERE_IT_CONTINUES}"


def _resume(cause: Cause, _: pb.Invocation) -> str:
    return as_command(cause.repair) if cause.HasField("repair") else "resume"


def _continuation(cause: Cause, invocation: pb.Invocation) -> str:
    is_paused = invocation.status == pb.PAUSED
    return f"`{_resume(cause, invocation)}` ends its pause" if is_paused else "It is retried automatically"


def _stranded_remedy(_: Cause, invocation: pb.Invocation) -> str:
    remedy = "deploy a release that fits, which takes it by itself"
    if not (invocation.retry_count and invocation.last_failure_code == NEWER_FIELD):
        remedy += ", or start a worker of the version it was made for"
    elif invocation.journal_size <= 1:
        resume = f"`holdfast invocations resume {invocation.id} --on DEPLOYMENT`"
        remedy = f"run it on a version that fits and has workers, with {resume}; or {remedy}"
    if invocation.cancelled_at_ms:
        remedy += "; only then can it undo its work"
    if invocation.status == pb.PAUSED:
        remedy += "; it is also paused, so `resume` it afterwards"
    return remedy


def _blocked_key(cause: Cause, invocation: pb.Invocation) -> str:
    if not cause.count:
        return ""
    behind = "1 call waits" if cause.count == 1 else f"{cause.count:,} calls wait"
    return f", and it blocks the key {invocation.key!r}, where {behind} behind it"


def _usage(cause: Cause, _: pb.Invocation) -> str:
    if not cause.HasField("usage"):
        return ""
    usage = cause.usage
    text = f": {usage.allows}, and {usage.running:,} run; {max(0, usage.waiting - 1):,} others wait"
    if usage.paused_until_ms:
        text += f"; a step's failure has paused it, and it resumes at {format_time(usage.paused_until_ms)}"
    return text


def _limit_arguments(cause: Cause, _: pb.Invocation) -> str:
    return f"{shlex.quote(local_name(cause.limit))} {'--rate RATE' if cause.HasField('number') else '--at-once N'}"


def _progress(cause: Cause, _: pb.Invocation) -> str:
    return f"; it recorded the progress {cause.detail} at {format_time(cause.at_ms)}" if cause.detail else ""


_PHRASES: Mapping[str, Callable[[Cause, pb.Invocation], str]] = {
    "id": lambda _, invocation: invocation.id,
    "attempt": lambda _, invocation: str(invocation.attempt),
    "object": lambda _, invocation: f"{local_name(invocation.service)}/{invocation.key}",
    "despite_cancellation": lambda _, invocation: "it was cancelled, but " if invocation.cancelled_at_ms else "",
    "callee": lambda cause, _: format_target(local_name(cause.service), cause.handler, cause.key),
    "limit": lambda cause, _: local_name(cause.limit),
    "time": lambda cause, _: format_time(cause.at_ms),
    "due": lambda cause, _: f"at {format_time(cause.at_ms)}" if cause.at_ms else "when its wait is over",
    "next_attempt": lambda cause, _: f"at {format_time(cause.at_ms)}" if cause.at_ms else "when its app is back",
    "at_deployment": lambda cause, _: f" at deployment {cause.deployment_id}" if cause.deployment_id else "",
    "crashes": lambda cause, _: "1 crash" if cause.count == 1 else f"{cause.count} crashes",
    "queue": lambda cause, _: f", and {cause.count:,} more are before it" if cause.count else "",
    "batch_size": lambda cause, _: f", which has {cause.count:,} of {cause.number:,} items" if cause.number else "",
    "weight": lambda cause, _: f" with the weight {cause.number:,}" if cause.HasField("number") else "",
    "permit": lambda cause, _: f"index {cause.number}" if cause.HasField("number") else "a permit",
    "key_in_url": lambda cause, _: quote(cause.key, safe=""),
    "name_in_shell": lambda cause, _: shlex.quote(cause.name),
    "earlier_failure": lambda cause, its: f"; {_last_failure(cause, its)}" if its.retry_count else "",
    "pause_first": lambda _, its: "" if its.status == pb.PAUSED else f"`holdfast invocations pause {its.id}` and ",
    "mismatch": lambda cause, its: f"; {_last_failure(cause, its)}" if cause.HasField("failure_code") else "",
    "version": lambda cause, _: local_name(cause.version),
    "who_paused": lambda _, invocation: who_paused(invocation.id),
    "own_code": lambda _, its: code_of(its.service, its.handler),
    "holders_code": lambda cause, _: code_of(cause.service, cause.handler),
    "to_provide": lambda _, its: to_provide(its.service),
    "explanation": lambda cause, _: f": {cause.detail}" if cause.detail else "",
    "frees_key": lambda cause, its: ", and frees the key" if _blocked_key(cause, its) else "",
    "successor": lambda _, its: "which has its idempotency key" if its.idempotency_key else "the workflow's run",
    "thread_step": lambda cause, _: f"step {cause.name!r}" if cause.name else f"step number {cause.number}",
    "earlier_run": lambda cause, its: "its earlier run" if cause.other_id == its.id else cause.other_id,
    "in_process": lambda cause, _: f" in the process {cause.address}" if cause.address else "",
    "blocked_key": _blocked_key,
    "resume": _resume,
    "continuation": _continuation,
    "last_failure": _last_failure,
    "step_failures": _step_failures,
    "retry_remedy": _retry_remedy,
    "stranded_remedy": _stranded_remedy,
    "usage": _usage,
    "limit_arguments": _limit_arguments,
    "progress": _progress,
}
