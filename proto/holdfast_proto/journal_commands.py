"""The protobuf message of each journal command, and the facts that follow from the message's definition.

The node and the SDK both decode commands through this table. Tables of behaviour for each command (validation, effect,
description) assert that they cover it, so a command that is added here can't be forgotten there.

A *command* records one operation of a handler, such as a sleep or a call.
"""

from __future__ import annotations

from collections.abc import Mapping

from google.protobuf.message import Message

from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.framing import MessageType as M
from holdfast_proto.framing import is_command

SAVE_STEP_NAME = "(save unfinished thread)"
"""The step in which an agent that has ended early saves its history. It undoes nothing, so a reset simply drops it."""
SAVE_STEP_RULES = 5
"""The SDK's rules from which that name is reserved. Nodes allow them from format 7 on."""
WAIT_STEP_PREFIX = "(wait for "
"""Begins the name of each step with which the SDK only waits, and which a reset therefore does not count as work.

Journals record nothing else about that, and replay compares names, so the wording is fixed."""

COMMAND_MESSAGES: Mapping[int, type[Message]] = {
    M.INPUT: pb.InputCommandMessage,
    M.OUTPUT: pb.OutputCommandMessage,
    M.GET_LAZY_STATE: pb.GetLazyStateCommandMessage,
    M.SET_STATE: pb.SetStateCommandMessage,
    M.CLEAR_STATE: pb.ClearStateCommandMessage,
    M.CLEAR_ALL_STATE: pb.ClearAllStateCommandMessage,
    M.GET_LAZY_STATE_KEYS: pb.GetLazyStateKeysCommandMessage,
    M.GET_EAGER_STATE: pb.GetEagerStateCommandMessage,
    M.GET_EAGER_STATE_KEYS: pb.GetEagerStateKeysCommandMessage,
    M.GET_PROMISE: pb.GetPromiseCommandMessage,
    M.PEEK_PROMISE: pb.PeekPromiseCommandMessage,
    M.COMPLETE_PROMISE: pb.CompletePromiseCommandMessage,
    M.SLEEP: pb.SleepCommandMessage,
    M.CALL: pb.CallCommandMessage,
    M.ONE_WAY_CALL: pb.OneWayCallCommandMessage,
    M.SEND_SIGNAL: pb.SendSignalCommandMessage,
    M.RUN: pb.RunCommandMessage,
    M.ATTACH_INVOCATION: pb.AttachInvocationCommandMessage,
    M.GET_INVOCATION_OUTPUT: pb.GetInvocationOutputCommandMessage,
    M.COMPLETE_AWAKEABLE: pb.CompleteAwakeableCommandMessage,
    M.ANSWER_UPDATE: pb.AnswerUpdateCommandMessage,
    M.SIGNAL_WORKFLOW: pb.SignalWorkflowCommandMessage,
    M.SET_ATTRIBUTES: pb.SetAttributesCommandMessage,
    M.APPEND_LIST: pb.AppendListCommandMessage,
    M.TRIM_LIST: pb.TrimListCommandMessage,
    M.READ_LIST: pb.ReadListCommandMessage,
    M.ACQUIRE_PERMIT: pb.AcquirePermitCommandMessage,
    M.RELEASE_PERMIT: pb.ReleasePermitCommandMessage,
    M.PUBLISH_EVENT: pb.PublishEventCommandMessage,
    M.AWAIT_EVENT: pb.AwaitEventCommandMessage,
    M.WITHDRAW_EVENT_WAIT: pb.WithdrawEventWaitCommandMessage,
    M.USE_SCRATCH: pb.UseScratchCommandMessage,
}
assert COMMAND_MESSAGES.keys() == set(filter(is_command, M)), "every command code has a message"

_FIRST_EXTENSION_CODE = 0x7F00
RESTATE_COMMANDS = frozenset(code for code in COMMAND_MESSAGES if code < _FIRST_EXTENSION_CODE)
"""The commands of the Restate service protocol. The others are Holdfast's extensions."""

_COMPLETION_ID_FIELDS = ("invocation_id_notification_idx", "result_completion_id")


def command_name(code: int) -> str:
    """Return the command's name in the protocol, such as "SetState"."""
    name: str = COMMAND_MESSAGES[code].DESCRIPTOR.name
    return name.removesuffix("CommandMessage")


def completion_fields(code: int) -> tuple[str, ...]:
    """Return the names of the fields in which a command gives the ids of its completions."""
    fields = COMMAND_MESSAGES[code].DESCRIPTOR.fields_by_name
    return tuple(name for name in _COMPLETION_ID_FIELDS if name in fields)
