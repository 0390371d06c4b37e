"""Explains why an invocation makes no progress, by following what it waits for: a caller waits for its callee, and a
call queued on a virtual object waits for the object's holder.

Each invocation is explained once, however many wait for it. A cycle of invocations that each wait only for the next is
a deadlock, which only an operator can resolve.

A waiting handler stays at its endpoint for a while before it is suspended. During that time, it is taken to wait for
the commands in its journal that have no result.

An *attempt* is one run of a handler at its app's endpoint. A *permit* is the right to run under a concurrency or rate
limit. An *awakeable* is a result that a handler waits for, and that any client with its id can complete.
"""

from __future__ import annotations

import shlex
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import chain, islice
from urllib.parse import quote

import msgspec

from holdfast_cluster.admin.deployments.queues import NO_SLOT
from holdfast_cluster.admin.display import format_failure, format_time, shortened
from holdfast_cluster.admin.invocations.journal_view import OpenCommand, open_commands, step_progress
from holdfast_cluster.admin.invocations.view import awaited_limit, invocation_message
from holdfast_partition_processor.catalog.flow_rules import format_limit
from holdfast_partition_processor.invoker.attempt import Attempt, Phase
from holdfast_partition_processor.invoker.frame_reader import UNKNOWN_TARGET
from holdfast_partition_processor.invoker.invoker import Invoker
from holdfast_partition_processor.leader.mover import Mover, Stay
from holdfast_partition_processor.leader.processor import PartitionProcessor
from holdfast_partition_processor.machine.invocation.queries import callee_of
from holdfast_partition_processor.machine.journal.validation import attached_id
from holdfast_partition_processor.machine.limits.hold_release import has_threads
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.flow import LimitState
from holdfast_partition_processor.model.gathering import MemberPhase
from holdfast_partition_processor.model.ids import limit_id, partition_of_id, workflow_id
from holdfast_partition_processor.model.invocation import FailedStep, Invocation, Reset, Status, Suspicion, Waiting
from holdfast_partition_processor.model.tables import TableReader
from holdfast_proto import admin_pb2 as pb
from holdfast_proto import protocol_pb2
from holdfast_proto.framing import HANDLER_CODE, SIGNAL_CANCEL, SIGNAL_FIRST_AWAKEABLE, MessageType
from holdfast_proto.identifiers import encode_awakeable_id, encode_invocation_id
from holdfast_proto.workflow_messages import UPDATE_SIGNAL

INVOCATIONS_MAX = 50
CAUSES_MAX = 20
"""Limit on the causes listed for one invocation, which may wait for thousands of calls."""
HOLDERS_MAX = 10
"""Limit on the holders listed for one limit, and on the permits listed for one invocation."""
_IDLE = (Status.SCHEDULED, Status.INBOXED, Status.LIMITED, Status.SUSPENDED)


Limits = Callable[[str], LimitState | None]
"""Returns the state of a limit, or None if its partition is not on this node."""
Gatherings = Callable[[bytes], t.Gathering | None]
"""The same for the row of a gathering."""


def explain(
    partitions: Mapping[int, PartitionProcessor],
    attempts: Mapping[int, Invoker],
    count: int,
    row: Invocation,
    movers: Mapping[int, Mover] | None = None,
) -> pb.Explanation:
    """Explain an invocation. ``count`` is the cluster's number of partitions, and ``partitions`` has those on this
    node.
    """

    def limit_tables(name: str) -> TableReader | None:
        partition = partitions.get(partition_of_id(limit_id(name), count))
        return None if partition is None else partition.storage

    def limit(name: str) -> LimitState | None:
        storage = limit_tables(name)
        return None if storage is None else storage.get(t.LIMITS, b"", limit_id(name))

    def gathering(row_key: bytes) -> t.Gathering | None:
        partition = partitions.get(partition_of_id(row_key, count))
        return None if partition is None else partition.storage.get(t.GATHERINGS, b"", row_key)

    explanation = pb.Explanation()
    only_cause: dict[bytes, bytes] = {}  # For each invocation with a single cause, the invocation that it waits for.
    seen, queue = {row.id}, deque([row.id])
    while queue and len(explanation.invocations) < INVOCATIONS_MAX:
        invocation_id = queue.popleft()
        number = partition_of_id(invocation_id, count)
        partition = partitions.get(number)
        found = None if partition is None else _row(partition.storage, invocation_id)
        if partition is None or found is None:
            continue
        attempt = attempts[number].attempt(invocation_id) if number in attempts else None
        lacks = attempts[number].app_lacks(attempt) if attempt is not None and attempt.phase is Phase.QUEUED else ""
        stay = movers[number].stay_of(invocation_id) if movers and number in movers else None
        if stay is not None and found.status is Status.COMPLETED:
            stay = None  # The mover has not looked at it again yet.
        all_causes = _causes(partition, number, found, attempt, limit, lacks, gathering)
        all_causes = (each for cause in all_causes for each in _with_holders(cause, limit_tables))
        if stay is not None:  # Retries and resumptions don't help it, but a timer or a queue still applies.
            all_causes = chain([_stranded_cause(found, stay)], all_causes if found.status in _IDLE else ())
        causes = list(islice(all_causes, CAUSES_MAX))
        explained = explanation.invocations.add(
            invocation=invocation_message(found, number, [], attempt),
            causes=[_cause_message(cause) for cause in (*causes, *_ending_causes(found), *_held_permits(found))],
            more_causes=sum(1 for _ in all_causes),
        )
        if found.cancelled_ms and found.status is not Status.COMPLETED and stay is None:
            explained.causes.insert(0, _cause_message(_cancellation_cause(found)))  # It is no reason to wait.
        if found.resets and found.status is not Status.COMPLETED:
            explained.causes.append(_cause_message(_reset_cause(found.resets[-1])))
        if len(causes) == 1 and not explained.more_causes:
            only_cause[invocation_id] = causes[0].leads_to
        for cause in causes:
            if cause.leads_to and cause.leads_to not in seen:
                seen.add(cause.leads_to)
                queue.append(cause.leads_to)
    explanation.deadlock.extend(map(encode_invocation_id, _find_cycle(only_cause, row.id)))
    return explanation


def _row(storage: TableReader, invocation_id: bytes) -> Invocation | None:
    return storage.get(t.INVOCATIONS, b"", t.sortable_id(invocation_id))


def _causes(
    partition: PartitionProcessor,
    number: int,
    row: Invocation,
    attempt: Attempt | None,
    limit: Limits,
    app_lacks: str,
    gatherings: Gatherings,
) -> Iterator[Cause]:
    if not partition.is_leading and partition.leader is None:
        remedy = "it continues when a majority of the partition's nodes reach each other"
        yield Cause(f"this node knows no leader of its partition {number}", 0, remedy)
    if (since_ms := partition.paused_since_ms) is not None and row.status is not Status.COMPLETED:
        yield Cause("the cluster is paused", since_ms, "`holdfast cluster resume` ends the pause")
        if row.status is Status.INVOKED and attempt is None:
            return
    if app_lacks:
        remedy = "it starts when the app has capacity; start more workers, or raise their concurrency or threads"
        yield Cause(f"it is queued, because its app is full: {app_lacks}", row.ready_ms, remedy)
        return
    if attempt is not None and (session := attempt.session) is not None and session.is_stalled:
        remedy = "it goes on when the worker responds, or elsewhere when its session ends; stop the worker to end it"
        yield Cause("its worker does not respond: it is frozen, cut off, or held up by a step", row.status_ms, remedy)
    yield from causes_of(row, partition.storage, attempt, limit, is_leading=partition.is_leading, gatherings=gatherings)


def _stranded_cause(row: Invocation, stay: Stay) -> Cause:
    text = f"it is stranded: it can't continue {stay.reason}"
    remedy = "deploy a release that fits, which takes it by itself, or start a worker of the version it was made for"
    if row.cancelled_ms:
        text, remedy = f"it was cancelled, but {text}", f"{remedy}; only then can it undo its work"
    if row.status is Status.PAUSED:
        remedy += "; it is also paused, so `resume` it afterwards"
    return Cause(text, stay.since_ms, remedy)


def _ending_causes(row: Invocation) -> Iterator[Cause]:
    """Yield what will end the invocation, whatever it waits for."""
    if row.status is Status.COMPLETED:
        return
    if row.stop is not None:
        cause = shortened(row.stop.cause.message)
        remedy = "it fails when it has undone its work; `kill` ends it without that"
        yield Cause(f"it was stopped, and its handler has not ended yet: {cause}", row.status_ms, remedy)
    elif row.deadline_at_ms:
        remedy = "it is cancelled then, and fails with code 408"
        yield Cause(f"its deadline is at {format_time(row.deadline_at_ms)}", row.created_ms, remedy)


def _cause_message(cause: Cause) -> pb.Cause:
    leads_to = encode_invocation_id(cause.leads_to) if cause.leads_to else ""
    return pb.Cause(text=cause.text, since_ms=cause.since_ms, remedy=cause.remedy, leads_to=leads_to)


def _find_cycle(only_cause: Mapping[bytes, bytes], start: bytes) -> list[bytes]:
    path: list[bytes] = []
    current = start
    while current in only_cause:
        if current in path:
            return path[path.index(current) :]
        path.append(current)
        current = only_cause[current]
    return []


INBOX_COUNTED_MAX = 1_000
FAILURE_CHARACTERS_MAX = 500
SILENCE_CODE = 504
"""The failure code with which the invoker aborts an attempt that has been silent for too long."""


class Cause(msgspec.Struct, frozen=True):
    """One reason for waiting. ``text`` has no full stop, and ``remedy`` is empty if ``leads_to`` must be unblocked."""

    text: str
    since_ms: int
    remedy: str = ""
    leads_to: bytes = b""
    limit: str = ""  # The limit whose permit it waits for.


def causes_of(
    row: Invocation,
    storage: TableReader,
    attempt: Attempt | None,
    limit: Limits,
    *,
    is_leading: bool,
    gatherings: Gatherings = lambda _: None,
) -> Iterator[Cause]:
    """Yield the reasons why an invocation waits. ``attempt`` is its current attempt, which only the leader has."""
    name = encode_invocation_id(row.id)
    if row.suspicion is not None and row.status in (Status.BACKING_OFF, Status.PAUSED, Status.INVOKED):
        yield from _crash_causes(row, row.suspicion, storage, attempt)
    match row.status:
        case Status.SCHEDULED if row.is_gathered:
            yield _gathering_cause(row, gatherings)
        case Status.SCHEDULED:
            text = f"it is scheduled to start at {format_time(row.execute_at_ms)}"
            yield Cause(text, row.status_ms, "it starts at that time; `cancel` ends it before")
        case Status.INBOXED if row.is_waiting_update:
            yield _update_cause(row, storage)
        case Status.INBOXED:
            yield _lock_cause(row, storage)
        case Status.LIMITED:
            yield _limit_cause(awaited_limit(row), "it", row.status_ms, limit)
        case Status.BACKING_OFF:
            text = f"{_last_failure(row)}; the next attempt is due at {format_time(row.next_retry_ms)}"
            yield Cause(text, row.status_ms, _remedy(row, f"`holdfast invocations resume {name}"))
        case Status.PAUSED:
            yield _pause_cause(row, name)
        case Status.SUSPENDED:
            yield from _suspension_causes(row, storage, row.waiting or Waiting(), limit)
        case Status.INVOKED:
            if is_leading and (attempt is None or attempt.phase in (Phase.QUEUED, Phase.WAITING)):
                yield _not_started_cause(row, attempt)
            else:
                if attempt is not None and attempt.note:
                    text = f"its steps can't start: {attempt.note}"
                    remedy = "end what holds the threads, or serve the app with more of them (step_threads)"
                    yield Cause(text, row.modified_ms, remedy)
                yield from _running_causes(row, storage, None if attempt is None else attempt.awaited, limit)
        case Status.COMPLETED:
            yield from _left_permits(row, storage)


def _reset_cause(reset: Reset) -> Cause:
    remedy = f"`holdfast invocations describe {encode_invocation_id(reset.earlier_run)}` shows the earlier run"
    return Cause(f"it was reset from entry {reset.entry}", reset.at_ms, remedy)


def _cancellation_cause(row: Invocation) -> Cause:
    name = encode_invocation_id(row.id)
    remedy = (
        f"it may be undoing its work; `holdfast invocations cancel {name}` cancels it again, and `kill` ends it "
        "without running its code"
    )
    if row.last_progress_ms > row.cancelled_ms or (
        row.status is Status.SUSPENDED and row.status_ms >= row.cancelled_ms
    ):
        return Cause("it was cancelled, and its handler has gone on", row.cancelled_ms, remedy)
    return Cause("it was cancelled, and its handler has not ended yet", row.cancelled_ms, remedy)


def _crash_causes(
    row: Invocation, suspicion: Suspicion, storage: TableReader, attempt: Attempt | None
) -> Iterator[Cause]:
    crashes = "1 crash" if suspicion.crashes == 1 else f"{suspicion.crashes} crashes"
    if not suspicion.culprits:
        is_waiting = attempt is not None and attempt.reader is not None and attempt.reader.running == {}
        how = "it waits while other suspects run" if is_waiting else "it is retried apart from the other suspects"
        text = f"it is a suspect after {crashes} of its app; {how}"
        yield Cause(text, suspicion.since_ms, "nothing to do; it uses up no attempts unless it proves to be the cause")
        return
    steps = open_commands(row, storage, suspicion.culprits)
    subjects = [f"its step {step.shown.name!r}" for step in steps.values()]
    if HANDLER_CODE in suspicion.culprits:
        subjects.append("its handler")
    remedy = "see the app's log and memory limit for what its input does to the process; `cancel` or `kill` ends it"
    for subject in subjects:
        text = f"{subject} is the likely cause of {crashes} of its app, which was lost while no other suspect ran"
        yield Cause(text, suspicion.since_ms, remedy)


def _update_cause(row: Invocation, storage: TableReader) -> Cause:
    run = _row(storage, workflow_id(row.target.service, row.target.key or ""))
    assert run is not None, "the end of a run fails its updates"
    before = run.updates.index(row.id)
    queue = f", and {before:,} more are before it" if before else ""
    text = f"it is an update, which its run {encode_invocation_id(run.id)} answers in ctx.handle_updates{queue}"
    return Cause(text, row.status_ms, leads_to=run.id)


def _gathering_cause(row: Invocation, gatherings: Gatherings) -> Cause:
    held, rule = row.membership, None if row.flow is None else row.flow.gather
    assert held is not None
    assert rule is not None
    if held.phase is MemberPhase.IN_BATCH:
        text = f"it is an item of the batch {encode_invocation_id(held.other)}"
        return Cause(text, row.modified_ms, leads_to=held.other)
    found = gatherings(held.gathering)
    if found is not None and found.running is not None and found.running.id != row.id and not found.timer_ms:
        if found.free_at_ms:
            text = f"it waits for the end of a thread that the call {encode_invocation_id(found.running.id)} has left"
            return Cause(text, row.status_ms, f"it starts then, or at {format_time(found.free_at_ms)} at the latest")
        which = "which it has cancelled" if found.is_cancelling else "since two never run at once"
        text = f"it waits for the end of the earlier call {encode_invocation_id(found.running.id)}, {which}"
        return Cause(text, row.status_ms, leads_to=found.running.id)
    due = f"at {format_time(found.timer_ms)}" if found is not None and found.timer_ms else "when its wait is over"
    if rule.batch:
        size = "" if found is None else f", which has {found.items:,} of {rule.batch:,} items"
        remedy = f"the batch starts when it is full, or else {due}; `cancel` takes the item out before"
        return Cause(f"it waits in a batch{size}", row.status_ms, remedy)
    text = "it is debounced" if rule.debounce_ms else "it waits for the end of earlier calls"
    return Cause(text, row.status_ms, f"it starts {due}, unless a later call supersedes it")


def _lock_cause(row: Invocation, storage: TableReader) -> Cause:
    group = t.object_group(row.target.service, row.target.key or "")
    lock = storage.get(t.LOCKS, b"", group)
    assert lock is not None, "an object with an inbox is locked"
    before = 0
    for sub, _ in storage.scan(t.INBOX, group, limit=INBOX_COUNTED_MAX):
        if int.from_bytes(sub, "big") >= row.inbox_sequence:
            break
        before += 1
    queue = f", and {before:,} more are before it" if before else ""
    target = row.target
    text = f"{encode_invocation_id(lock.holder)} holds {target.service}/{target.key}{queue}"
    return Cause(text, row.status_ms, leads_to=lock.holder)


def _limit_cause(name: str, subject: str, since_ms: int, limit: Limits, has_weight: bool = False) -> Cause:
    state = limit(name)
    text = f"the limit {name} has no permit for {subject}"
    if state is not None:
        before = state.waiting - 1
        text += f": {format_limit(state.limit)}, and {state.used:,} run; {before:,} others wait"
        if state.paused_until_ms:
            text += f"; a step's failure has paused it, and it resumes at {format_time(state.paused_until_ms)}"
    option = "--rate RATE" if has_weight else "--at-once N"
    remedy = f"it starts when a permit is free; to let more run: `holdfast limits set {shlex.quote(name)} {option}`"
    return Cause(text, since_ms, remedy, limit=name)


def _with_holders(cause: Cause, tables_of: Callable[[str], TableReader | None]) -> Iterator[Cause]:
    """Yield the cause and, if it is a wait for a limit, the first invocations that hold permits of that."""
    storage, limit = tables_of(cause.limit) if cause.limit else None, limit_id(cause.limit)
    state = None if storage is None else storage.get(t.LIMITS, b"", limit)
    if storage is None or state is None:
        yield cause
        return
    held = [
        Cause(
            f"{encode_invocation_id(holder.id)} holds index {int.from_bytes(sub, 'big')} of the limit {cause.limit}",
            holder.since_ms,
            leads_to=holder.id,
        )
        for sub, holder in storage.scan(t.LIMIT_HOLDERS, limit, limit=HOLDERS_MAX)
    ]
    if len(held) == state.used == 1:  # As a single cause, it can be part of a deadlock.
        yield msgspec.structs.replace(cause, text=f"{cause.text}; {held[0].text}", leads_to=held[0].leads_to)
    else:
        yield from (cause, *held)


def _held_permits(row: Invocation) -> Iterator[Cause]:
    """Yield the permits that the invocation keeps from others."""
    for hold in [each for each in row.holds if not each.is_waiting][:HOLDERS_MAX]:
        if hold.lender:
            text = f"the limit {hold.name} keeps the permit of its caller {encode_invocation_id(hold.lender)} for it"
            yield Cause(text, hold.since_ms, "the permit passes on when it ends")
        else:
            when = "the steps of its block have ended" if hold.awaited else "it leaves the block or ends"
            text = f"{encode_invocation_id(row.id)} holds index {hold.index} of the limit {hold.name}"
            yield Cause(text, hold.since_ms, f"the permit passes on when {when}")


def _left_permits(row: Invocation, storage: TableReader) -> Iterator[Cause]:
    """Yield what keeps the permits of a completed invocation from passing on."""
    for _, left in storage.scan(t.LEFT_HOLDS, row.id, limit=HOLDERS_MAX):
        keeps = f"the limit {left.hold.name} keeps its permit for"
        for callee in left.hold.callees:
            yield Cause(f"{keeps} its call {encode_invocation_id(callee)}", row.completed_ms, leads_to=callee)
        if has_threads(storage, row.id, left):
            remedy = "it passes on when the step's thread ends, or after a minute if its app can't be asked"
            yield Cause(f"{keeps} a step that may still run", row.completed_ms, remedy)


def _remedy(row: Invocation, resume: str) -> str:
    """Return the remedy for an invocation that backs off. Some failures recur until an operator intervenes."""
    code = None if row.last_failure is None else row.last_failure.failure.code
    if code == UNKNOWN_TARGET:
        return f"register what is missing, or move it to the code that is deployed now: {resume} --on latest`"
    if code == SILENCE_CODE:
        longer = f"`holdfast services configure {row.target.service}/{row.target.handler} abort_timeout=1h`"
        return f"it is retried automatically; move the slow work into a step, or allow more time: {longer}"
    return f"it is retried automatically; {resume} --on latest` does so now, on the latest deployment"


def _pause_cause(row: Invocation, name: str) -> Cause:
    resume = f"holdfast invocations resume {name}"
    if row.pause_requested:
        remedy = f"`{resume}` continues it; --on latest also moves it to the latest deployment"
        return Cause("an operator paused it", row.status_ms, remedy)
    remedy = f"repair the cause, then `{resume} --on latest`; without --on latest it stays on its present deployment"
    return Cause(f"it is paused, because {_last_failure(row)}", row.status_ms, remedy)


def _last_failure(row: Invocation) -> str:
    if row.last_failure is None:
        return "its last attempt failed"
    times = f" ({row.retry_count} times in a row)" if row.retry_count > 1 else ""
    return f"attempt {row.attempt} {shortened(format_failure(row.last_failure.failure), FAILURE_CHARACTERS_MAX)}{times}"


# ---------------------------------------------------------------- running


def _not_started_cause(row: Invocation, attempt: Attempt | None) -> Cause:
    if attempt is None:
        return Cause("its next attempt is about to start", row.status_ms, "it starts in a moment")
    if attempt.phase is Phase.QUEUED:
        return Cause(NO_SLOT, row.status_ms, "it starts when another attempt ends or is suspended")
    if attempt.resolved is None:
        text = "its object has a large state, and the states of other large objects are being read first"
        return Cause(
            text, row.status_ms, "it starts in a moment; `eager_state` or `lazy_state` send less with each call"
        )
    deployment = attempt.resolved.deployment
    last = f"; {_last_failure(row)}" if row.retry_count else ""
    text = f"there is no session with {deployment.id} ({deployment.address}) yet, or the session is full{last}"
    return Cause(text, row.status_ms, "it starts when the endpoint answers: check that it runs and can be reached")


def _running_causes(
    row: Invocation, storage: TableReader, signals: protocol_pb2.Future | None, limit: Limits
) -> Iterator[Cause]:
    """Yield the causes for an attempt at its endpoint. ``signals`` are those that its handler reports awaiting."""
    if row.pause_requested:
        yield Cause("an operator pauses it as soon as it has to wait", row.modified_ms, "`resume` withdraws the pause")
    awaited = open_commands(row, storage)
    reported = signals or protocol_pb2.Future()
    yield from _signal_causes(row, row.modified_ms, reported.waiting_signals, reported.waiting_named_signals)
    if not (awaited or reported.waiting_signals or reported.waiting_named_signals):
        where = f" at deployment {row.deployment}" if row.deployment else ""
        text = f"its handler runs{where}, attempt {row.attempt}"
        yield Cause(text, row.status_ms, "nothing to do; if it hangs, its abort_timeout ends the attempt")
    waits = {step.step: step for step in row.steps if step.waits_since_ms}
    failures = {step.step: step for step in row.failed_steps if step.failures}
    for number, command in awaited.items():
        if number in failures:
            yield _failed_step(row, command.shown.name, failures[number])
        if number in waits:
            subject, step = f"its step {command.shown.name!r}", waits[number]
            if step.weight is not None:
                subject += f" with the weight {step.weight:,}"
            yield _limit_cause(step.name, subject, step.waits_since_ms, limit, step.weight is not None)
        elif number not in failures:
            yield _command_cause(row, storage, command, limit)


def _failed_step(row: Invocation, name: str, step: FailedStep) -> Cause:
    text = f"its step {name!r} is retried after {step.failures} {'failure' if step.failures == 1 else 'failures'}"
    if row.last_failure is not None and row.last_failure.related_name == name:
        text += f"; it last {shortened(format_failure(row.last_failure.failure), FAILURE_CHARACTERS_MAX)}"
    return Cause(text, step.since_ms, "see the app's log for the error; retries follow the retry policy")


# ---------------------------------------------------------------- what handlers wait for


def _suspension_causes(row: Invocation, storage: TableReader, waiting: Waiting, limit: Limits) -> Iterator[Cause]:
    found = open_commands(row, storage, waiting.completions)
    for number in waiting.completions:
        command = found.get(number)
        yield (
            _command_cause(row, storage, command, limit)
            if command
            else Cause(f"it waits for completion {number}", row.status_ms)
        )
    yield from _signal_causes(row, row.status_ms, waiting.signals, waiting.named_signals)


def _signal_causes(row: Invocation, since_ms: int, numbers: Iterable[int], names: Iterable[str]) -> Iterator[Cause]:
    for index in numbers:
        if index >= SIGNAL_FIRST_AWAKEABLE:
            awakeable = encode_awakeable_id(row.id, index)
            remedy = f"any client that has its id can complete it, or `holdfast awakeables resolve {awakeable} VALUE`"
            yield Cause(f"it waits for its awakeable {awakeable}", since_ms, remedy)
        elif index != SIGNAL_CANCEL:
            yield Cause(f"it waits for signal {index}", since_ms, "another handler has to send it")
    for name in names:
        if name == UPDATE_SIGNAL:
            remedy = f"a client or a handler calls an update of {row.target.service}/{row.target.key}"
            yield Cause("it waits for updates", since_ms, remedy)
            continue
        sending = f"holdfast invocations signal {encode_invocation_id(row.id)} {shlex.quote(name)} VALUE"
        remedy = f"a client or another handler sends it, or `{sending}`"
        yield Cause(f"it waits for the signal {name!r}", since_ms, remedy)


def _command_cause(row: Invocation, storage: TableReader, command: OpenCommand, limit: Limits) -> Cause:
    since, shown = command.appended_ms, command.shown
    match command.code:
        case MessageType.SLEEP:
            return Cause(f"it sleeps {shown.detail}", since, "it wakes at that time")
        case MessageType.CALL:
            call = protocol_pb2.CallCommandMessage.FromString(command.body)
            callee = callee_of(storage, row.id, call.invocation_id_notification_idx) or b""
            return Cause(f"it waits for its call of {shown.detail}", since, leads_to=callee)
        case MessageType.ATTACH_INVOCATION:
            other = attached_id(
                "AttachInvocation", protocol_pb2.AttachInvocationCommandMessage.FromString(command.body)
            )
            return Cause(f"it waits for the result of {shown.detail}", since, leads_to=other)
        case MessageType.ACQUIRE_PERMIT:
            return _limit_cause(shown.name, "it to hold", since, limit)
        case MessageType.GET_PROMISE:
            text = f"it waits for the promise {shown.detail!r} of {row.target.service}/{row.target.key}"
            return Cause(text, since, "a handler of this workflow has to resolve or reject it")
        case MessageType.AWAIT_EVENT:
            wait = protocol_pb2.AwaitEventCommandMessage.FromString(command.body)
            remedy = f"a handler or client publishes it: POST /holdfast/events/{wait.event}/{quote(wait.key, safe='')}"
            if row.is_private:
                remedy = "another handler has to publish it; the events of clients don't reach a private handler"
            return Cause(f"it waits for the event {shown.detail}", since, remedy)
        case MessageType.RUN:
            remedy = "it continues when the step ends; if it hangs, `cancel` and `kill` do not wait for it"
            text = f"its step {shown.name!r} has no outcome yet"
            if progress := step_progress(row, storage, shown.completion_id):
                text += f"; it recorded the progress {progress[0]} at {format_time(progress[1])}"
            return Cause(text, since, remedy)
        case _:
            return Cause(f"it waits for another partition to answer {shown.detail}", since, "the answer will come")
