"""Declares the traits of each journal command. A *command* records one operation of a handler, such as a sleep.

The node and the SDK derive their sets and maps of commands from `TRAITS` when they are imported. Functions for each
command (validation, effect, description) stay in their layers, in tables that assert that they cover all commands.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from enum import Enum, auto

from google.protobuf.message import Message

from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import MessageType as M
from holdfast_proto.journal.framing import is_command

SAVE_STEP_NAME = "(save unfinished thread)"
"""The step in which an agent that has ended early saves its history. It undoes nothing, so a reset simply drops it."""
SAVE_STEP_RULES = 5
"""The SDK's rules from which that name is reserved. Nodes allow them from format 7 on."""
PATCHED = "patched "
"""Begins the name of each sleep that serves as a patch's marker. Handlers can't choose the name of a sleep."""
RANDOM_MARKER = "random values of task "
"""Begins the name of a patch with which the SDK records a task's random values. Its other patches begin with "("."""
CLOCK_READING = "now"
"""The name of each sleep that records a reading of the clock."""
WAIT_STEP_PREFIX = "(wait for "
"""Begins the name of each step with which the SDK only waits, and which a reset therefore does not count as work.

Journals record nothing else about that, and replay compares names, so the wording is fixed."""
RUNNING_STEPS_WAIT = f"{WAIT_STEP_PREFIX}running steps)"
"""The step in which a cancellation, or a handler's end, waits for the steps that it has stopped. Those may have done a
part."""
CANCELLED_CALLS_WAIT = f"{WAIT_STEP_PREFIX}cancelled calls)"
"""The sleep that limits a cancellation's wait for the calls that it has cancelled. It stays open if they end first."""


class Access(Enum):
    """What a command uses of its object or workflow. That decides which handlers may issue it."""

    NONE = auto()
    """Every handler may."""
    READS_STATE = auto()
    """The handlers of virtual objects and workflows may."""
    WRITES_STATE = auto()
    """The exclusive handlers of virtual objects may, and a workflow's run."""
    PROMISES = auto()
    """The handlers of workflows may."""
    UPDATES = auto()
    """Only a workflow's run may."""


class Reach(Enum):
    """How far a command's effect goes. A reset judges by this whether it may drop the command."""

    OWN = auto()
    """It reads, waits, or changes only its invocation, its key's state or its updates. It undoes no work elsewhere."""
    MESSAGE = auto()
    """It tells another invocation something, which may undo work there."""
    WORK = auto()
    """It acts on the world, so a new run would repeat that work."""


class OnReset(Enum):
    """What a reset does about the result of a command that it keeps."""

    KEEPS = auto()
    """The result stays. If it can still be outstanding, the command needs a branch in `machine.reset.reset`."""
    RETRIES = auto()
    """A failure can be taken back. The reset needs code that starts the command again."""
    AWAITS_AGAIN = auto()
    """If the result is outstanding, the command's effect is applied again."""


class Delay(Enum):
    """Where a command may be held briefly, so that it shares a log entry with a step's result."""

    NONE = auto()
    IN_APP = auto()
    IN_APP_AND_NODE = auto()


class Visible(Enum):
    """How much of a command's description a token sees if it may not read payloads."""

    NOTHING = auto()
    SUBJECT = auto()
    """The description's beginning, such as the called handler. The payload follows it."""
    ALL = auto()


@dataclass(frozen=True, kw_only=True)
class Traits:
    """The facts about one command. No field has a default, so that a new command must decide each.

    `apply` depends on ``access``, ``reach`` and ``reset``, so changing those of a released command needs a new format.
    """

    message: type[Message]
    format: int
    """The log format that introduced it."""
    access: Access
    needs_own_sdk: bool
    """Whether a node refuses it from an app on one of Restate's SDKs."""
    reach: Reach
    reset: OnReset
    delay: Delay
    is_idle: bool
    """Whether a handler with only such commands has begun no work, so that the MCP gateway may cancel it."""
    payload_field: str | None
    """The field with the user's data, which codecs encode: a `Value`, bytes or repeated bytes."""
    ignored_fields: tuple[str, ...]
    """The fields that may differ on replay: absolute times, mere information, and what only the node reads."""
    issued_as: str
    """What the error for a journal mismatch calls it."""
    awaited_as: str | None
    """What operators are told that an invocation waits for. With None, they get the name of the command's type."""
    visible: Visible


TRAITS: Mapping[int, Traits] = {
    M.INPUT: Traits(
        message=pb.InputCommandMessage, format=1, access=Access.NONE, needs_own_sdk=False,
        reach=Reach.OWN, reset=OnReset.KEEPS, delay=Delay.NONE, is_idle=True,
        payload_field="value", ignored_fields=(),
        issued_as="input", awaited_as=None, visible=Visible.NOTHING,
    ),
    M.OUTPUT: Traits(
        message=pb.OutputCommandMessage, format=1, access=Access.NONE, needs_own_sdk=False,
        reach=Reach.OWN, reset=OnReset.KEEPS, delay=Delay.NONE, is_idle=False,
        payload_field="value", ignored_fields=("standing_work",),
        issued_as="the result", awaited_as=None, visible=Visible.NOTHING,
    ),
    M.GET_LAZY_STATE: Traits(
        message=pb.GetLazyStateCommandMessage, format=1, access=Access.READS_STATE, needs_own_sdk=False,
        reach=Reach.OWN, reset=OnReset.KEEPS, delay=Delay.NONE, is_idle=False,
        payload_field=None, ignored_fields=(),
        issued_as="read state", awaited_as=None, visible=Visible.NOTHING,
    ),
    M.SET_STATE: Traits(
        message=pb.SetStateCommandMessage, format=1, access=Access.WRITES_STATE, needs_own_sdk=False,
        reach=Reach.OWN, reset=OnReset.KEEPS, delay=Delay.IN_APP_AND_NODE, is_idle=False,
        payload_field="value", ignored_fields=(),
        issued_as="set state", awaited_as=None, visible=Visible.NOTHING,
    ),
    M.CLEAR_STATE: Traits(
        message=pb.ClearStateCommandMessage, format=1, access=Access.WRITES_STATE, needs_own_sdk=False,
        reach=Reach.OWN, reset=OnReset.KEEPS, delay=Delay.IN_APP_AND_NODE, is_idle=False,
        payload_field=None, ignored_fields=(),
        issued_as="clear state", awaited_as=None, visible=Visible.NOTHING,
    ),
    M.CLEAR_ALL_STATE: Traits(
        message=pb.ClearAllStateCommandMessage, format=1, access=Access.WRITES_STATE, needs_own_sdk=False,
        reach=Reach.OWN, reset=OnReset.KEEPS, delay=Delay.IN_APP, is_idle=False,
        payload_field=None, ignored_fields=(),
        issued_as="clear all state", awaited_as=None, visible=Visible.NOTHING,
    ),
    M.GET_LAZY_STATE_KEYS: Traits(
        message=pb.GetLazyStateKeysCommandMessage, format=1, access=Access.READS_STATE, needs_own_sdk=False,
        reach=Reach.OWN, reset=OnReset.KEEPS, delay=Delay.NONE, is_idle=False,
        payload_field=None, ignored_fields=(),
        issued_as="list state", awaited_as=None, visible=Visible.NOTHING,
    ),
    M.GET_EAGER_STATE: Traits(
        message=pb.GetEagerStateCommandMessage, format=1, access=Access.READS_STATE, needs_own_sdk=False,
        reach=Reach.OWN, reset=OnReset.KEEPS, delay=Delay.IN_APP_AND_NODE, is_idle=False,
        payload_field="value", ignored_fields=(),
        issued_as="read state", awaited_as=None, visible=Visible.NOTHING,
    ),
    M.GET_EAGER_STATE_KEYS: Traits(
        message=pb.GetEagerStateKeysCommandMessage, format=1, access=Access.READS_STATE, needs_own_sdk=False,
        reach=Reach.OWN, reset=OnReset.KEEPS, delay=Delay.IN_APP, is_idle=False,
        payload_field=None, ignored_fields=(),
        issued_as="list state", awaited_as=None, visible=Visible.NOTHING,
    ),
    M.GET_PROMISE: Traits(
        message=pb.GetPromiseCommandMessage, format=1, access=Access.PROMISES, needs_own_sdk=False,
        reach=Reach.OWN, reset=OnReset.AWAITS_AGAIN, delay=Delay.NONE, is_idle=False,
        payload_field=None, ignored_fields=(),
        issued_as="await promise", awaited_as="promise", visible=Visible.ALL,
    ),
    M.PEEK_PROMISE: Traits(
        message=pb.PeekPromiseCommandMessage, format=1, access=Access.PROMISES, needs_own_sdk=False,
        reach=Reach.OWN, reset=OnReset.KEEPS, delay=Delay.NONE, is_idle=False,
        payload_field=None, ignored_fields=(),
        issued_as="peek promise", awaited_as=None, visible=Visible.ALL,
    ),
    M.COMPLETE_PROMISE: Traits(
        message=pb.CompletePromiseCommandMessage, format=1, access=Access.PROMISES, needs_own_sdk=False,
        reach=Reach.MESSAGE, reset=OnReset.KEEPS, delay=Delay.NONE, is_idle=False,
        payload_field="completion_value", ignored_fields=(),
        issued_as="complete promise", awaited_as=None, visible=Visible.NOTHING,
    ),
    M.SLEEP: Traits(
        message=pb.SleepCommandMessage, format=1, access=Access.NONE, needs_own_sdk=False,
        reach=Reach.OWN, reset=OnReset.AWAITS_AGAIN, delay=Delay.NONE, is_idle=True,
        payload_field=None, ignored_fields=("wake_up_time",),
        issued_as="sleep", awaited_as="sleep", visible=Visible.ALL,
    ),
    M.CALL: Traits(
        message=pb.CallCommandMessage, format=1, access=Access.NONE, needs_own_sdk=False,
        reach=Reach.WORK, reset=OnReset.RETRIES, delay=Delay.NONE, is_idle=False,
        payload_field="parameter",
        ignored_fields=("held", "acquisitions", "may_be_refused", "is_workflow_run", "sorted_digest"),
        issued_as="call", awaited_as="call of", visible=Visible.SUBJECT,
    ),
    M.ONE_WAY_CALL: Traits(
        message=pb.OneWayCallCommandMessage, format=1, access=Access.NONE, needs_own_sdk=False,
        reach=Reach.WORK, reset=OnReset.KEEPS, delay=Delay.NONE, is_idle=False,
        payload_field="parameter", ignored_fields=("invoke_time", "is_workflow_run", "sorted_digest"),
        issued_as="send", awaited_as="id of the call of", visible=Visible.SUBJECT,
    ),
    M.SEND_SIGNAL: Traits(
        message=pb.SendSignalCommandMessage, format=1, access=Access.NONE, needs_own_sdk=False,
        reach=Reach.MESSAGE, reset=OnReset.KEEPS, delay=Delay.NONE, is_idle=False,
        payload_field="value", ignored_fields=(),
        issued_as="signal", awaited_as=None, visible=Visible.NOTHING,
    ),
    M.RUN: Traits(
        message=pb.RunCommandMessage, format=1, access=Access.NONE, needs_own_sdk=False,
        reach=Reach.WORK, reset=OnReset.RETRIES, delay=Delay.IN_APP_AND_NODE, is_idle=False,
        payload_field=None, ignored_fields=(),
        issued_as="run", awaited_as="step", visible=Visible.NOTHING,
    ),
    M.ATTACH_INVOCATION: Traits(
        message=pb.AttachInvocationCommandMessage, format=1, access=Access.NONE, needs_own_sdk=False,
        reach=Reach.OWN, reset=OnReset.RETRIES, delay=Delay.NONE, is_idle=False,
        payload_field=None, ignored_fields=("seal",),
        issued_as="attach", awaited_as="result of", visible=Visible.ALL,
    ),
    M.GET_INVOCATION_OUTPUT: Traits(
        message=pb.GetInvocationOutputCommandMessage, format=1, access=Access.NONE, needs_own_sdk=False,
        reach=Reach.OWN, reset=OnReset.AWAITS_AGAIN, delay=Delay.NONE, is_idle=False,
        payload_field=None, ignored_fields=(),
        issued_as="get output", awaited_as=None, visible=Visible.ALL,
    ),
    M.COMPLETE_AWAKEABLE: Traits(
        message=pb.CompleteAwakeableCommandMessage, format=1, access=Access.NONE, needs_own_sdk=False,
        reach=Reach.MESSAGE, reset=OnReset.KEEPS, delay=Delay.NONE, is_idle=False,
        payload_field="value", ignored_fields=(),
        issued_as="complete awakeable", awaited_as=None, visible=Visible.NOTHING,
    ),
    M.ANSWER_UPDATE: Traits(
        message=pb.AnswerUpdateCommandMessage, format=4, access=Access.UPDATES, needs_own_sdk=True,
        reach=Reach.OWN, reset=OnReset.KEEPS, delay=Delay.NONE, is_idle=False,
        payload_field="value", ignored_fields=("failure",),
        issued_as="answer update", awaited_as=None, visible=Visible.NOTHING,
    ),
    M.SIGNAL_WORKFLOW: Traits(
        message=pb.SignalWorkflowCommandMessage, format=4, access=Access.NONE, needs_own_sdk=True,
        reach=Reach.MESSAGE, reset=OnReset.KEEPS, delay=Delay.NONE, is_idle=False,
        payload_field="value", ignored_fields=(),
        issued_as="signal", awaited_as=None, visible=Visible.NOTHING,
    ),
    M.SET_ASIDE: Traits(
        message=pb.SetAsideCommandMessage, format=8, access=Access.NONE, needs_own_sdk=True,
        reach=Reach.OWN, reset=OnReset.KEEPS, delay=Delay.NONE, is_idle=True,
        payload_field=None, ignored_fields=("problem",),
        issued_as="set aside mistyped message", awaited_as=None, visible=Visible.NOTHING,
    ),
    M.SET_ATTRIBUTES: Traits(
        message=pb.SetAttributesCommandMessage, format=2, access=Access.NONE, needs_own_sdk=False,
        reach=Reach.OWN, reset=OnReset.KEEPS, delay=Delay.IN_APP, is_idle=True,
        payload_field=None, ignored_fields=("attributes",),
        issued_as="set attributes", awaited_as=None, visible=Visible.ALL,
    ),
    M.APPEND_LIST: Traits(
        message=pb.AppendListCommandMessage, format=3, access=Access.WRITES_STATE, needs_own_sdk=True,
        reach=Reach.OWN, reset=OnReset.KEEPS, delay=Delay.IN_APP, is_idle=False,
        payload_field="items", ignored_fields=(),
        issued_as="append to list", awaited_as=None, visible=Visible.NOTHING,
    ),
    M.TRIM_LIST: Traits(
        message=pb.TrimListCommandMessage, format=3, access=Access.WRITES_STATE, needs_own_sdk=True,
        reach=Reach.OWN, reset=OnReset.KEEPS, delay=Delay.IN_APP, is_idle=False,
        payload_field=None, ignored_fields=(),
        issued_as="trim list", awaited_as=None, visible=Visible.NOTHING,
    ),
    M.READ_LIST: Traits(
        message=pb.ReadListCommandMessage, format=3, access=Access.READS_STATE, needs_own_sdk=True,
        reach=Reach.OWN, reset=OnReset.KEEPS, delay=Delay.NONE, is_idle=False,
        payload_field=None, ignored_fields=(),
        issued_as="read list", awaited_as=None, visible=Visible.NOTHING,
    ),
    M.ACQUIRE_PERMIT: Traits(
        message=pb.AcquirePermitCommandMessage, format=4, access=Access.NONE, needs_own_sdk=True,
        reach=Reach.OWN, reset=OnReset.KEEPS, delay=Delay.NONE, is_idle=False,
        payload_field=None, ignored_fields=("limit", "timeout_ms", "indexes"),
        issued_as="hold", awaited_as="a permit of the limit", visible=Visible.ALL,
    ),
    M.RELEASE_PERMIT: Traits(
        message=pb.ReleasePermitCommandMessage, format=4, access=Access.NONE, needs_own_sdk=True,
        reach=Reach.OWN, reset=OnReset.KEEPS, delay=Delay.NONE, is_idle=False,
        payload_field=None, ignored_fields=("steps", "awaited", "calls"),
        issued_as="release", awaited_as=None, visible=Visible.NOTHING,
    ),
    M.PUBLISH_EVENT: Traits(
        message=pb.PublishEventCommandMessage, format=4, access=Access.NONE, needs_own_sdk=True,
        reach=Reach.WORK, reset=OnReset.KEEPS, delay=Delay.NONE, is_idle=False,
        payload_field="value", ignored_fields=("retention_ms",),
        issued_as="publish", awaited_as="receipt of the event", visible=Visible.SUBJECT,
    ),
    M.AWAIT_EVENT: Traits(
        message=pb.AwaitEventCommandMessage, format=4, access=Access.NONE, needs_own_sdk=True,
        reach=Reach.OWN, reset=OnReset.RETRIES, delay=Delay.NONE, is_idle=False,
        payload_field=None, ignored_fields=("timeout_ms", "until_ms", "since_ms"),
        issued_as="event", awaited_as="event", visible=Visible.ALL,
    ),
    M.WITHDRAW_EVENT_WAIT: Traits(
        message=pb.WithdrawEventWaitCommandMessage, format=4, access=Access.NONE, needs_own_sdk=True,
        reach=Reach.OWN, reset=OnReset.KEEPS, delay=Delay.NONE, is_idle=False,
        payload_field=None, ignored_fields=(),
        issued_as="stop waiting for event", awaited_as=None, visible=Visible.ALL,
    ),
    M.USE_SCRATCH: Traits(
        message=pb.UseScratchCommandMessage, format=7, access=Access.NONE, needs_own_sdk=True,
        reach=Reach.OWN, reset=OnReset.KEEPS, delay=Delay.NONE, is_idle=True,
        payload_field=None, ignored_fields=("folder",),
        issued_as="use scratch", awaited_as=None, visible=Visible.ALL,
    ),
}  # fmt: skip
assert TRAITS.keys() == set(filter(is_command, M)), "every command declares its traits"


def commands_where(condition: Callable[[Traits], bool]) -> frozenset[int]:
    """Return the codes of the commands whose traits meet a condition. Call it on import, and not for each frame."""
    return frozenset(int(code) for code, traits in TRAITS.items() if condition(traits))


COMMAND_MESSAGES: Mapping[int, type[Message]] = {code: traits.message for code, traits in TRAITS.items()}
HANDLER_COMMANDS = frozenset(int(code) for code in TRAITS if code != M.INPUT)
"""The commands that a handler issues. The node writes the input."""
CALLS = frozenset({int(M.CALL), int(M.ONE_WAY_CALL)})
WITH_HEADERS = HANDLER_COMMANDS & commands_where(lambda traits: "headers" in traits.message.DESCRIPTOR.fields_by_name)
"""The commands that pass headers to another handler."""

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
