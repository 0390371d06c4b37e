"""Finds out why one invocation makes no progress, from its row, its journal and what its leader has in memory.

The answer is a list of *causes*. A cause is a kind with fields, and has no text until `cause_text` words it. `Cause` in
admin.proto says what fields such as ``number`` and ``count`` mean for each kind. Most kinds are reasons to wait, but a
*remark* is only worth knowing. A cause *leads to* another invocation if this one waits for that one.

Start at `causes_of`. `_status_causes` has a case for each status of `model.invocation`, and the sections below it serve
those cases. docs/internals/terms.md defines terms such as gathering, spilled, stranded and suspect.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import islice
from operator import indexOf

from holdfast_cluster.admin.display import format_payload, shortened
from holdfast_cluster.admin.invocations.journal_view import OpenCommand, open_commands, step_progress
from holdfast_cluster.admin.invocations.view import awaited_limit
from holdfast_cluster.admin.waits.mismatched_entry import entry_of_check, entry_of_failure
from holdfast_partition_processor.invoker.attempt.attempt import Attempt, Phase
from holdfast_partition_processor.invoker.failures.failure_sites import Site
from holdfast_partition_processor.leader.maintenance.mover import Stay
from holdfast_partition_processor.leader.tracking.missing_code import queued_behind
from holdfast_partition_processor.machine.ending import left_threads
from holdfast_partition_processor.machine.ending.cleanup import UNDO
from holdfast_partition_processor.machine.invocation import failed_steps
from holdfast_partition_processor.machine.invocation.queries import callee_of
from holdfast_partition_processor.machine.invocation.waiting_updates import ids as update_ids
from holdfast_partition_processor.machine.journal.validation import attached_id
from holdfast_partition_processor.machine.limits.hold_release import has_threads
from holdfast_partition_processor.machine.stand_ins.messages import id_for_signal
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.features.left_thread import THREAD_WAIT_MS
from holdfast_partition_processor.model.ids import workflow_id
from holdfast_partition_processor.model.invocation import FailedStep, Invocation, Status, Suspicion, Waiting
from holdfast_partition_processor.model.limits.gathering import MemberPhase
from holdfast_partition_processor.model.tables import TableReader
from holdfast_proto import protocol_pb2
from holdfast_proto.admin_pb2 import Cause
from holdfast_proto.features.workflow_messages import UPDATE_SIGNAL
from holdfast_proto.journal.framing import HANDLER_CODE, SIGNAL_CANCEL, SIGNAL_FIRST_AWAKEABLE, MessageType
from holdfast_proto.journal.journal_commands import CANCELLED_CALLS_WAIT, WAIT_STEP_PREFIX
from holdfast_proto.names.identifiers import encode_awakeable_id, encode_invocation_id
from holdfast_proto.names.namespaces import namespace_of, resolve_reference

PERMITS_MAX = 10
"""Limit on the permits listed for one invocation."""
THREADS_MAX = 10
"""Limit on the threads listed for one run."""
WAITING_UPDATES_MAX = 5
"""Limit on the updates listed for one run. The last one that is listed says how many more there are."""
INBOX_COUNTED_MAX = 1_000
"""Limit on the rows of an inbox that are read to count the calls ahead of one."""
_WAITS_FOR_THREADS = (
    protocol_pb2.StepWait.UNDOS,
    protocol_pb2.StepWait.STOPPING,
    protocol_pb2.StepWait.ENDING,
    protocol_pb2.StepWait.FAILED_AGENT,
)
_NEEDS_NO_APP = (Status.SCHEDULED, Status.INBOXED, Status.LIMITED, Status.SUSPENDED)

REMARKS = frozenset({
    Cause.CANCELLED, Cause.CANCELLED_AND_CONTINUED, Cause.STOPPED, Cause.DEADLINE, Cause.RESET,
    Cause.OWN_PERMIT, Cause.RELEASED_PERMIT, Cause.BORROWED_PERMIT, Cause.WAITING_UPDATE,
})  # fmt: skip
"""The kinds that are worth knowing, but are no reason to wait."""
FAULTS = frozenset({
    Cause.PAUSED, Cause.PAUSED_BY_OPERATOR, Cause.BACKING_OFF, Cause.STEP_RETRY, Cause.STRANDED, Cause.NOT_DEPLOYED,
})  # fmt: skip
"""The kinds that may need an operator."""


@dataclass(frozen=True, slots=True)
class Circumstances:
    """What a node knows about an invocation besides the tables of its partition. Only the leader has attempts."""

    is_leading: bool = False
    leaderless_partition: int | None = None  # The invocation's partition, if this node knows of no leader for it.
    paused_since_ms: int | None = None  # Set while the cluster is paused.
    attempt: Attempt | None = None
    failure_sites: tuple[Site, ...] = ()  # The workers on which it has failed under this leader.
    is_queued: bool = False  # It waits for a slot or for its app's capacity, in memory or in a stored queue.
    app_lacks: str = ""  # If it is queued: what its app has run out of; empty if it waits for a slot.
    lacks_worker: bool = False  # Its attempts have found no worker, and none takes calls now.
    absence_reason: str = ""  # If it is spilled: why its app can't be reached now.
    version: str = ""  # The version of workers that it is on; empty if it is on none.
    is_canary: bool = False  # Whether that version is a canary.
    stay: Stay | None = None  # Set if it is stranded: why it can't move to the version in use.
    missing: str | None = None  # If it waits for its code: what is missing, which may be nothing. None if unknown.
    gathering: t.Gathering | None = None  # The one that it has joined, if that one's partition is on this node.


def causes_of(row: Invocation, storage: TableReader, known: Circumstances) -> Iterator[Cause]:
    """Yield the reasons why an invocation waits, and the remarks on it."""
    if known.leaderless_partition is not None:
        yield Cause(kind=Cause.NO_LEADER, number=known.leaderless_partition)
    if row.status is Status.COMPLETED:
        yield from _left_permits(row, storage)
        yield from _threads(Cause.OWN_THREAD, row.id, storage)
        return
    if known.stay is not None:
        entry = entry_of_check(row, storage, known.stay)
        yield Cause(kind=Cause.STRANDED, since_ms=known.stay.since_ms, detail=known.stay.reason, number=entry)
    elif row.cancelled_ms:
        yield _cancellation(row)
    if known.stay is None or row.status in _NEEDS_NO_APP:  # If stranded, only its timers and queues matter.
        yield from _waits(row, storage, known)
    yield from _remarks(row)


def waiting_updates(run: Invocation, storage: TableReader) -> list[Cause]:
    """Return the remarks on the updates that a run has not answered."""
    rows = (storage.get(t.INVOCATIONS, b"", t.sortable_id(each)) for each in update_ids(storage, run))
    waiting = [row for row in rows if row is not None and row.is_waiting_update]  # Some may have been killed.
    listed = [
        Cause(
            kind=Cause.WAITING_UPDATE,
            since_ms=row.status_ms,
            handler=row.target.handler,
            other_id=encode_invocation_id(row.id),
        )
        for row in waiting[:WAITING_UPDATES_MAX]
    ]
    if listed:
        listed[-1].similar = len(waiting) - len(listed)
    return listed


def is_wait_for_cancelled_calls(cause: Cause) -> bool:
    """Return whether it is the timer that limits a cancellation's wait for the calls that it has cancelled."""
    return cause.kind == Cause.SLEEP and cause.name == CANCELLED_CALLS_WAIT


def _leading_to(kind: Cause.Kind.ValueType, since_ms: int, other: bytes, *, count: int = 0, limit: str = "") -> Cause:
    """Return a cause that leads to the invocation ``other``, whose id is empty if it is not known."""
    name = encode_invocation_id(other) if other else ""
    return Cause(kind=kind, since_ms=since_ms, leads_to=name, other_id=name, count=count, limit=limit)


def _with_failure(cause: Cause, row: Invocation) -> Cause:
    if row.last_failure is not None:
        cause.failure_code = row.last_failure.failure.code
        cause.detail = row.last_failure.failure.message  # Not shortened, because it may end with advice.
    return cause


def _waits(row: Invocation, storage: TableReader, known: Circumstances) -> Iterator[Cause]:
    """Yield the reasons to wait: first those of the cluster and the app, then those of the invocation's status."""
    attempt = known.attempt
    if known.paused_since_ms is not None:
        yield Cause(kind=Cause.CLUSTER_PAUSED, since_ms=known.paused_since_ms)
        if row.status is Status.INVOKED and attempt is None:  # The pause alone keeps it from starting.
            return
    if known.app_lacks:
        yield Cause(kind=Cause.APP_FULL, since_ms=row.ready_ms, detail=known.app_lacks)
        return
    if attempt is not None and (session := attempt.session) is not None and session.is_stalled:
        yield Cause(kind=Cause.WORKER_SILENT, since_ms=row.status_ms)
    if row.suspicion is not None and row.status in (Status.BACKING_OFF, Status.PAUSED, Status.INVOKED):
        yield from _crashes(row, row.suspicion, storage, attempt)
    for cause in _status_causes(row, storage, known):
        if cause.kind in FAULTS:
            cause.version, cause.is_canary = known.version, known.is_canary
        yield cause


def _status_causes(row: Invocation, storage: TableReader, known: Circumstances) -> Iterator[Cause]:
    since, attempt = row.status_ms, known.attempt
    if lacks_code := row.awaits_code and known.missing != "":
        behind = queued_behind(storage, row)
        yield Cause(kind=Cause.NOT_DEPLOYED, since_ms=row.created_ms, detail=known.missing or "", count=behind)
    match row.status:
        case Status.SCHEDULED | Status.INBOXED if ended := left_threads.run_ahead_of(storage, row):
            ahead = _lock(row, storage).count if row.status is Status.INBOXED else 0
            yield from _threads(Cause.STEP_THREAD, ended, storage, ahead=ahead)
        case Status.BACKING_OFF if row.stand_in is not None:
            if not lacks_code:
                yield Cause(kind=Cause.STARTING, since_ms=since)
        case Status.SUSPENDED if row.forwarded_to:
            yield _leading_to(Cause.FORWARDED, since, row.forwarded_to)
        case Status.SCHEDULED if row.is_gathered:
            yield _gathering(row, known.gathering)
        case Status.SCHEDULED:
            yield Cause(kind=Cause.SCHEDULED, since_ms=since, at_ms=row.execute_at_ms)
        case Status.INBOXED if row.is_waiting_update:
            run = storage.get(t.INVOCATIONS, b"", t.sortable_id(workflow_id(row.target.service, row.target.key or "")))
            assert run is not None, "the end of a run fails its updates"
            yield _leading_to(Cause.UPDATE_ANSWER, since, run.id, count=indexOf(update_ids(storage, run), row.id))
        case Status.INBOXED:
            yield _lock(row, storage)
        case Status.LIMITED:
            yield Cause(kind=Cause.PERMIT, since_ms=since, limit=awaited_limit(row))
        case Status.BACKING_OFF if row.is_spilled and known.is_queued:
            yield Cause(kind=Cause.NO_SLOT, since_ms=row.ready_ms)
        case Status.INVOKED if row.is_spilled:
            yield Cause(kind=Cause.NO_SLOT, since_ms=since)
        case Status.BACKING_OFF:
            mismatched_entry = entry_of_failure(row, storage)
            retry = Cause(kind=Cause.BACKING_OFF, since_ms=since, at_ms=row.next_retry_ms, number=mismatched_entry)
            retry.lacks_worker = known.lacks_worker
            retry = _with_failure(retry, row)
            retry.detail = known.absence_reason or retry.detail
            yield retry
        case Status.PAUSED:
            yield _pause(row, storage)
        case Status.SUSPENDED:
            yield from _suspension(row, storage, row.waiting or Waiting())
        case Status.INVOKED if known.is_leading and (attempt is None or attempt.phase in (Phase.QUEUED, Phase.WAITING)):
            yield _not_started(row, attempt)
        case Status.INVOKED:
            yield from _running(row, storage, attempt)


# ---------------------------------------------------------------- failures


def _pause(row: Invocation, storage: TableReader) -> Cause:
    """Return the cause for a paused invocation. An operator's pause shows no failure but a journal mismatch."""
    kind = Cause.PAUSED_BY_OPERATOR if row.pause_requested else Cause.PAUSED
    mismatched_entry = entry_of_failure(row, storage)
    cause = Cause(kind=kind, since_ms=row.status_ms, number=mismatched_entry, name=_failing_step(row))
    return cause if row.pause_requested and mismatched_entry is None else _with_failure(cause, row)


def _failing_step(row: Invocation) -> str:
    """Return the name of the step that has failed last, unless the invocation has made progress since."""
    last = row.last_failure
    is_failing = row.retry_count > row.unreached or row.most_step_failures > 0
    return last.related_name if last is not None and is_failing and last.related_type == MessageType.RUN else ""


def _crashes(row: Invocation, suspicion: Suspicion, storage: TableReader, attempt: Attempt | None) -> Iterator[Cause]:
    """Yield the code that is blamed for the crashes of the app, or else that the invocation is only a suspect."""
    since, crashes = suspicion.since_ms, suspicion.crashes
    if not suspicion.culprits:
        reader = None if attempt is None else attempt.reader
        is_waiting = reader is not None and reader.running == {}  # Its app has reported that none of its code runs.
        yield Cause(kind=Cause.WAITING_SUSPECT if is_waiting else Cause.SUSPECT, since_ms=since, count=crashes)
        return
    for step in open_commands(row, storage, suspicion.culprits).values():
        yield Cause(kind=Cause.CRASHING_STEP, since_ms=since, count=crashes, name=step.shown.name)
    if HANDLER_CODE in suspicion.culprits:
        yield Cause(kind=Cause.CRASHING_HANDLER, since_ms=since, count=crashes)


# ---------------------------------------------------------------- queues


def _gathering(row: Invocation, gathering: t.Gathering | None) -> Cause:
    """Return the cause for a call that debounce, a batch or ``cancel_running`` holds back."""
    member, since = row.membership, row.status_ms
    rule = None if row.flow is None else row.flow.gather
    assert member is not None
    assert rule is not None
    if member.phase is MemberPhase.IN_BATCH:
        return _leading_to(Cause.BATCH_RUN, row.modified_ms, member.other)
    kind = Cause.BATCH if rule.batch else Cause.DEBOUNCE if rule.debounce_ms else Cause.EARLIER_CALLS
    if gathering is None:
        return Cause(kind=kind, since_ms=since)
    earlier = gathering.running
    if earlier is not None and earlier.id != row.id and not gathering.timer_ms:  # It is due, but another call runs.
        if gathering.free_at_ms:  # That call has ended, and its threads have not.
            other_id = encode_invocation_id(earlier.id)
            return Cause(kind=Cause.LEFT_THREAD, since_ms=since, at_ms=gathering.free_at_ms, other_id=other_id)
        return _leading_to(Cause.CANCELLED_CALL if gathering.is_cancelling else Cause.EARLIER_CALL, since, earlier.id)
    if rule.batch:
        return Cause(kind=kind, since_ms=since, at_ms=gathering.timer_ms, count=gathering.items, number=rule.batch)
    return Cause(kind=kind, since_ms=since, at_ms=gathering.timer_ms)


def _lock(row: Invocation, storage: TableReader) -> Cause:
    """Return the cause for a call in an object's inbox, with the lock's holder and the number of calls ahead."""
    group = t.object_group(row.target.service, row.target.key or "")
    lock = storage.get(t.LOCKS, b"", group)
    assert lock is not None, "an object with an inbox is locked"
    ahead = row.inbox_sequence - lock.first
    has_gaps = lock.waiting != lock.last - lock.first + 1  # Calls have left from the middle of the inbox.
    if ahead and has_gaps:
        inbox = storage.scan(t.INBOX, group, limit=min(ahead, INBOX_COUNTED_MAX))
        ahead = sum(int.from_bytes(sequence, "big") < row.inbox_sequence for sequence, _ in inbox)
    cause = _leading_to(Cause.OBJECT, row.status_ms, lock.holder, count=ahead)
    if (holder := storage.get(t.INVOCATIONS, b"", t.sortable_id(lock.holder))) is not None and holder.awaits_code:
        cause.service, cause.handler = holder.target.service, holder.target.handler
    return cause


def _threads(kind: Cause.Kind.ValueType, run: bytes, storage: TableReader, *, ahead: int = 0) -> Iterator[Cause]:
    """Yield the threads that an ended run has left, and for which the next run waits."""
    for thread in islice(left_threads.of_run(storage, run), THREADS_MAX):
        yield Cause(
            kind=kind,
            since_ms=max(0, thread.until_ms - THREAD_WAIT_MS),
            other_id=encode_invocation_id(run),
            name=thread.name,
            number=thread.step,
            address=thread.process,
            at_ms=thread.until_ms,
            count=ahead,
        )


# ---------------------------------------------------------------- attempts


def _not_started(row: Invocation, attempt: Attempt | None) -> Cause:
    """Return the cause for an attempt that the leader has not yet sent to its app."""
    if attempt is None:
        return Cause(kind=Cause.STARTING, since_ms=row.status_ms)
    if attempt.phase is Phase.QUEUED:
        return Cause(kind=Cause.NO_SLOT, since_ms=row.status_ms)
    if (resolved := attempt.resolved) is None:
        return Cause(kind=Cause.LARGE_STATE, since_ms=row.status_ms)
    where = resolved.deployment
    cause = Cause(kind=Cause.NO_SESSION, since_ms=row.status_ms, deployment_id=where.id, address=where.address)
    return _with_failure(cause, row) if row.retry_count else cause


def _running(row: Invocation, storage: TableReader, attempt: Attempt | None) -> Iterator[Cause]:
    """Yield the causes for an attempt at its app. Only the leader has ``attempt``, with what the app has reported.

    A waiting handler stays at its app for a while before it is suspended. During that time, it is taken to wait for
    the commands in its journal that have no result, except the timers that it reports as idle.
    """
    if attempt is not None and attempt.report.note:
        yield Cause(kind=Cause.NO_THREAD, since_ms=row.modified_ms, detail=attempt.report.note)
    if row.pause_requested:
        yield Cause(kind=Cause.PAUSING, since_ms=row.modified_ms)
    awaited = open_commands(row, storage, frames_max=row.journal_length)
    for number in () if attempt is None else attempt.report.idle_timers:
        awaited.pop(number, None)
    reported = (None if attempt is None else attempt.report.awaited) or protocol_pb2.Future()
    step_waits = {} if attempt is None else {each.step: each for each in attempt.report.step_waits}
    yield from _signals(row, row.modified_ms, reported.waiting_signals, reported.waiting_named_signals)
    if not (awaited or reported.waiting_signals or reported.waiting_named_signals):
        yield Cause(kind=Cause.RUNNING, since_ms=row.status_ms, deployment_id=row.deployment)
    yield from _awaited_commands(row, storage, awaited, step_waits)


def _awaited_commands(
    row: Invocation, storage: TableReader, awaited: dict[int, OpenCommand], step_waits: dict[int, protocol_pb2.StepWait]
) -> Iterator[Cause]:
    """Both dicts are by completion id. A `StepWait` is the app's report of a wait, such as a saga's for that step."""
    lacking_permit = {step.step: step for step in row.steps if step.waits_since_ms}
    failures = {step.step: step for step in failed_steps.read_all(storage, row) if step.failures}
    thread_waits = [each for each in step_waits.values() if each.kind in _WAITS_FOR_THREADS]
    for wait in thread_waits:
        if wait.step not in awaited:  # The step has its result, but its thread still runs.
            yield _with_wait(Cause(kind=Cause.STEP, since_ms=row.modified_ms, name=wait.name), wait)
    for number, command in awaited.items():
        name = command.shown.name
        if thread_waits and command.code == MessageType.RUN and name.startswith(WAIT_STEP_PREFIX):
            continue  # This is the SDK's own entry for that wait.
        if number in failures:
            yield _with_wait(_failed_step(row, name, failures[number]), step_waits.get(number))
        if step := lacking_permit.get(number):
            since = step.waits_since_ms
            yield Cause(kind=Cause.STEP_PERMIT, since_ms=since, limit=step.name, name=name, number=step.weight)
        elif number not in failures:
            yield _with_wait(_command(row, storage, command), step_waits.get(number))


def _with_wait(cause: Cause, wait: protocol_pb2.StepWait | None) -> Cause:
    if wait is not None:
        cause.step_wait, cause.argument = wait.kind, wait.argument
    return cause


def _failed_step(row: Invocation, name: str, step: FailedStep) -> Cause:
    cause = Cause(kind=Cause.STEP_RETRY, since_ms=step.since_ms, name=name, count=step.failures)
    is_last = row.last_failure is not None and row.last_failure.related_name == name
    return _with_failure(cause, row) if is_last else cause


# ---------------------------------------------------------------- what handlers wait for


def _suspension(row: Invocation, storage: TableReader, waiting: Waiting) -> Iterator[Cause]:
    found = open_commands(row, storage, frozenset(waiting.completions), frames_max=row.journal_length)
    for number in waiting.completions:
        if number in found:
            yield _command(row, storage, found[number])
        else:
            yield Cause(kind=Cause.COMPLETION, since_ms=row.status_ms, number=number)
    yield from _signals(row, row.status_ms, waiting.signals, waiting.named_signals)


def _signals(row: Invocation, since_ms: int, numbers: Iterable[int], names: Iterable[str]) -> Iterator[Cause]:
    for index in numbers:
        if index >= SIGNAL_FIRST_AWAKEABLE:
            yield Cause(kind=Cause.AWAKEABLE, since_ms=since_ms, name=encode_awakeable_id(row.id, index))
        elif index != SIGNAL_CANCEL:
            yield Cause(kind=Cause.NUMBERED_SIGNAL, since_ms=since_ms, number=index)
    for name in names:
        if name == UPDATE_SIGNAL:
            yield Cause(kind=Cause.UPDATES, since_ms=since_ms)
        else:
            yield Cause(kind=Cause.SIGNAL, since_ms=since_ms, name=name)


def _command(row: Invocation, storage: TableReader, command: OpenCommand) -> Cause:
    """Return the cause for a command in the journal that has no result yet."""
    since, shown = command.appended_ms, command.shown
    match command.code:
        case MessageType.SLEEP:
            sleep = protocol_pb2.SleepCommandMessage.FromString(command.body)
            name = sleep.name if sleep.name == CANCELLED_CALLS_WAIT else ""
            return Cause(kind=Cause.SLEEP, since_ms=since, at_ms=sleep.wake_up_time, name=name)
        case MessageType.CALL:
            call = protocol_pb2.CallCommandMessage.FromString(command.body)
            callee = callee_of(storage, row.id, call.invocation_id_notification_idx) or b""
            cause = _leading_to(Cause.CALL, since, callee)
            cause.service, cause.handler, cause.key = call.service_name, call.handler_name, call.key
            cause.detail = shortened(format_payload(call.parameter))
            is_undo = UNDO.read(command.body) is not None
            follows_cancellation = 0 < row.cancelled_ms <= since
            cause.is_cleanup = is_undo or follows_cancellation or (row.flow is not None and row.flow.is_cleanup)
            return cause
        case MessageType.ATTACH_INVOCATION:
            attach = protocol_pb2.AttachInvocationCommandMessage.FromString(command.body)
            attached = attached_id("AttachInvocation", attach, namespace_of(row.target.service))
            cause = _leading_to(Cause.RESULT, since, attached)
            cause.awaited = shown.detail
            return cause
        case MessageType.SIGNAL_WORKFLOW:  # It leads to an invocation only if the signal has to wait.
            signal = protocol_pb2.SignalWorkflowCommandMessage.FromString(command.body)
            workflow = resolve_reference(row.target.namespace, signal.service_name)
            stand_in = id_for_signal(workflow, signal.key, row.id, signal.result_completion_id, row.incarnation)
            leads_to = encode_invocation_id(stand_in)
            return Cause(kind=Cause.OTHER_PARTITION, since_ms=since, detail=shown.detail, leads_to=leads_to)
        case MessageType.ACQUIRE_PERMIT:
            holds = ((each.name, each.expires_ms) for each in row.holds if each.number == shown.completion_id)
            limit, expires_ms = next(holds, (shown.name, 0))
            return Cause(kind=Cause.HOLD_PERMIT, since_ms=since, limit=limit, at_ms=expires_ms)
        case MessageType.GET_PROMISE:
            return Cause(kind=Cause.PROMISE, since_ms=since, name=shown.detail)
        case MessageType.AWAIT_EVENT:
            wait = protocol_pb2.AwaitEventCommandMessage.FromString(command.body)
            kind = Cause.PRIVATE_EVENT if row.is_private else Cause.EVENT
            return Cause(kind=kind, since_ms=since, name=wait.event, key=wait.key, awaited=shown.detail)
        case MessageType.RUN:
            progress, at_ms = step_progress(row, storage, shown.completion_id) or ("", 0)
            return Cause(kind=Cause.STEP, since_ms=since, name=shown.name, detail=progress, at_ms=at_ms)
        case _:
            return Cause(kind=Cause.OTHER_PARTITION, since_ms=since, detail=shown.detail)


# ---------------------------------------------------------------- remarks, and permits that outlast an invocation


def _cancellation(row: Invocation) -> Cause:
    """Return the remark on a cancelled invocation. It has continued if it has stored a command or suspended since."""
    has_suspended = row.status is Status.SUSPENDED and row.status_ms >= row.cancelled_ms
    has_continued = row.last_progress_ms > row.cancelled_ms or has_suspended
    return Cause(kind=Cause.CANCELLED_AND_CONTINUED if has_continued else Cause.CANCELLED, since_ms=row.cancelled_ms)


def _remarks(row: Invocation) -> Iterator[Cause]:
    """Yield what will end the invocation, the permits that it keeps from others, and its latest reset."""
    if row.stop is not None:
        yield Cause(kind=Cause.STOPPED, since_ms=row.status_ms, detail=shortened(row.stop.cause.message))
    elif row.deadline_at_ms:
        yield Cause(kind=Cause.DEADLINE, since_ms=row.created_ms, at_ms=t.clamp_time(row.deadline_at_ms))
    for hold in [each for each in row.holds if not each.is_waiting][:PERMITS_MAX]:
        kind = Cause.BORROWED_PERMIT if hold.lender else Cause.RELEASED_PERMIT if hold.awaited else Cause.OWN_PERMIT
        lender = encode_invocation_id(hold.lender) if hold.lender else ""
        yield Cause(kind=kind, since_ms=hold.since_ms, limit=hold.name, number=hold.index, other_id=lender)
    if row.resets:
        reset = row.resets[-1]
        earlier_run = encode_invocation_id(reset.earlier_run)
        yield Cause(kind=Cause.RESET, since_ms=reset.at_ms, number=reset.entry, other_id=earlier_run)


def _left_permits(row: Invocation, storage: TableReader) -> Iterator[Cause]:
    """Yield the callees and the threads of steps for which a completed invocation still keeps permits."""
    for _, left in storage.scan(t.LEFT_HOLDS, row.id, limit=PERMITS_MAX):
        for callee in left.hold.callees:
            yield _leading_to(Cause.PERMIT_KEPT_FOR_CALL, row.completed_ms, callee, limit=left.hold.name)
        if has_threads(storage, row.id, left):
            yield Cause(kind=Cause.PERMIT_KEPT_FOR_STEP, since_ms=row.completed_ms, limit=left.hold.name)
    retained = storage.scan(t.RETAINED_PERMITS, b"", row.id, PERMITS_MAX)
    threads = [thread for sub, each in retained if sub.startswith(row.id) for thread in each]
    for name in sorted({name for limits in threads for name in limits}):
        yield Cause(kind=Cause.PERMIT_KEPT_FOR_STEP, since_ms=row.completed_ms, limit=name)
