"""What a command says of one held call, and what comes of that.

The call only remembers it: its rows are made later, see `recipe`. What concerns others, such as the lock and the state
of its object, happens at once, by the same functions as always.
"""

from __future__ import annotations

from functools import lru_cache
from typing import Any, TypeAlias

import msgspec
from google.protobuf.message import DecodeError

from holdfast_partition_processor.lane.held_call import HeldCall
from holdfast_partition_processor.machine import limits, virtual_object
from holdfast_partition_processor.machine.calls import apply_response
from holdfast_partition_processor.machine.effects import apply_effects
from holdfast_partition_processor.machine.entries import CALLS, apply_command, apply_proposal
from holdfast_partition_processor.machine.frames import validate
from holdfast_partition_processor.machine.lifecycle import pass_on
from holdfast_partition_processor.machine.live import Live
from holdfast_partition_processor.machine.many import end_frames, step_frames
from holdfast_partition_processor.machine.notification import completion
from holdfast_partition_processor.machine.turn import Turn
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.action import ForwardNotifications
from holdfast_partition_processor.model.command import (
    Effects,
    HandlerType,
    InvocationResponse,
    ResponseSink,
    StoredFrame,
    Target,
)
from holdfast_partition_processor.model.frame_body import InvalidFrame
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.blocks import COMMANDS, COMMANDS_BYTES_MAX, run_completion, value_prefix
from holdfast_proto.framing import HEADER, MessageType

_INPUT, _OUTPUT, _LOG = int(MessageType.INPUT), int(MessageType.OUTPUT), int(MessageType.LOG)
_RUN, _RUN_COMPLETION = int(MessageType.RUN), int(MessageType.RUN_COMPLETION)
CallMessage: TypeAlias = pb.CallCommandMessage | pb.OneWayCallCommandMessage
_PROPOSAL = int(MessageType.PROPOSE_RUN_COMPLETION)
_STEPS = frozenset({_RUN, _PROPOSAL})
EXCLUSIVE = HandlerType.EXCLUSIVE
Like: TypeAlias = tuple[str, bool, tuple[int, ...]]


class Told(msgspec.Struct, frozen=True, gc=False):
    """The result of an invocation that the call called."""

    number: int
    code: int
    body: bytes

    @property
    def like(self) -> Like:
        """See `Event`."""
        return "", False, (self.code, self.number)

    def apply(self, turn: Turn, invocation_id: bytes, incarnation: int) -> None:
        """The ordinary way, for an example."""
        sink = ResponseSink(invocation_id, self.number, self.code, incarnation)
        apply_response(turn, InvocationResponse(sink, completion(self.number, b"o", None)))

    def happen(self, turn: Turn, call: HeldCall) -> None:
        """To ``call``, but for its `recipe`."""
        raw = HEADER.pack(self.code, 0, len(self.body)) + self.body
        turn.actions.append(ForwardNotifications(call.id, 1, raw, len(call.journal)))
        call.journal += (raw,)
        call.times += (turn.now_ms,)


class Event(msgspec.Struct, frozen=True, gc=False):
    """What the call did. All but the deployment may be missing."""

    deployment: str
    did: tuple[StoredFrame, ...] = ()
    messages: tuple[Any, ...] = ()
    """What ``did`` says."""
    number: int = 0
    """Of a step,"""
    run: bytes = b""
    """its Run command,"""
    outcome: bytes = b""
    """and its result."""
    value: bytes | None = None
    """The call has ended with this."""

    @property
    def like(self) -> Like:
        """Where this is the same the rows differ only in ids, times, values and sizes."""
        codes: tuple[int, ...] = ()
        for frame, message in zip(self.did, self.messages, strict=True) if self.did else ():
            code = frame.type
            if code in CALLS:
                codes += code, *numbers_of(message)
            elif code in _STEPS:
                codes += code, message.result_completion_id
            else:
                codes += (code,)
        if self.number:
            codes += _RUN_COMPLETION, self.number  # not _RUN: that would be a step that has no outcome yet
        return self.deployment, self.value is not None, codes

    def apply(self, turn: Turn, invocation_id: bytes, incarnation: int) -> None:
        """The ordinary way, for an example."""
        frames = self.did
        if self.value is not None:
            frames = end_frames(b"v", frames)
        elif self.number:
            frames = step_frames(self.number, self.run, b"o", frames)
        apply_effects(turn, Effects(invocation_id, 1, frames, self.deployment, incarnation))

    def happen(self, turn: Turn, call: HeldCall) -> None:
        """To ``call``, but for its `recipe`."""
        value = self.value
        if self.did:
            doing = _Doing(call)
            for frame, message in zip(self.did, self.messages, strict=True):
                if frame.type == _PROPOSAL:
                    apply_proposal(turn, doing, message)
                else:
                    apply_command(turn, doing, frame, message)
            if doing.told and value is None:
                turn.actions.append(ForwardNotifications(call.id, 1, b"".join(doing.told), len(call.journal)))
            call.journal += doing.entries
        call.times += (turn.now_ms,)
        if self.number:
            call.journal += run_entry(self.run), completion_head(self.number, len(self.outcome)) + self.outcome
        elif value is not None:
            call.value = value
            call.journal += (output_head(len(value)) + value,)
            for sink in call.sinks:
                turn.respond(sink, value, None)
            if call.flow is not None:
                limits.leave_all(turn, call.flow)
            if call.target.type is EXCLUSIVE:
                pass_on(turn, object_of(call.target), call.id)


def takes_object(turn: Turn, target: Target, invocation_id: bytes) -> bool:
    """Whether a call can begin: its object was free, if it needs one for itself."""
    return target.type is not EXCLUSIVE or virtual_object.take(turn, object_of(target), invocation_id)


def input_entry(body: bytes) -> bytes:
    return input_head(len(body)) + body


@lru_cache(maxsize=4_096)
def input_head(size: int) -> bytes:
    """What stands in the journal before so many bytes of an Input command."""
    return HEADER.pack(_INPUT, 0, size)


def run_entry(body: bytes) -> bytes:
    return HEADER.pack(_RUN, 0, len(body)) + body


@lru_cache(maxsize=4_096)
def completion_head(number: int, size: int) -> bytes:
    """What stands before so many bytes of a step's outcome."""
    body = run_completion(number, bytes(size))
    return HEADER.pack(_RUN_COMPLETION, 0, len(body)) + body[: -size or None]


@lru_cache(maxsize=4_096)
def output_head(size: int) -> bytes:
    """And of the result of the call."""
    prefix = value_prefix(size)
    return HEADER.pack(_OUTPUT, 0, len(prefix) + size) + prefix


def object_of(target: Target) -> bytes:
    return t.object_group(target.service, target.key or "")


def read(did: tuple[StoredFrame, ...], handler: HandlerType) -> tuple[Any, ...] | None:
    """What these say. None: something that the lane does not know, or that can't be applied."""
    messages = []
    size = 0
    for frame in did:
        size += len(frame.body)
        if frame.type not in COMMANDS or size > COMMANDS_BYTES_MAX:
            return None
        try:
            message = validate(frame.type, frame.body, handler)
        except InvalidFrame:
            return None
        if frame.type in CALLS and (frame.resolved is None or frame.resolved.target.type is HandlerType.WORKFLOW_RUN):
            return None
        messages.append(message)
    return tuple(messages)


def numbers_of(message: CallMessage) -> tuple[int, int]:
    """Completion ids: of the callee's id, and of its result, if anybody waits for that."""
    result = message.result_completion_id if isinstance(message, pb.CallCommandMessage) else 0
    return message.invocation_id_notification_idx, result


@lru_cache(maxsize=4_096)
def number_of_run(body: bytes) -> int:
    """The completion id of its outcome. 0: it is no Run command."""
    try:
        return pb.RunCommandMessage.FromString(body).result_completion_id
    except DecodeError:
        return 0


class _Doing(Live):
    """A held call as the functions know it that apply its commands: what they add to its journal is in ``entries``, and
    what its handler hears of it in ``told``."""

    __slots__ = ("entries", "told")

    def __init__(self, call: Any) -> None:
        self.row = call
        self.id = call.id
        self.length = len(call.journal)
        self.entries: tuple[bytes, ...] = ()
        self.told: list[bytes] = []
        self._object = None

    def append_command(self, turn: Turn, code: int, body: bytes) -> None:
        self.entries += (HEADER.pack(code, 0, len(body)) + body,)
        self.length += 1

    def notify(self, turn: Turn, key: bytes, code: int, body: bytes) -> None:
        self.append_command(turn, code, body)
        self.told.append(self.entries[-1])

    def is_completed(self, turn: Turn, completion_id: int) -> bool:
        return False  # else there is no recipe
