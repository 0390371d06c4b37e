"""Describes the frames of a journal for operators: the type, the name and a summary of each.

Each message type has a formatter, which is selected by the frame's code. Stored data never causes an error here: an
unreadable frame is shown as such, and a code from a newer release is shown as a number.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any

import msgspec
from google.protobuf.message import DecodeError

from holdfast_cluster.admin.display import (
    format_failure,
    format_payload,
    format_target,
    format_time,
    listed,
    shortened,
)
from holdfast_partition_processor.machine.journal.notification import completion_key
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.invocation import Invocation
from holdfast_partition_processor.model.tables import TableReader
from holdfast_proto import admin_pb2
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import (
    HEADER,
    HEADER_BYTES,
    SIGNAL_CANCEL,
    SIGNAL_FIRST_AWAKEABLE,
    MessageType,
    is_command,
    is_notification,
)
from holdfast_proto.journal.journal_commands import (
    CLOCK_READING,
    COMMAND_MESSAGES,
    PATCHED,
    RANDOM_MARKER,
    WAIT_STEP_PREFIX,
    Visible,
    commands_where,
)
from holdfast_proto.names.identifiers import encode_awakeable_id, encode_invocation_id
from holdfast_proto.notation.quantity import format_duration
from holdfast_proto.notation.text import attribute_text

M = MessageType

_KNOWN_CODES = frozenset(int(code) for code in MessageType)


class FrameSummary(msgspec.Struct, frozen=True):
    """A frame's name and summary. ``completion_id`` links a command to its notification; it is 0 if there is none."""

    name: str
    detail: str
    completion_id: int = 0
    failed: bool = False
    """Whether the frame is a notification or the output, and its result is a failure."""
    subject: str = ""
    """What a command is about, if `detail` begins with that."""
    wake_at_ms: int = 0
    fails_update: bool = False
    rejects_update: bool = False


def type_name(code: int) -> str:
    """Return a name such as "Command: Run" or "Notification: Sleep"."""
    kind = "Command" if is_command(code) else "Notification" if is_notification(code) else "Message"
    if code not in _KNOWN_CODES:
        return f"{kind}: type 0x{code:04x}"
    parts = MessageType(code).name.removesuffix("_COMPLETION").split("_")
    return f"{kind}: {''.join(word.capitalize() for word in parts)}"


def entry(index: int, raw: bytes, appended_ms: int, is_completed: Callable[[int], bool]) -> admin_pb2.JournalEntry:
    """Describe a frame, given with its header. ``is_completed`` returns whether a completion id has its result."""
    code = HEADER.unpack_from(raw)[0]
    body = raw[HEADER_BYTES:]
    shown = describe(code, body)
    waits = is_command(code) and shown.completion_id != 0
    step = step_details(code, body)
    purpose, marker = _purpose(code, shown.name)
    issued_at = _issued_at(body) if is_command(code) else ""
    return admin_pb2.JournalEntry(
        index=index,
        type=code,
        type_name=type_name(code),
        name=shown.name,
        completion_id=shown.completion_id,
        completed=is_completed(shown.completion_id) if waits else True,
        detail=shortened(shown.detail),
        subject=shortened(shown.subject),
        raw=body,
        appended_at_ms=appended_ms,
        issued_at=issued_at,
        issued_line=issued_at.partition(", in ")[0],
        purpose=purpose,
        marker=marker,
        wake_at_ms=shown.wake_at_ms,
        fails_update=shown.fails_update,
        rejects_update=shown.rejects_update,
        failed=shown.failed,
        details={each.name: attribute_text(getattr(each, each.WhichOneof("value") or "text")) for each in step.details},
        stacktrace=step.stacktrace,
    )


def _purpose(code: int, name: str) -> tuple[admin_pb2.JournalEntry.Purpose.ValueType, str]:
    """Return what a command records, which a journal tells only by its name, and the name of a patch's change."""
    purposes = admin_pb2.JournalEntry
    if code == M.SLEEP and name.startswith(PATCHED):
        change = name.removeprefix(PATCHED)
        return purposes.MARKER if change.startswith(("(", RANDOM_MARKER)) else purposes.PATCH, change
    if code == M.SLEEP and name == CLOCK_READING:
        return purposes.CLOCK_READING, ""
    if code == M.RUN and name.startswith(WAIT_STEP_PREFIX):
        return purposes.WAIT, ""
    return purposes.PURPOSE_UNSPECIFIED, ""


def step_details(code: int, body: bytes) -> pb.StepDetails:
    """Return what a step has stored beside its result; nothing for any other journal entry."""
    try:
        return pb.StepDetails.FromString(pb.Notification.FromString(body).details if code == M.RUN_COMPLETION else b"")
    except DecodeError:
        return pb.StepDetails()


def step_progress(row: Invocation, storage: TableReader, step: int) -> tuple[str, int] | None:
    """Return a summary of the progress that a step without a result has recorded last, and its time."""
    record = storage.get(t.STEP_RECORDS, t.sortable_id(row.id), completion_key(step)) if row.has_step_records else None
    if record is None or record.progress is None:
        return None
    return shortened(format_payload(record.progress)), record.progress_ms


def _issued_at(body: bytes) -> str:
    try:
        return pb.IssuedAt.FromString(body).place
    except DecodeError:
        return ""


def describe(code: int, body: bytes) -> FrameSummary:
    """Summarize the frame with this type code and protobuf body."""
    try:
        if is_notification(code):
            notification = pb.Notification.FromString(body)
            return msgspec.structs.replace(_notification(code, notification), failed=notification.HasField("failure"))
        formatter = _COMMANDS.get(code)
        if formatter is None:
            return FrameSummary("", f"({len(body):,} bytes)")
        message: Any = COMMAND_MESSAGES[code].FromString(body)
    except DecodeError as error:
        return FrameSummary("", f"unreadable: {error}")
    completion_id = getattr(message, "result_completion_id", 0)
    if code == M.ONE_WAY_CALL:
        completion_id = message.invocation_id_notification_idx
    name = message.entry_name if code == M.SEND_SIGNAL else message.name
    failed = code == M.OUTPUT and message.HasField("failure")
    subject = _SUBJECTS[code](message) if code in _SUBJECTS else ""
    return FrameSummary(
        name,
        formatter(message),
        completion_id,
        failed,
        subject,
        wake_at_ms=message.wake_up_time if code == M.SLEEP else 0,
        fails_update=code == M.ANSWER_UPDATE and message.HasField("failure"),
        rejects_update=code == M.ANSWER_UPDATE and message.rejected,
    )


def format_signal(invocation_id: bytes, index: int) -> str:
    """Describe a signal that an invocation waits for."""
    if index >= SIGNAL_FIRST_AWAKEABLE:
        return f"awakeable {encode_awakeable_id(invocation_id, index)}"
    return "cancellation" if index == SIGNAL_CANCEL else f"signal {index}"


# ---------------------------------------------------------------- results and notifications


def _notification(code: int, message: pb.Notification) -> FrameSummary:
    outcome = _result(message)
    match message.WhichOneof("id"):
        case "signal_id" if message.signal_id == SIGNAL_CANCEL and not message.HasField("failure"):
            return FrameSummary("", _signal_label(message))
        case "signal_id":
            return FrameSummary("", _signal_label(message) + outcome)
        case "signal_name" if message.update.withdraws:
            return FrameSummary("", f"update {encode_invocation_id(message.update.id)} was killed")
        case "signal_name" if message.HasField("update"):
            return FrameSummary(message.update.handler, f"update {encode_invocation_id(message.update.id)}: {outcome}")
        case "signal_name":
            return FrameSummary(message.signal_name, outcome)
        case _:
            return FrameSummary("", outcome, message.completion_id)


def _signal_label(message: pb.Notification) -> str:
    if message.signal_id == SIGNAL_CANCEL:
        return "cancelled: " if message.HasField("failure") else "cancelled by an operator or a caller"
    if message.signal_id >= SIGNAL_FIRST_AWAKEABLE:
        return f"awakeable {message.signal_id} completed: "
    return f"signal {message.signal_id}: "


def result_status(code: int, body: bytes) -> str:
    """Return what the summary of a notification or an output says before its value or its failure's message."""
    try:
        message = pb.OutputCommandMessage.FromString(body) if code == M.OUTPUT else pb.Notification.FromString(body)
    except DecodeError:
        return ""
    label = _signal_label(message) if isinstance(message, pb.Notification) and message.HasField("signal_id") else ""
    return label + (format_failure(pb.Failure(code=message.failure.code)) if message.HasField("failure") else "")


def _result(message: Any) -> str:
    """Describe the result in any message that has a oneof ``result`` with the usual field names."""
    if getattr(message, "dropped_bytes", 0):
        return f"a value of {message.dropped_bytes:,} bytes, not kept after the end"
    match message.WhichOneof("result"):
        case "value":
            return format_payload(message.value.content)
        case "failure":
            return format_failure(message.failure)
        case "invocation_id":
            invocation_id: str = message.invocation_id
            return invocation_id
        case "state_keys":
            return _keys(message.state_keys.keys)
        case "list_range":
            return _list_range(message.list_range)
        case "permit_index":
            return f"index {message.permit_index}"
        case "void":
            return "done"
        case _:
            return "no result"


def _list_range(found: pb.ListRange) -> str:
    return f"{found.end - found.first:,} of {found.length:,} items" if found.end else f"length {found.length:,}"


def _keys(keys: Any) -> str:
    return listed([_key(key) for key in keys]) or "no keys"


def _key(key: bytes) -> str:
    return key.decode(errors="backslashreplace")


# ---------------------------------------------------------------- commands


def _input(message: pb.InputCommandMessage) -> str:
    return format_payload(message.value.content)


def _eager_state(message: pb.GetEagerStateCommandMessage) -> str:
    found = _result(message) if message.dropped_bytes or message.WhichOneof("result") == "value" else "not set"
    return f"{_key(message.key)} is {found}"


def _append_list(message: pb.AppendListCommandMessage) -> str:
    more = f" and {len(message.items) - 1:,} more" if len(message.items) > 1 else ""
    return f"{_key(message.key)} += {format_payload(b''.join(message.items[:1]))}{more}"


def _trim_list(message: pb.TrimListCommandMessage) -> str:
    how = f"keep the last {message.keep:,}" if message.HasField("keep") else f"drop the oldest {message.drop:,}"
    return f"{_key(message.key)}: {how}"


def _acquire_permit(message: pb.AcquirePermitCommandMessage) -> str:
    return f"within {format_duration(message.timeout_ms)}" if message.timeout_ms else ""


def _complete_promise(message: pb.CompletePromiseCommandMessage) -> str:
    if message.WhichOneof("completion") == "completion_failure":
        return f"{message.key}: {format_failure(message.completion_failure)}"
    return f"{message.key}: {format_payload(message.completion_value.content)}"


def _call(message: pb.CallCommandMessage) -> str:
    return (
        f"{format_target(message.service_name, message.handler_name, message.key)} {format_payload(message.parameter)}"
    )


def _one_way_call(message: pb.OneWayCallCommandMessage) -> str:
    when = f" at {format_time(message.invoke_time)}" if message.invoke_time else ""
    target = format_target(message.service_name, message.handler_name, message.key)
    return f"{target}{when} {format_payload(message.parameter)}"


def _send_signal(message: pb.SendSignalCommandMessage) -> str:
    if message.WhichOneof("signal_id") == "name":
        return f"{message.name} to {message.target_invocation_id}: {_result(message)}"
    if message.idx == SIGNAL_CANCEL:
        return f"cancel {message.target_invocation_id}"
    return f"signal {message.idx} to {message.target_invocation_id}: {_result(message)}"


def _other_invocation(message: pb.AttachInvocationCommandMessage | pb.GetInvocationOutputCommandMessage) -> str:
    match message.WhichOneof("target"):
        case "workflow_target":
            return f"{message.workflow_target.workflow_name}/{message.workflow_target.workflow_key}"
        case "idempotent_request_target":
            request = message.idempotent_request_target
            target = format_target(request.service_name, request.handler_name, request.service_key)
            return f"{target} with idempotency key {request.idempotency_key}"
        case _:
            return message.invocation_id


def _state_key(message: Any) -> str:
    return _key(message.key)


def _promise(message: Any) -> str:
    return str(message.key)


def _callee(message: Any) -> str:
    return format_target(message.service_name, message.handler_name, message.key)


def _event(message: Any) -> str:
    return f"{message.event}[{message.key!r}]"


def _await_event(message: pb.AwaitEventCommandMessage) -> str:
    since = f" since {format_time(message.since_ms)}" if message.HasField("since_ms") else ""
    if message.cancels:
        return f"{_event(message)}{since}, which cancels it"
    if message.HasField("timeout_ms"):
        return f"{_event(message)}{since}, for up to {format_duration(message.timeout_ms)}"
    return _event(message) + since + (f", until {format_time(message.until_ms)}" if message.until_ms else "")


def _attributes(message: pb.SetAttributesCommandMessage) -> str:
    return listed(
        [
            f"{each.name}={attribute_text(getattr(each, each.WhichOneof('value') or 'text'))}"
            for each in message.attributes
        ]
    )


_Formatter = Callable[[Any], str]

_COMMANDS: Mapping[int, _Formatter] = {
    M.INPUT: _input,
    M.OUTPUT: _result,
    M.GET_LAZY_STATE: lambda m: _key(m.key),
    M.SET_STATE: lambda m: f"{_key(m.key)} = {format_payload(m.value.content)}",
    M.CLEAR_STATE: lambda m: _key(m.key),
    M.CLEAR_ALL_STATE: lambda m: "all state of the key",
    M.GET_LAZY_STATE_KEYS: lambda m: "",
    M.GET_EAGER_STATE: _eager_state,
    M.GET_EAGER_STATE_KEYS: lambda m: _keys(m.value.keys),
    M.GET_PROMISE: lambda m: m.key,
    M.PEEK_PROMISE: lambda m: m.key,
    M.COMPLETE_PROMISE: _complete_promise,
    M.SLEEP: lambda m: f"until {format_time(m.wake_up_time)}" if m.wake_up_time else "",
    M.CALL: _call,
    M.ONE_WAY_CALL: _one_way_call,
    M.SEND_SIGNAL: _send_signal,
    M.RUN: lambda m: "",
    M.ATTACH_INVOCATION: _other_invocation,
    M.GET_INVOCATION_OUTPUT: _other_invocation,
    M.COMPLETE_AWAKEABLE: lambda m: f"{m.awakeable_id}: {_result(m)}",
    M.ANSWER_UPDATE: lambda m: f"{encode_invocation_id(m.update_id)}{' is rejected' * m.rejected}: {_result(m)}",
    M.SIGNAL_WORKFLOW: lambda m: f"{m.service_name}/{m.key}: {_result(m)}",
    M.SET_ASIDE: lambda m: m.problem,
    M.SET_ATTRIBUTES: _attributes,
    M.USE_SCRATCH: lambda m: m.folder,
    M.APPEND_LIST: _append_list,
    M.ACQUIRE_PERMIT: _acquire_permit,
    M.RELEASE_PERMIT: lambda m: "",
    M.TRIM_LIST: _trim_list,
    M.PUBLISH_EVENT: lambda m: f"{_event(m)} {format_payload(m.value.content)}",
    M.AWAIT_EVENT: _await_event,
    M.WITHDRAW_EVENT_WAIT: _event,
    M.READ_LIST: lambda m: f"{_key(m.key)}[{m.start}:{m.stop if m.HasField('stop') else ''}]",
}
assert _COMMANDS.keys() == COMMAND_MESSAGES.keys(), "every command has a description"

_SUBJECTS: Mapping[int, _Formatter] = {
    **dict.fromkeys((M.GET_LAZY_STATE, M.GET_EAGER_STATE, M.SET_STATE, M.CLEAR_STATE), _state_key),
    **dict.fromkeys((M.APPEND_LIST, M.TRIM_LIST, M.READ_LIST), _state_key),
    **dict.fromkeys((M.GET_PROMISE, M.PEEK_PROMISE, M.COMPLETE_PROMISE), _promise),
    **dict.fromkeys((M.CALL, M.ONE_WAY_CALL), _callee),
    **dict.fromkeys((M.PUBLISH_EVENT, M.AWAIT_EVENT, M.WITHDRAW_EVENT_WAIT), _event),
    M.CLEAR_ALL_STATE: _COMMANDS[M.CLEAR_ALL_STATE],
}

PAYLOAD_FOLLOWS_SUBJECT = commands_where(lambda traits: traits.visible is Visible.SUBJECT)
WITHOUT_PAYLOAD = commands_where(lambda traits: traits.visible is Visible.ALL) | {
    M.SLEEP_COMPLETION,
    M.CALL_INVOCATION_ID_COMPLETION,
    M.PUBLISH_EVENT_COMPLETION,
    M.ACQUIRE_PERMIT_COMPLETION,
}
"""The types of the journal entries whose whole summary is visible."""

LOOK_BACK_FRAMES_MAX = 2_000
"""Limit on the frames that are searched for open commands, which are usually near the end of the journal."""
_PAGE_FRAMES = 32


class OpenCommand(msgspec.Struct, frozen=True):
    """A journal command that has no result yet. ``shown`` is its summary."""

    code: int
    body: bytes
    shown: FrameSummary
    appended_ms: int


def open_commands(
    row: Invocation,
    storage: TableReader,
    wanted: Collection[int] | None = None,
    *,
    frames_max: int = LOOK_BACK_FRAMES_MAX,
) -> dict[int, OpenCommand]:
    """Return the commands without a result, by completion id, in journal order. ``wanted`` restricts the ids."""
    sub = t.sortable_id(row.id)
    found: dict[int, OpenCommand] = {}
    withdrawn: set[int] = set()
    for frame in _frames_backwards(storage, sub, max(0, row.journal_length - frames_max), row.journal_length):
        if wanted is not None and len(found) == len(wanted):
            break
        code = HEADER.unpack_from(frame.raw)[0]
        if not is_command(code):
            continue
        if code == M.WITHDRAW_EVENT_WAIT:
            withdrawn.add(pb.WithdrawEventWaitCommandMessage.FromString(frame.raw[HEADER_BYTES:]).wait)
        shown = describe(code, frame.raw[HEADER_BYTES:])
        number = shown.completion_id
        if number == 0 or number in withdrawn or (wanted is not None and number not in wanted):
            continue
        if storage.get(t.COMPLETED_COMMANDS, sub, completion_key(number)) is None:
            found[number] = OpenCommand(code, frame.raw[HEADER_BYTES:], shown, frame.appended_ms)
    return dict(reversed(found.items()))


def _frames_backwards(storage: TableReader, sub: bytes, first: int, end: int) -> Iterator[t.Frame]:
    for page_end in range(end, first, -_PAGE_FRAMES):
        start = max(first, page_end - _PAGE_FRAMES)
        yield from reversed([frame for _, frame in storage.scan(t.JOURNAL, sub, t.number_key(start), page_end - start)])
