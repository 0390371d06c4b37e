"""Converts an invocation to the messages of admin.proto: its row, what it waits for, and a page of its journal.

What it waits for is described at two levels of detail. The cost of a list must not depend on the length of journals, so
a list names completions by number. The detail of one invocation searches the journal for their commands.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Callable, Iterator
from typing import NamedTuple

from google.protobuf.message import DecodeError

from holdfast_cluster.admin.display import format_time, shortened
from holdfast_cluster.admin.invocations.journal_view import (
    PAYLOAD_FOLLOWS_SUBJECT,
    WITHOUT_PAYLOAD,
    OpenCommand,
    format_signal,
    open_commands,
    step_details,
    step_progress,
    type_name,
)
from holdfast_cluster.admin.invocations.journal_view import entry as entry_message
from holdfast_cluster.core.routing.admin_error import InvalidRequest
from holdfast_cluster.core.routing.answers import open_questions
from holdfast_cluster.core.security.caller import HIDDEN
from holdfast_partition_processor.invoker.attempt.attempt import Attempt, Phase
from holdfast_partition_processor.invoker.failures.failure_sites import Site, worker_of_event, worker_of_failure
from holdfast_partition_processor.machine.ending import left_threads, standing_work
from holdfast_partition_processor.machine.ending.detailed_status import detailed_status
from holdfast_partition_processor.machine.ending.failure_handler import callee_id
from holdfast_partition_processor.machine.gathering.members import was_superseded
from holdfast_partition_processor.machine.invocation.queries import events_of, result_value
from holdfast_partition_processor.machine.invocation.references import reset_point
from holdfast_partition_processor.machine.journal.notification import failure_message
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.command import HandlerType, InvokedBy
from holdfast_partition_processor.model.invocation import Invocation, Reset, Status, Waiting
from holdfast_partition_processor.model.tables import TableReader
from holdfast_proto import admin_pb2
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.admin_pb2 import Cause
from holdfast_proto.features.endings import StandingWork
from holdfast_proto.features.workflow_messages import UPDATE_SIGNAL
from holdfast_proto.journal.framing import (
    FRAME_BYTES_MAX,
    HEADER,
    HEADER_BYTES,
    SIGNAL_CANCEL,
    SIGNAL_FIRST_AWAKEABLE,
    MessageType,
)
from holdfast_proto.journal.journal_commands import TRAITS
from holdfast_proto.names.identifiers import encode_awakeable_id, encode_invocation_id, seed_of
from holdfast_proto.notation.text import attribute_text

STATUS: dict[Status, admin_pb2.InvocationStatus.ValueType] = {
    Status.SCHEDULED: admin_pb2.SCHEDULED,
    Status.INBOXED: admin_pb2.PENDING,
    Status.LIMITED: admin_pb2.PENDING,
    Status.INVOKED: admin_pb2.RUNNING,
    Status.BACKING_OFF: admin_pb2.BACKING_OFF,
    Status.SUSPENDED: admin_pb2.SUSPENDED,
    Status.PAUSED: admin_pb2.PAUSED,
    Status.COMPLETED: admin_pb2.COMPLETED,
}
_INVOKED_BY = {
    InvokedBy.INGRESS: "ingress",
    InvokedBy.SERVICE: "service",
    InvokedBy.RESTART: "restart",
    InvokedBy.SCHEDULE: "schedule",
}

_VERBS = {code: traits.awaited_as for code, traits in TRAITS.items() if traits.awaited_as}
_KINDS: dict[int, Cause.Kind.ValueType] = {
    MessageType.SLEEP: Cause.SLEEP,
    MessageType.CALL: Cause.CALL,
    MessageType.ATTACH_INVOCATION: Cause.RESULT,
    MessageType.ACQUIRE_PERMIT: Cause.HOLD_PERMIT,
    MessageType.GET_PROMISE: Cause.PROMISE,
    MessageType.AWAIT_EVENT: Cause.EVENT,
    MessageType.RUN: Cause.STEP,
}
"""The kind of the wait for each command. Any other command waits for the answer of a partition."""


class Wait(NamedTuple):
    """Something that an invocation waits for, in words and as the fields of ``admin_pb2.Wait``."""

    kind: Cause.Kind.ValueType
    text: str
    redacted: str = ""
    """What a token without payloads sees instead. It is empty if the text holds no payload."""
    at_ms: int = 0
    name: str = ""


def _invoked_by_id(row: Invocation) -> str:
    if row.by is InvokedBy.INGRESS:
        return ""  # The field holds an internal request number, which nodes use for deduplication.
    return row.by_id.decode() if row.by is InvokedBy.SCHEDULE else encode_invocation_id(row.by_id)


def is_ready(attempt: Attempt | None) -> bool:
    """Whether an invoked invocation is *ready* rather than *running*: its attempt has not reached an endpoint yet."""
    return attempt is not None and attempt.phase in (Phase.QUEUED, Phase.WAITING)


def status_of(row: Invocation, attempt: Attempt | None) -> admin_pb2.InvocationStatus.ValueType:
    return (
        admin_pb2.READY
        if row.status is Status.INVOKED and (is_ready(attempt) or row.is_spilled)
        else STATUS[row.status]
    )


def invocation_message(
    row: Invocation, partition: int, waits: list[Wait], attempt: Attempt | None = None
) -> admin_pb2.Invocation:
    last = row.last_failure if row.status is not Status.COMPLETED else None
    on_failure = None if row.flow is None else row.flow.on_failure
    return admin_pb2.Invocation(
        id=encode_invocation_id(row.id),
        service=row.target.service,
        handler=row.target.handler,
        key=row.target.key,
        status=status_of(row, attempt),
        created_at_ms=row.created_ms,
        modified_at_ms=row.modified_ms,
        completed_at_ms=row.completed_ms,
        scheduled_for_ms=row.execute_at_ms,
        invoked_by=_INVOKED_BY[row.by],
        invoked_by_id=_invoked_by_id(row),
        deployment_id=row.deployment,
        attempt=row.attempt,
        retry_count=row.retry_count,
        next_retry_at_ms=row.next_retry_ms if row.status is Status.BACKING_OFF else 0,
        last_failure=last.failure.message if last is not None else "",
        last_failure_code=last.failure.code if last is not None else 0,
        journal_size=row.journal_length,
        idempotency_key=row.idempotency_key or "",
        partition=partition,
        failed=row.failure is not None,
        failure=_failure(row),
        waiting_for=[each.text for each in waits],
        redacted_waiting_for=[each.redacted for each in waits],
        waits=[admin_pb2.Wait(kind=each.kind, at_ms=t.clamp_time(each.at_ms), name=each.name) for each in waits],
        random_seed=row.random_seed or seed_of(row.id),
        attributes={name: attribute_text(value) for name, value in row.attributes} if row.attributes else None,
        awakeables=row.awakeables,
        checkpoints=row.checkpoints,
        name_seed=row.name_seed,
        resets=[_reset_message(row, each) for each in row.resets] if row.resets else None,
        replaced_run_id=encode_invocation_id(row.replaced_run) if row.replaced_run else "",
        earlier_run_of=encode_invocation_id(row.earlier_run_of) if row.earlier_run_of else "",
        key_reused=row.is_key_reused,
        unconsumed=_unconsumed(row),
        cancelled_at_ms=row.cancelled_ms,
        unread_signals=row.unread_signals,
        detailed_status=detailed_status(row) or "",
        standing_work=standing_work.describe(row),
        has_failed_undo=row.failure is not None and StandingWork.FAILED_UNDO in standing_work.of_invocation(row),
        is_superseded=row.failure is not None and was_superseded(row, row.failure),
        deadline_at_ms=t.clamp_time(row.deadline_at_ms),
        on_failure="" if on_failure is None else f"{on_failure.service}/{on_failure.handler}",
        on_failure_id=encode_invocation_id(callee_id(row, on_failure)) if on_failure and row.failure else "",
    )


def _unconsumed(row: Invocation) -> admin_pb2.UnconsumedMessage | None:
    if (message := row.unconsumed) is None:
        return None
    recipient_id = encode_invocation_id(message.recipient)
    return admin_pb2.UnconsumedMessage(kind=message.kind.value, name=message.name, recipient_id=recipient_id)


def _reset_message(row: Invocation, reset: Reset) -> admin_pb2.InvocationReset:
    return admin_pb2.InvocationReset(
        earlier_run_id=encode_invocation_id(reset.earlier_run),
        at_ms=reset.at_ms,
        from_entry=reset.entry,
        point=reset_point(row, reset),
    )


def summarize_wait(row: Invocation, storage: TableReader) -> list[Wait]:
    """Describe what an invocation waits for, reading at most one more row."""
    return _waiting(row, storage, lambda waiting: [_unnamed(number) for number in waiting.completions])


def describe_wait(row: Invocation, storage: TableReader) -> list[Wait]:
    """Describe what an invocation waits for, naming the commands. This reads the end of the journal."""
    return _waiting(row, storage, lambda waiting: _describe_completions(row, storage, waiting.completions))


def _waiting(row: Invocation, storage: TableReader, completions: Callable[[Waiting], list[Wait]]) -> list[Wait]:
    commands = completions(row.waiting) if row.status is Status.SUSPENDED and row.waiting is not None else []
    return commands + _waits_without_payloads(row, storage)


def _waits_without_payloads(row: Invocation, storage: TableReader) -> list[Wait]:
    """Describe the waits other than those for commands. Tokens that see only status get these texts as they are."""
    match row.status:
        case Status.BACKING_OFF if row.stand_in is not None:
            return [Wait(Cause.NOT_DEPLOYED, "its code, which is not deployed")]
        case Status.SUSPENDED if row.forwarded_to:
            return [Wait(Cause.FORWARDED, f"the result of {encode_invocation_id(row.forwarded_to)}")]
        case Status.SCHEDULED | Status.INBOXED if ended := left_threads.run_ahead_of(storage, row):
            return [_describe_thread(ended, storage)]
        case Status.SCHEDULED if row.is_gathered:
            return [_describe_gathering(row)]
        case Status.SCHEDULED:
            return [Wait(Cause.SCHEDULED, f"its start at {format_time(row.execute_at_ms)}", at_ms=row.execute_at_ms)]
        case Status.INBOXED if row.is_waiting_update:
            return [Wait(Cause.UPDATE_ANSWER, f"the answer of the run of {row.target.service}/{row.target.key}")]
        case Status.INBOXED:
            return [Wait(Cause.OBJECT, _describe_lock(row, storage))]
        case Status.LIMITED:
            return [Wait(Cause.PERMIT, _describe_permit(awaited_limit(row)))]
        case Status.INVOKED:
            names = dict.fromkeys(step.name for step in row.steps if step.waits_since_ms)
            held = dict.fromkeys(hold.name for hold in row.holds if hold.is_waiting)
            waits = [Wait(Cause.STEP_PERMIT, f"a step's permit of the limit {name}") for name in names]
            return waits + [Wait(Cause.HOLD_PERMIT, _describe_permit(name)) for name in held]
        case Status.BACKING_OFF if row.is_spilled:
            return [Wait(Cause.BACKING_OFF, "its next attempt, when its app can take it")]
        case Status.BACKING_OFF:
            text = f"its next attempt at {format_time(row.next_retry_ms)}"
            return [Wait(Cause.BACKING_OFF, text, at_ms=row.next_retry_ms)]
        case Status.PAUSED:
            return [Wait(Cause.PAUSED, "an operator to resume, cancel or kill it")]
        case Status.SUSPENDED if row.waiting is not None:
            signals = [_numbered_signal(row, number) for number in row.waiting.signals if number != SIGNAL_CANCEL]
            return signals + [_named_signal(name) for name in row.waiting.named_signals]
        case _:
            return []


def _numbered_signal(row: Invocation, number: int) -> Wait:
    kind = Cause.AWAKEABLE if number >= SIGNAL_FIRST_AWAKEABLE else Cause.NUMBERED_SIGNAL
    return Wait(kind, format_signal(row.id, number))


def _named_signal(name: str) -> Wait:
    return (
        Wait(Cause.UPDATES, "updates") if name == UPDATE_SIGNAL else Wait(Cause.SIGNAL, f"signal {name!r}", name=name)
    )


def _unnamed(completion_id: int) -> Wait:
    return Wait(Cause.COMPLETION, f"completion {completion_id}")


def awaited_limits(row: Invocation) -> list[str]:
    """Return the names of the limits whose permits the invocation, its steps or its holds wait for."""
    if row.status is Status.LIMITED:
        return [awaited_limit(row)]
    if row.status not in (Status.INVOKED, Status.SUSPENDED):
        return []
    steps = [step.name for step in row.steps if step.waits_since_ms]
    return list(dict.fromkeys([*steps, *(hold.name for hold in row.holds if hold.is_waiting)]))


def awaited_limit(row: Invocation) -> str:
    """Return the name of the limit that a LIMITED invocation waits for."""
    assert row.flow is not None, "a LIMITED invocation has limits"
    return row.flow.uses[row.permits_held].name


def locked_since_ms(lock: t.Lock, holder: Invocation, storage: TableReader) -> int:
    """Estimate when a lock was acquired, which is not stored. A holder that had to queue is dated by its next entry."""
    times = [frame.appended_ms for _, frame in storage.scan(t.JOURNAL, t.sortable_id(holder.id), limit=2)]
    if lock.first == 1 and holder.membership is None:  # No call has left the inbox, so the holder was never in it.
        return min(holder.status_ms, max([holder.execute_at_ms, *times[:1]]))
    return min(holder.status_ms, max(times)) if times[1:] else holder.status_ms


def _describe_gathering(row: Invocation) -> Wait:
    assert row.flow is not None
    assert row.flow.gather is not None
    if row.flow.gather.batch:
        return Wait(Cause.BATCH, "its batch")
    if row.flow.gather.debounce_ms:
        return Wait(Cause.DEBOUNCE, "the end of its debounce")
    return Wait(Cause.CANCELLED_CALL, "the end of the call that it has cancelled")


def _describe_thread(run: bytes, storage: TableReader) -> Wait:
    """Name the thread of an ended run whose wait would end last."""
    thread = max(left_threads.of_run(storage, run), key=lambda each: each.until_ms)
    step = repr(thread.name) if thread.name else f"number {thread.step}"
    return Wait(Cause.STEP_THREAD, f"the thread of step {step} of {encode_invocation_id(run)}", at_ms=thread.until_ms)


def _describe_lock(row: Invocation, storage: TableReader) -> str:
    """Name the holder of the object. An invocation in an inbox has an exclusive handler, so its object has a lock."""
    assert row.target.type is HandlerType.EXCLUSIVE, row.target
    lock = storage.get(t.LOCKS, b"", t.object_group(row.target.service, row.target.key or ""))
    holder = encode_invocation_id(lock.holder) if lock is not None else "another invocation"
    return f"its object: {holder} holds {row.target.service}/{row.target.key}"


def _describe_completions(row: Invocation, storage: TableReader, completions: tuple[int, ...]) -> list[Wait]:
    found = open_commands(row, storage, completions)
    waits = {number: _describe_command(command) for number, command in found.items()}
    waits |= {
        hold.number: Wait(Cause.HOLD_PERMIT, _describe_permit(hold.name)) for hold in row.holds if hold.is_waiting
    }
    return [waits.get(number) or _unnamed(number) for number in completions]


def _describe_permit(limit: str) -> str:
    """The web UI finds a limit's queue by this text."""
    return f"a permit of the limit {limit}"


def _describe_command(command: OpenCommand) -> Wait:
    shown = command.shown
    kind = _KINDS.get(command.code, Cause.OTHER_PARTITION)
    wait = Wait(kind, _command_text(command, shown.detail), at_ms=shown.wake_at_ms, name=shown.name)
    if command.code in WITHOUT_PAYLOAD or not shown.detail:
        return wait
    has_subject = command.code in PAYLOAD_FOLLOWS_SUBJECT
    return wait._replace(redacted=_command_text(command, f"{shown.subject} {HIDDEN}" if has_subject else HIDDEN))


def _command_text(command: OpenCommand, detail: str) -> str:
    verb, name = _VERBS.get(command.code, type_name(command.code)), command.shown.name
    about = f"{name!r}" if name and not detail else f"{name!r}, {detail}" if name else detail
    return shortened(f"{verb} {about}".strip())


def _failure(row: Invocation) -> pb.Failure | None:
    if row.failure is None:
        return None
    metadata = [pb.FailureMetadata(key=key, value=value) for key, value in row.failure.metadata]
    return pb.Failure(code=row.failure.code, message=row.failure.message, metadata=metadata)


ENTRIES_MAX = 1_000
INLINE_ENTRIES_MAX, INLINE_BYTES_MAX = 100, 8 * 1024 * 1024
"""A longer journal is read in a worker thread."""
ENTRY_BYTES_MAX = 64 * 1024
"""Larger bodies are described but not included."""
WATCHING = "the node watches for the event from now on"
"""Describes the result of a ``cancel_on``, whose stored value is not the event's."""
RESPONSE_BYTES_MAX = 2 * 1024 * 1024
"""Limit on the entries in one response; gRPC clients accept 4 MiB by default."""
OUTPUT_BYTES_MAX = 1024 * 1024
QUESTION_CHARACTERS_MAX, SCHEMA_BYTES_MAX = 4_000, 256 * 1024
"""Limits on each question's text, and on all schemas of one response. The stream has them whole."""
FAILED_STEP_ENTRIES_MAX = 200
"""How far from the end of a journal the step that failed its invocation is looked for."""


def is_read_inline(row: Invocation) -> bool:
    return row.journal_length <= INLINE_ENTRIES_MAX and row.journal_bytes <= INLINE_BYTES_MAX


def invocation_detail(
    storage: TableReader,
    partition: int,
    row: Invocation,
    request: admin_pb2.GetInvocationRequest,
    reported: pb.Future | None = None,
    attempt: Attempt | None = None,
    sites: tuple[Site, ...] = (),
) -> admin_pb2.InvocationDetail:
    """Build the response to GetInvocation. ``reported`` is what the handler reports awaiting. Raises InvalidRequest."""
    if request.page_size > ENTRIES_MAX:
        raise InvalidRequest(f"page_size is {request.page_size:,}, the limit is {ENTRIES_MAX:,}")
    invocation = invocation_message(row, partition, describe_wait(row, storage), attempt)
    detail = admin_pb2.InvocationDetail(invocation=invocation)
    if row.by is InvokedBy.SERVICE:
        detail.calling_service = row.caller
    elif row.by is InvokedBy.INGRESS:
        detail.calling_token = row.caller
    if row.status is Status.COMPLETED and row.failure is None and not row.result_purged:
        output = result_value(storage, row)
        if request.whole_output or len(output) <= OUTPUT_BYTES_MAX:
            detail.output = output
        else:
            detail.omitted_output_bytes = len(output)
    if not request.journal_from:
        events = events_of(storage, row.id)
        detail.events.extend(_event(event, worker_of_event(sites, event)) for event in events)
        detail.invocation.failure_worker = worker_of_failure(sites, row, events)
        detail.stacktrace = _stacktrace(storage, row)
        detail.awaiting.extend(_awaited(storage, row, reported))
        if request.logs and row.logged is not None:
            detail.logs.extend(log_lines(storage, row.id))
            detail.logs_cut = row.logged.first > 0
    _add_journal(detail, storage, row, request)
    return detail


def _awaited(storage: TableReader, row: Invocation, reported: pb.Future | None) -> Iterator[admin_pb2.Awaited]:
    if row.status is Status.SUSPENDED and row.waiting is not None:
        numbers, names = row.waiting.signals, row.waiting.named_signals
    elif row.status is Status.INVOKED and reported is not None:
        numbers, names = tuple(reported.waiting_signals), tuple(reported.waiting_named_signals)
    else:
        return
    questions = open_questions(storage, row, numbers)
    for number in numbers:
        if number >= SIGNAL_FIRST_AWAKEABLE:
            item = admin_pb2.Awaited(awakeable_id=encode_awakeable_id(row.id, number), since_ms=row.status_ms)
            if (question := questions.get(number)) is not None:
                item.question = shortened(question.message, QUESTION_CHARACTERS_MAX)
                item.expires_at_ms = t.clamp_time(max(0, question.expires_at_ms or 0))
                if len(schema := json.dumps(question.schema)) <= SCHEMA_BYTES_MAX // len(questions):
                    item.answer_schema = schema
            yield item
        elif number != SIGNAL_CANCEL:
            yield admin_pb2.Awaited(signal=str(number), since_ms=row.status_ms)
    for name in names:
        yield admin_pb2.Awaited(signal=name, since_ms=row.status_ms)


def _stacktrace(storage: TableReader, row: Invocation) -> str:
    """Return the traceback of the final failure or of the last attempt. Callers don't receive it.

    Nothing records which earlier failure led to the final one, so this takes one whose message the final one quotes.
    """
    last = None if row.last_failure is None else row.last_failure.failure
    of_attempt = "" if last is None else dict(last.metadata).get("stacktrace", "")
    if row.status is not Status.COMPLETED:
        return of_attempt
    if row.failure is None:
        return ""
    if of_step := _step_stacktrace(storage, row, row.failure.message):
        return of_step
    if last is not None and of_attempt and last.message in row.failure.message:
        return of_attempt  # Its attempts were used up.
    output = storage.get(t.JOURNAL, t.sortable_id(row.id), row.output_index.to_bytes(4, "big"))
    return pb.IssuedAt.FromString(output.raw[HEADER_BYTES:]).stacktrace if row.output_index and output else ""


def _step_stacktrace(storage: TableReader, row: Invocation, message: str) -> str:
    """Return the traceback of the step that gave up with the failure that ended the invocation, if one did."""
    start = max(0, row.journal_length - FAILED_STEP_ENTRIES_MAX)
    for _, frame in storage.scan(t.JOURNAL, t.sortable_id(row.id), start.to_bytes(4, "big")):
        body = frame.raw[HEADER_BYTES:]
        stacktrace = step_details(HEADER.unpack_from(frame.raw)[0], body).stacktrace
        if stacktrace and pb.Notification.FromString(body).failure.message in message:
            return stacktrace
    return ""


def log_lines(storage: TableReader, invocation_id: bytes) -> Iterator[admin_pb2.LogLine]:
    """Yield an invocation's log lines in the order in which they arrived."""
    for _, stored in storage.scan(t.LOGS, t.sortable_id(invocation_id)):
        try:
            lines = ep.LogLines.FromString(stored.lines).lines
        except DecodeError:
            continue  # Log lines are stored without validation, so an endpoint may have sent malformed ones.
        for line in lines:
            level = logging.getLevelName(line.level).lower()
            yield admin_pb2.LogLine(
                at_ms=line.at_ms, level=level, logger=line.logger, text=line.text, attempt=stored.attempt
            )


def _event(event: t.Event, worker: str) -> admin_pb2.InvocationEvent:
    return admin_pb2.InvocationEvent(
        at_ms=event.at_ms,
        attempt=event.attempt,
        journal_size=event.journal_length,
        failure=None if event.failure is None else failure_message(event.failure),
        then=STATUS[event.then],
        worker=worker,
    )


def _add_journal(
    detail: admin_pb2.InvocationDetail, storage: TableReader, row: Invocation, request: admin_pb2.GetInvocationRequest
) -> None:
    first, size = request.journal_from, request.page_size or ENTRIES_MAX
    entry_bytes_max = FRAME_BYTES_MAX if request.whole else ENTRY_BYTES_MAX

    def is_completed(completion_id: int) -> bool:
        return storage.get(t.COMPLETED_COMMANDS, t.sortable_id(row.id), completion_id.to_bytes(4, "big")) is not None

    bytes_left = RESPONSE_BYTES_MAX
    cancelling: set[int] = set()  # The completion ids of the page's cancel_on commands.
    for sub, frame in storage.scan(t.JOURNAL, t.sortable_id(row.id), first.to_bytes(4, "big"), size + 1):
        index = int.from_bytes(sub, "big")
        if len(detail.journal) == size:
            detail.next_journal_from = index
            return
        entry = entry_message(index, frame.raw, frame.appended_ms, is_completed)
        if entry.type == MessageType.AWAIT_EVENT and pb.AwaitEventCommandMessage.FromString(entry.raw).cancels:
            entry.cancels = True
            cancelling.add(entry.completion_id)
        elif entry.type == MessageType.AWAIT_EVENT_COMPLETION and entry.completion_id in cancelling:
            entry.cancels, entry.detail = True, entry.detail if entry.failed else WATCHING
        if len(frame.raw) - HEADER_BYTES > entry_bytes_max:
            entry.raw = b""
        if not entry.completed and (progress := step_progress(row, storage, entry.completion_id)):
            entry.progress, entry.progress_at_ms = progress
        bytes_left -= entry.ByteSize()
        if bytes_left < 0 and detail.journal:
            detail.next_journal_from = index
            return
        detail.journal.append(entry)
