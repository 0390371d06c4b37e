"""Compares an issued command with the recorded one, and explains a mismatch."""

from __future__ import annotations

import json
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import msgspec
from google.protobuf.message import DecodeError, Message

from holdfast._calls.passed_headers import named_in
from holdfast._values.fields import adds_only_defaults
from holdfast._values.unset_fields import without_unset
from holdfast.errors import TERMINAL_CODE, TerminalError
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.endpoint_pb2 import NewerField
from holdfast_proto.features.endings import DEADLINE_HEADER
from holdfast_proto.features.passed_headers import PASSED_HEADER, SAGA_HEADER
from holdfast_proto.features.workflow_messages import START_HEADER, UPDATE_SIGNAL, start_body
from holdfast_proto.journal.framing import MessageType as M
from holdfast_proto.journal.journal_commands import COMMAND_MESSAGES, HANDLER_COMMANDS, PATCHED, TRAITS
from holdfast_proto.values.declarations import Field, parse_declaration
from holdfast_proto.values.schemas import is_default

_NAMES = {code: TRAITS[code].issued_as for code in HANDLER_COMMANDS}
_IGNORED_FIELDS = {code: traits.ignored_fields for code, traits in TRAITS.items() if traits.ignored_fields}
_WRITTEN_FOR: tuple[Any, ...] = ("shape", "declaration", "start_declaration")
"""Replay ignores these fields, since the callee may have gained parameters."""
_WITH_HEADERS = (
    pb.CallCommandMessage,
    pb.OneWayCallCommandMessage,
    pb.PublishEventCommandMessage,
    pb.SignalWorkflowCommandMessage,
)
_FAILURES: dict[type, str] = {
    pb.SendSignalCommandMessage: "failure",
    pb.CompleteAwakeableCommandMessage: "failure",
    pb.CompletePromiseCommandMessage: "completion_failure",
}
_TRACING = ("traceparent", "tracestate", "baggage")
"""Headers that replay ignores, because they depend on the program's telemetry setup."""
_PLACE = pb.IssuedAt(place="x").SerializeToString()[:-2]
"""The tag of a command's last field, its source location. Replay ignores the field, because code may move."""
_SHOWN_CHARACTERS_MAX = 200
_SEE_LOG = "  A codec is in use, so only the app's log has the values that differ."


def is_same(recorded: bytes, command: bytes) -> bool:
    """Return whether ``command`` equals the recorded one byte for byte, apart from its location: the fast path."""
    return recorded.startswith(command) and (len(recorded) == len(command) or recorded.startswith(_PLACE, len(command)))


def same(
    recorded_code: int,
    recorded: bytes,
    code: int,
    message: Message | bytes,
    value: Any = None,
    lacked: Sequence[NewerField | Field] = (),
) -> bool:
    """Return whether ``message`` equals the recorded command, apart from the fields that may differ.

    ``value`` is what the command's payload was encoded from. Its type may have gained fields with defaults, and after a
    rollback it may have lost some: the ``lacked`` ones of other versions, and those that a recorded call declares.
    """
    if recorded_code != code:
        return False
    try:
        before = COMMAND_MESSAGES[code].FromString(recorded)
        if isinstance(message, bytes):
            message = COMMAND_MESSAGES[code].FromString(message)
    except DecodeError:
        return False
    ignored = _IGNORED_FIELDS.get(M(code), ())
    lacked = (*lacked, *parse_declaration(getattr(before, "declaration", "")).fields)
    if code == M.ONE_WAY_CALL and not _both_delayed(before, message):
        return False
    now = COMMAND_MESSAGES[code]()
    now.CopyFrom(message)
    before.DiscardUnknownFields()  # the source location
    now.DiscardUnknownFields()  # A command rebuilt from the recorded one has a location too.
    for field in ignored:
        before.ClearField(field)
        now.ClearField(field)
    for holder, _ in map(_value_field, (before, now)):
        if isinstance(holder, pb.Value) and holder.declaration:
            lacked += tuple(parse_declaration(holder.declaration).fields)
            holder.ClearField("declaration")
    if calls := [each for each in (before, now) if isinstance(each, _WITH_HEADERS)]:
        drop_varying_headers(*calls)
        _equate_starts(*calls)
        for call in calls:
            if not isinstance(call, pb.SignalWorkflowCommandMessage):
                call.ClearField("task")  # Earlier releases did not record it, and new code may create other tasks.
            for field in _WRITTEN_FOR:
                if field in call.DESCRIPTOR.fields_by_name:
                    call.ClearField(field)
    if isinstance(before, pb.AppendListCommandMessage) and isinstance(now, pb.AppendListCommandMessage) and value:
        is_complete = before.key == now.key and len(before.items) == len(now.items)
        items = zip(before.items, now.items, value, strict=False)
        return is_complete and all(
            old == new or _differs_by_defaults(old, new, item, lacked) for old, new, item in items
        )
    return before == now or _same_json_value(before, now, value, lacked) or _same_failure(before, now)


def drop_varying_headers(*commands: Any) -> None:
    """Remove the headers that replay ignores from a recorded and an issued command."""
    passed = {name for command in commands for name in named_in(command.headers)}
    varying = (*_TRACING, DEADLINE_HEADER, PASSED_HEADER, SAGA_HEADER)
    for command in commands:
        kept = [each for each in command.headers if each.key not in varying and each.key.lower() not in passed]
        del command.headers[:]
        command.headers.extend(kept)


def _equate_starts(before: Any, now: Any) -> None:
    """Give ``now`` the recorded input of the run that it may start, if that is the same JSON value."""
    for old, new in zip(before.headers, now.headers, strict=False):
        if old.key == new.key == START_HEADER and old.value != new.value:
            with suppress(ValueError):  # The handler has set the header itself, to something else.
                if _same_json(without_unset(start_body(old.value)), without_unset(start_body(new.value))):
                    new.value = old.value


def _same_json_value(before: Message, now: Message, value: Any, lacked: Sequence[NewerField | Field]) -> bool:
    """Return whether the commands differ only in the JSON spelling of their value, or in fields at their defaults.

    Equal dicts may have different orders, and releases differ in how they encode 2.0 or True for an integer.
    """
    (holder, field), (other, _) = _value_field(before), _value_field(now)
    if holder is None or other is None:
        return False
    recorded, encoded = getattr(holder, field), getattr(other, field)
    setattr(other, field, recorded)
    recorded, encoded = without_unset(recorded), without_unset(encoded)
    return before == now and (_same_json(recorded, encoded) or _differs_by_defaults(recorded, encoded, value, lacked))


def _differs_by_defaults(recorded: bytes, encoded: bytes, value: Any, lacked: Sequence[NewerField | Field]) -> bool:
    if lacked:
        with suppress(ValueError, RecursionError):  # It is not JSON.
            recorded = json.dumps(_without_defaults(json.loads(recorded), json.loads(encoded), lacked)).encode()
    return adds_only_defaults(recorded, encoded, value)


def _without_defaults(old: Any, new: Any, lacked: Sequence[NewerField | Field]) -> Any:
    """Return ``old`` without the members that ``new`` lacks, and that are ``lacked`` fields at their defaults."""
    if old.__class__ is new.__class__ is list and len(old) == len(new):
        return [_without_defaults(*pair, lacked) for pair in zip(old, new, strict=True)]
    if not old.__class__ is new.__class__ is dict:
        return old
    return {
        name: _without_defaults(member, new.get(name), lacked)
        for name, member in old.items()
        if name in new or not any(each.name == name and is_default(member, each.default) for each in lacked)
    }


def _same_json(recorded: bytes, encoded: bytes) -> bool:
    try:
        return bool(json.loads(recorded) == json.loads(encoded))
    except (ValueError, RecursionError):
        return False


def _value_field(command: Message) -> tuple[Any, str]:
    """Return the message that holds a command's value and the field's name, or None if there is no value."""
    match command:
        case pb.CallCommandMessage() | pb.OneWayCallCommandMessage():
            return command, "parameter"
        case pb.SetStateCommandMessage() | pb.PublishEventCommandMessage():
            return command.value, "content"
        case pb.CompletePromiseCommandMessage() if command.HasField("completion_value"):
            return command.completion_value, "content"
        case pb.SendSignalCommandMessage() | pb.CompleteAwakeableCommandMessage() if command.HasField("value"):
            return command.value, "content"
        case pb.AnswerUpdateCommandMessage() | pb.SignalWorkflowCommandMessage() | pb.OutputCommandMessage() if (
            command.HasField("value")
        ):
            return command.value, "content"
        case _:
            return None, ""


def _same_failure(before: Any, now: Any) -> bool:
    """Return whether two failures differ only in details that earlier releases did not record.

    These are the class name that replaces an empty message, and a code that was passed as a string.
    """
    field = _FAILURES.get(before.__class__)
    if field is None or not (before.HasField(field) and now.HasField(field)):
        return False
    recorded, failure = getattr(before, field), getattr(now, field)
    if not recorded.message and failure.message == TerminalError.__name__:
        failure.message = ""
    if recorded.code == TERMINAL_CODE:
        failure.code = TERMINAL_CODE
    return bool(before == now)


def _both_delayed(before: Message, now: Message) -> bool:
    assert isinstance(before, pb.OneWayCallCommandMessage)
    assert isinstance(now, pb.OneWayCallCommandMessage)
    return bool(before.invoke_time) == bool(now.invoke_time)


def describe(code: int, body: bytes) -> str:
    """Return a readable name for a command, such as ``run "charge"`` or ``call payments/refund``."""
    name = _NAMES.get(M(code), M(code).name.lower()) if code in M.__members__.values() else f"type 0x{code:04x}"
    if not body or code not in COMMAND_MESSAGES:
        return name
    try:
        message = COMMAND_MESSAGES[code].FromString(body)
    except DecodeError:
        return f"{name} (which does not decode)"
    match message:
        case pb.CallCommandMessage() | pb.OneWayCallCommandMessage():
            key = f"/{message.key}" if message.key else ""
            return f"{name} {message.service_name}{key}/{message.handler_name}"
        case pb.SendSignalCommandMessage():
            return f"{name} {message.target_invocation_id}"
        case pb.AwaitEventCommandMessage(cancels=True):
            return f"cancel on event {message.event}[{message.key!r}]"
        case pb.PublishEventCommandMessage() | pb.AwaitEventCommandMessage() | pb.WithdrawEventWaitCommandMessage():
            return f"{name} {message.event}[{message.key!r}]"
        case pb.SleepCommandMessage() if message.name.startswith(PATCHED):
            return f'{PATCHED}"{message.name.removeprefix(PATCHED)}"'
        case _:
            subject = getattr(message, "key", "") or getattr(message, "name", "")
            text = subject.decode(errors="replace") if isinstance(subject, bytes) else subject
            return f'{name} "{text}"' if text else name


class Mismatch(msgspec.Struct, frozen=True):
    """The lines that explain how the code differs from a journal."""

    difference: tuple[str, ...]
    """They name the commands and their places."""
    cause: str
    """The difference without what varies between invocations: ids, keys, positions and values."""
    values: tuple[str, ...] = ()
    """They show values, which a codec may have to hide."""
    advice: tuple[str, ...] = ()
    """They follow the advice that every mismatch gets."""

    def without_values(self) -> Mismatch:
        """Return what nodes may store under a codec, which does not encode the report of a mismatch."""
        return msgspec.structs.replace(self, values=(_SEE_LOG,)) if self.values else self

    def text(self, common_advice: tuple[str, ...] = ()) -> str:
        """``common_advice`` replaces the advice for a served app."""
        return "\n".join((*self.difference, *self.values, *(common_advice or _ADVICE), *self.advice))


def heading(invocation_id: str, position: int) -> str:
    """Return the first line of a mismatch. ``position`` counts from 0, excluding the input."""
    return f"The code does not match the journal of {invocation_id} at command {position + 1}."


def explain_mismatch(
    invocation_id: str, position: int, recorded_code: int, recorded: bytes, code: int, body: bytes, where: str
) -> Mismatch:
    """Describe a command that differs from the recorded one."""
    difference = (
        heading(invocation_id, position),
        f"  recorded: {describe(recorded_code, recorded)}{format_place(recorded)}",
        f"  now:      {describe(code, body)}  ({where})",
    )
    cause = f"{describe(code, b'')} instead of {describe(recorded_code, b'')}{format_place(recorded)}"
    values = tuple(f"  {line}" for line in _differences(recorded_code, recorded, code, body))
    return Mismatch(difference, cause=cause, values=values)


def explain_moved_step(invocation_id: str, position: int, step: str, lines: Sequence[str], where: str) -> Mismatch:
    """Describe a step that has the recorded name, but is another call of its function.

    The first of ``lines`` gives the reason, and any others show values.
    """
    reason, *values = (f"  {line}" for line in lines)
    advice = (
        "If the steps are in their order and only their arguments vary, give them an identity: ctx.step(identity=...)."
    )
    return Mismatch(
        (heading(invocation_id, position), f"  now:      {step}  ({where})", reason),
        cause="another call of a step",
        values=tuple(values),
        advice=(advice,),
    )


def explain_other_draws(invocation_id: str, position: int, step: str, where: str) -> Mismatch:
    """Describe a step before which the handler has drawn other random values than it did originally."""
    difference = (
        heading(invocation_id, position),
        f"  now:      {step}  ({where})",
        "  Calls of ctx.uuid() or ctx.random were added, removed or reordered before it, so their values have changed.",
    )
    return Mismatch(difference, cause="other random values")


def format_place(recorded: bytes) -> str:
    """Format the recorded source location. It is empty for the output, and for commands from other SDKs."""
    try:
        place = pb.IssuedAt.FromString(recorded).place
    except DecodeError:
        return ""
    return f"  ({place})" if place else ""


def explain_missing(invocation_id: str, what: str) -> Mismatch:
    """Explain that the journal holds ``what``, but the code did not issue it."""
    difference = f"The journal of {invocation_id} has recorded {what} that the code does not issue any more."
    return Mismatch((difference,), cause=f"the code does not issue {what}")


def explain_skipped_wait(invocation_id: str, name: str) -> Mismatch:
    """Explain that the code has passed the place where an earlier attempt was waiting for this signal."""
    what = "updates" if name == UPDATE_SIGNAL else f'signal "{name}"'
    difference = f"{invocation_id} was waiting for {what}, which the code does not wait for there any more."
    advice = "To let it go on without that wait, run `holdfast invocations resume ID --on latest`."
    return Mismatch((difference,), cause=f"the code does not wait for {what} any more", advice=(advice,))


_ADVICE = (
    "Nothing was changed. Either the code changed while the invocation was running (serve the new code as a new",
    "deployment, so that this invocation stays on the old one, or branch on ctx.patched), or the handler is not",
    "deterministic: look for the clock, random numbers, the order of a set, or a network call outside of ctx.run.",
    "If the fixed code can't repeat what is recorded, see docs/operations/invocations.md#repair-a-journal-mismatch.",
)


def _differences(recorded_code: int, recorded: bytes, code: int, body: bytes) -> list[str]:
    if recorded_code != code or code not in COMMAND_MESSAGES:
        return []
    try:
        before, now = COMMAND_MESSAGES[code].FromString(recorded), COMMAND_MESSAGES[code].FromString(body)
    except DecodeError:
        return []
    ignored = _IGNORED_FIELDS.get(M(code), ())
    names = [field.name for field in COMMAND_MESSAGES[code].DESCRIPTOR.fields if field.name not in ignored]
    return [
        f"{name}: recorded {_value(getattr(before, name))}, now {_value(getattr(now, name))}"
        for name in names
        if getattr(before, name) != getattr(now, name)
    ]


def _value(value: object) -> str:
    if isinstance(value, pb.Value):
        value = value.content
    text = value.decode(errors="replace") if isinstance(value, bytes) else str(value).strip()
    return text if len(text) <= _SHOWN_CHARACTERS_MAX else f"{text[:_SHOWN_CHARACTERS_MAX]}... ({len(text)} characters)"
