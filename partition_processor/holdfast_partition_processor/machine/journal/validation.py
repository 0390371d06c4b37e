"""Validates the frames that an endpoint sends. `RULES` and `PARSERS` have an entry for each type of frame."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache
from typing import Any, TypeAlias

import msgspec
from google.protobuf.message import DecodeError, Message

from holdfast_partition_processor.machine.invocation import attributes, suspension
from holdfast_partition_processor.machine.journal import plain_commands, step_results
from holdfast_partition_processor.machine.journal.plain_commands import PlainCommand
from holdfast_partition_processor.machine.journal.step_results import StepResult
from holdfast_partition_processor.machine.retention import scratch
from holdfast_partition_processor.model.cluster.release import FRAME_FORMATS
from holdfast_partition_processor.model.command import HandlerType, ParsedFrame
from holdfast_partition_processor.model.features import scope
from holdfast_partition_processor.model.features.stream import ITEM_BYTES_MAX
from holdfast_partition_processor.model.frame_body import (
    PROMISE_NAME_BYTES_MAX,
    SIGNAL_NAME_BYTES_MAX,
    STATE_KEY_BYTES_MAX,
    STEP_PROGRESS_BYTES_MAX,
    InvalidCommand,
    InvalidFrame,
    check_length,
    decode,
)
from holdfast_partition_processor.model.ids import idempotency_key_from, idempotent_id, workflow_id
from holdfast_partition_processor.model.invocation import Waiting
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.features import events
from holdfast_proto.features.workflow_messages import START_HEADER, split_start
from holdfast_proto.journal.framing import APPENDED_ITEMS_MAX, SIGNAL_FIRST_AWAKEABLE
from holdfast_proto.journal.framing import MessageType as M
from holdfast_proto.journal.journal_commands import (
    COMMAND_MESSAGES,
    HANDLER_COMMANDS,
    TRAITS,
    Access,
    command_name,
    completion_fields,
)
from holdfast_proto.names.identifiers import MalformedIdentifier, decode_awakeable_id, decode_invocation_id
from holdfast_proto.names.namespaces import DEFAULT, resolve_reference

CallMessage: TypeAlias = pb.CallCommandMessage | pb.OneWayCallCommandMessage
AttachMessage: TypeAlias = pb.AttachInvocationCommandMessage | pb.GetInvocationOutputCommandMessage
_Check: TypeAlias = Callable[[str, Any], object]
_Conversion: TypeAlias = Callable[[Any], PlainCommand]

RECURRING = frozenset(map(int, (M.END, M.SET_STATE, M.OUTPUT)))
"""Frames that many invocations send with the same body, such as a change of their status, or no result."""
RECURRING_BYTES_MAX = 128
"""Largest frame of `RECURRING` whose parsed form is cached."""


def validate(code: int, body: bytes, handler: HandlerType) -> Message | Waiting | StepResult | PlainCommand:
    """Decode and check a frame for `Effects`. Raise InvalidFrame with the frame's name and the problem.

    The leader calls this before it proposes a frame. `apply` calls it again, because a leader of another release may
    have been less strict.
    """
    rule = RULES.get(code)
    if rule is None:
        if code in PARSERS:
            return PARSERS[code](body)
        raise InvalidFrame(f"message type 0x{code:04x} is not one that an endpoint may send")
    if handler not in rule.handlers:
        raise InvalidCommand(f"{M(code).name}: {rule.refusal}")
    try:
        message = rule.message.FromString(body)
    except DecodeError as error:
        raise InvalidFrame(f"{rule.name}: the body of {len(body)} bytes can't be decoded") from error
    if rule.check is not None:
        rule.check(rule.name, message)
    return message if rule.convert is None else rule.convert(message)


@lru_cache(maxsize=1_024)
def parse_recurring(code: int, body: bytes, handler: HandlerType) -> ParsedFrame:
    """Validate a frame of `RECURRING`. The result is shared, so it must not be changed. Raises InvalidFrame."""
    return ParsedFrame(code, body, None, validate(code, body, handler))


# ------------------------------------------------------------ checks of single messages
# They raise InvalidCommand if a handler's data may be the cause, and otherwise InvalidFrame.


def _check_result(name: str, message: Any) -> None:
    if message.WhichOneof("result") is None:
        raise InvalidFrame(f"{name}: neither value nor failure is set")


def _check_state_key(name: str, message: Any) -> None:
    if len(message.key) > STATE_KEY_BYTES_MAX:
        check_length(name, "the state key", len(message.key), STATE_KEY_BYTES_MAX)


def _check_append(name: str, message: pb.AppendListCommandMessage) -> None:
    _check_state_key(name, message)
    if not 1 <= len(message.items) <= APPENDED_ITEMS_MAX:
        raise InvalidFrame(f"{name}: it has {len(message.items)} items, allowed are 1 to {APPENDED_ITEMS_MAX}")


def _check_trim(name: str, message: pb.TrimListCommandMessage) -> None:
    _check_state_key(name, message)
    if message.WhichOneof("count") is None:
        raise InvalidFrame(f"{name}: neither drop nor keep is set")


def _check_promise_name(name: str, message: Any) -> None:
    check_length(name, "the promise's name", len(message.key.encode()), PROMISE_NAME_BYTES_MAX)


def _check_complete_promise(name: str, message: pb.CompletePromiseCommandMessage) -> None:
    _check_promise_name(name, message)
    if message.WhichOneof("completion") is None:
        raise InvalidFrame(f"{name}: neither value nor failure is set")


def _check_call(name: str, message: CallMessage) -> None:
    """Check the form of a call. The catalog checks that its target exists."""
    if not message.service_name or not message.handler_name:
        raise InvalidCommand(f"{name}: service and handler must be named")
    if message.HasField("idempotency_key") and not message.idempotency_key:
        raise InvalidCommand(f"{name}: the idempotency key is empty")
    if message.scope or message.limit_key:
        _check_scope(name, message.scope, message.limit_key)


def _check_set_aside(name: str, message: pb.SetAsideCommandMessage) -> None:
    if message.HasField("signal_id") and message.signal_id < SIGNAL_FIRST_AWAKEABLE:
        raise InvalidFrame(f"{name}: signal {message.signal_id} is no awakeable")


def _check_event(name: str, message: Any) -> None:
    try:
        events.check_name(message.event)
        events.check_key(message.event, message.key)
        if isinstance(message, pb.PublishEventCommandMessage):
            events.check_size(message.event, len(message.value.content), may_be_encoded=True)
            events.check_retention(message.event, message.retention_ms or events.RETENTION_MS)
    except events.BadEvent as error:
        raise InvalidCommand(f"{name}: {error}") from None


def _check_step(name: str, message: Any) -> None:
    if not message.step:
        raise InvalidFrame(f"{name}: no step is named")


def _check_step_progress(name: str, message: ep.StepProgress) -> None:
    _check_step(name, message)
    check_length(name, "the value", len(message.value), STEP_PROGRESS_BYTES_MAX)


def _check_step_report(name: str, message: ep.StepReport) -> None:
    if message.step and not message.failures:
        raise InvalidFrame(f"{name}: step {message.step} has no failures")
    decode(pb.ErrorMessage, name, message.error)


def _check_items(name: str, message: ep.Items) -> None:
    longest = max(map(len, message.values), default=0)
    if longest > ITEM_BYTES_MAX:
        raise InvalidFrame(f"{name}: one has {longest} bytes, the limit is {ITEM_BYTES_MAX}")


def _check_send_signal(name: str, message: pb.SendSignalCommandMessage) -> None:
    if message.WhichOneof("signal_id") is None:
        raise InvalidFrame(f"{name}: neither number nor name of the signal is set")
    if message.WhichOneof("signal_id") == "name":
        check_length(name, "the signal's name", len(message.name.encode()), SIGNAL_NAME_BYTES_MAX)
    invocation_id(name, message.target_invocation_id)


def _check_signal_workflow(name: str, message: pb.SignalWorkflowCommandMessage) -> None:
    _check_result(name, message)
    check_length(name, "the signal's name", len(message.name.encode()), SIGNAL_NAME_BYTES_MAX)
    check_start(name, message.headers)


def check_start(name: str, headers: Sequence[pb.Header]) -> None:
    try:
        split_start(headers)
    except ValueError as error:
        raise InvalidFrame(f"{name}: the header {START_HEADER} can't be decoded: {error}") from None


def _check_complete_awakeable(name: str, message: pb.CompleteAwakeableCommandMessage) -> None:
    _check_result(name, message)
    awakeable(name, message.awakeable_id)


def invocation_id(name: str, text: str) -> bytes:
    """Decode an invocation id that occurs in the frame ``name``, or raise InvalidFrame."""
    try:
        return decode_invocation_id(text)
    except MalformedIdentifier as error:
        raise InvalidCommand(f"{name}: {error}") from error


def awakeable(name: str, text: str) -> tuple[bytes, int]:
    """Decode an awakeable id into the invocation that created it and the index of its signal."""
    try:
        target, signal = decode_awakeable_id(text)
    except MalformedIdentifier as error:
        raise InvalidCommand(f"{name}: {error}") from error
    if signal < SIGNAL_FIRST_AWAKEABLE:
        raise InvalidCommand(f"{name}: signal {signal} is reserved, awakeables count from {SIGNAL_FIRST_AWAKEABLE}")
    return target, signal


def _check_attach(name: str, message: AttachMessage) -> None:
    attached_id(name, message, DEFAULT)


def attached_id(name: str, message: AttachMessage, namespace: str) -> bytes:
    """Return the id of the invocation that a handler in ``namespace`` names by id, workflow key or idempotency key."""
    match message.WhichOneof("target"):
        case "invocation_id":
            return invocation_id(name, message.invocation_id)
        case "workflow_target":
            workflow = message.workflow_target
            _check_scope(name, workflow.scope)
            service = resolve_reference(namespace, workflow.workflow_name)
            return workflow_id(service, scope.within(workflow.scope, workflow.workflow_key))
        case "idempotent_request_target":
            request = message.idempotent_request_target
            _check_scope(name, request.scope)
            key = scope.within(request.scope, request.service_key) if request.HasField("service_key") else None
            if not request.idempotency_key:
                raise InvalidCommand(f"{name}: the idempotency key is empty")
            service = resolve_reference(namespace, request.service_name)
            idempotency_key = idempotency_key_from(namespace, service, request.idempotency_key)
            return idempotent_id(service, key, request.handler_name, scope.within(request.scope, idempotency_key))
        case _:
            raise InvalidFrame(f"{name}: no target is set")


def attached_id_if_valid(message: AttachMessage, namespace: str) -> bytes | None:
    """Return `attached_id`, or None for a recorded command that has failed because it names no invocation."""
    try:
        return attached_id("AttachInvocation", message, namespace)
    except InvalidFrame:
        return None


def _check_scope(name: str, given: str, limit_key: str = "") -> None:
    try:
        scope.check(given, limit_key)
    except scope.BadScope as error:
        raise InvalidCommand(f"{name}: {error}") from None


# ------------------------------------------------------------ all frames


class Rule(msgspec.Struct, frozen=True):
    """How to validate one type of frame. ``refusal`` is the error for a handler whose type is not in ``handlers``."""

    name: str
    message: type[Message]
    check: _Check | None = None
    completions: tuple[str, ...] = ()
    """The fields of the command that hold its completion ids."""
    handlers: frozenset[HandlerType] = frozenset(HandlerType)
    refusal: str = ""
    convert: _Conversion | None = None
    """Returns the value that takes the place of the checked message."""


_ALLOWED: Mapping[Access, tuple[frozenset[HandlerType], str]] = {
    Access.NONE: (frozenset(HandlerType), ""),
    Access.READS_STATE: (frozenset(HandlerType) - {HandlerType.SERVICE}, "a service without keys has no state"),
    Access.WRITES_STATE: (
        frozenset({HandlerType.EXCLUSIVE, HandlerType.WORKFLOW_RUN}),
        "state is written by exclusive handlers of virtual objects and by a workflow's run only",
    ),
    Access.PROMISES: (
        frozenset({HandlerType.WORKFLOW_RUN, HandlerType.WORKFLOW_SHARED}),
        "only workflows have promises",
    ),
    Access.UPDATES: (frozenset({HandlerType.WORKFLOW_RUN}), "only a workflow's run answers updates"),
}
"""The handlers that have each kind of access, and the refusal that the others get."""

_COMMAND_CHECKS: Mapping[int, _Check | None] = {
    M.OUTPUT: _check_result,
    M.GET_LAZY_STATE: _check_state_key,
    M.SET_STATE: _check_state_key,
    M.CLEAR_STATE: _check_state_key,
    M.CLEAR_ALL_STATE: None,
    M.GET_LAZY_STATE_KEYS: None,
    M.GET_EAGER_STATE: _check_state_key,
    M.GET_EAGER_STATE_KEYS: None,
    M.GET_PROMISE: _check_promise_name,
    M.PEEK_PROMISE: _check_promise_name,
    M.COMPLETE_PROMISE: _check_complete_promise,
    M.SLEEP: None,
    M.CALL: _check_call,
    M.ONE_WAY_CALL: _check_call,
    M.SEND_SIGNAL: _check_send_signal,
    M.RUN: None,
    M.ATTACH_INVOCATION: _check_attach,
    M.GET_INVOCATION_OUTPUT: _check_attach,
    M.COMPLETE_AWAKEABLE: _check_complete_awakeable,
    M.ANSWER_UPDATE: _check_result,
    M.SIGNAL_WORKFLOW: _check_signal_workflow,
    M.SET_ASIDE: _check_set_aside,
    M.SET_ATTRIBUTES: attributes.check,
    M.USE_SCRATCH: scratch.check,
    M.APPEND_LIST: _check_append,
    M.TRIM_LIST: _check_trim,
    M.READ_LIST: _check_state_key,
    M.ACQUIRE_PERMIT: None,
    M.RELEASE_PERMIT: None,
    M.PUBLISH_EVENT: _check_event,
    M.AWAIT_EVENT: _check_event,
    M.WITHDRAW_EVENT_WAIT: _check_event,
}
"""For each journal command, the check of its message."""
assert _COMMAND_CHECKS.keys() == HANDLER_COMMANDS, "every command of a handler is validated"

_CONVERSIONS: Mapping[int, _Conversion] = {
    M.SET_STATE: plain_commands.state_write,
    M.GET_EAGER_STATE: plain_commands.value_read,
    M.OUTPUT: plain_commands.output,
    M.RUN: plain_commands.step_number,
}

RULES: Mapping[int, Rule] = {
    **{
        code: Rule(
            command_name(code),
            COMMAND_MESSAGES[code],
            check,
            completion_fields(code),
            *_ALLOWED[TRAITS[code].access],
            _CONVERSIONS.get(code),
        )
        for code, check in _COMMAND_CHECKS.items()
    },
    M.END: Rule("End", pb.EndMessage),
    M.ITEMS: Rule("Items", ep.Items, _check_items),
    M.STEP_LIMIT: Rule("StepLimit", ep.StepLimit, _check_step),
    M.STEP_START: Rule("StepStart", ep.StepStart, _check_step),
    M.STEP_PROGRESS: Rule("StepProgress", ep.StepProgress, _check_step_progress),
    M.STEP_SETTLEMENT: Rule("StepSettlement", ep.StepSettlement, _check_step),
    M.STEP_REPORT: Rule("StepReport", ep.StepReport, _check_step_report),
    M.CHECKPOINT: Rule("Checkpoint", ep.Checkpoint),
}
PARSERS: Mapping[int, Callable[[bytes], Waiting | StepResult]] = {
    M.PROPOSE_RUN_COMPLETION: step_results.parse,
    M.SUSPENSION: suspension.parse,
}
"""The frames that are converted to another form while they are validated. Any handler may send them."""
assert {*RULES, *PARSERS, M.LOG} == FRAME_FORMATS.keys(), "every frame declares the format that introduced it"
