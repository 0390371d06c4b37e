"""Builds frames from the notation of the transcripts, and formats frames as text.

For example, ``set value 5`` is a SetState, and ``call 1/2 counter/k/add 7`` is a Call with its two completion ids.
`FRAMES` lists all verbs.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from google.protobuf import text_format
from google.protobuf.message import Message

from holdfast._calls.wire import to_attributes
from holdfast_partition_processor.model.command import (
    HandlerType,
    ReportedThread,
    ResolvedCall,
    ResolvedEvent,
    StoredFrame,
    Target,
)
from holdfast_partition_processor.model.features.stand_in import MessageKind, StandIn
from holdfast_partition_processor.model.limits.flow import Flow, Limit, Use
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import HEADER, HEADER_BYTES, is_notification
from holdfast_proto.journal.framing import MessageType as M
from holdfast_proto.journal.journal_commands import COMMAND_MESSAGES
from holdfast_proto.names.identifiers import decode_invocation_id, encode_invocation_id
from holdfast_proto.names.namespaces import local_name
from holdfast_proto.names.scratch import folder_name

Names = Callable[[str], str]
"""Maps a name in the script to the id that a handler would pass."""

HANDLERS: Mapping[tuple[str, str], HandlerType] = {
    ("greeter", "greet"): HandlerType.SERVICE,
    ("counter", "add"): HandlerType.EXCLUSIVE,
    ("counter", "value"): HandlerType.SHARED,
    ("publish", "run"): HandlerType.WORKFLOW_RUN,
    ("publish", "approve"): HandlerType.WORKFLOW_SHARED,
    ("publish", "edit"): HandlerType.WORKFLOW_UPDATE,
}


def target_of(path: str) -> Target:
    """Parse ``greeter/greet`` or ``counter/KEY/add`` into a target."""
    service, *key, handler = path.split("/")
    kind = HANDLERS[local_name(service), handler]
    assert (kind is HandlerType.SERVICE) == (not key), path
    return Target(service, handler, key[0] if key else None, kind)


def options_of(words: list[str]) -> tuple[list[str], dict[str, str]]:
    """Split words into positional arguments and name=value options."""
    plain = [word for word in words if "=" not in word]
    return plain, dict(word.split("=", 1) for word in words if "=" in word)


def frame_of(words: list[str], names: Names) -> StoredFrame:
    verb, *rest = words
    arguments, options = options_of(rest)
    if verb == "raw":
        return StoredFrame(int(arguments[0], 16), bytes.fromhex("".join(arguments[1:])))
    code, build = FRAMES[verb]
    message = build(arguments, options, names)
    resolved = None
    if isinstance(message, pb.CallCommandMessage | pb.OneWayCallCommandMessage) and "unresolved" not in arguments:
        retention = int(options.get("completion", 0)), int(options.get("journal", 0))
        resolved = ResolvedCall(target_of(arguments[1]), *retention)
        if "missing" in arguments:
            kind, target = MessageKind.CALL if code == M.CALL else MessageKind.SEND, resolved.target
            provisional = Target.provisional(target.service, target.handler, target.key)
            if "marked" in arguments and target.type is HandlerType.WORKFLOW_RUN:
                provisional = target
            resolved = ResolvedCall(provisional, *retention, stand_in=StandIn(kind))
    if verb == "thread":
        thread = ReportedThread("dp_1", options.get("process", "w1"), has_permits="permits" in arguments)
        resolved = ResolvedCall(target_of("greeter/greet"), thread=thread)
    elif isinstance(message, pb.AcquirePermitCommandMessage | ep.StepLimit):
        use = Use(arguments[0], Limit(int(options.get("at-once", 1))))
        resolved = ResolvedCall(target_of("greeter/greet"), flow=Flow((use,)))
    if code in (M.PUBLISH_EVENT, M.AWAIT_EVENT):
        resolved = ResolvedCall(target_of("greeter/greet"), event=ResolvedEvent(is_private="private" in arguments))
    return StoredFrame(code, message.SerializeToString(), resolved)


Arguments = list[str]
Options = dict[str, str]


def _value(text: str) -> pb.Value:
    return pb.Value(content=text.encode())


def _output(a: Arguments, o: Options, names: Names) -> Message:
    return pb.OutputCommandMessage(value=_value(a[0]))


def _fail(a: Arguments, o: Options, names: Names) -> Message:
    return pb.OutputCommandMessage(failure=pb.Failure(code=int(a[0]), message=a[1]))


def _eager(a: Arguments, o: Options, names: Names) -> Message:
    """Build an eager read. Without a value argument, the key is absent."""
    if len(a) == 1:
        return pb.GetEagerStateCommandMessage(key=a[0].encode(), void=pb.Void())
    return pb.GetEagerStateCommandMessage(key=a[0].encode(), value=_value(a[1]))


def _call(a: Arguments, o: Options, names: Names) -> Message:
    ids, path, parameter = a[:3]
    target = target_of(path)
    message = pb.CallCommandMessage(
        service_name=target.service,
        handler_name=target.handler,
        key=target.key or "",
        parameter=parameter.encode(),
        invocation_id_notification_idx=int(ids.split("/")[0]),
        result_completion_id=int(ids.split("/")[1]),
    )
    if "key" in o:
        message.idempotency_key = o["key"]
    return message


def _send(a: Arguments, o: Options, names: Names) -> Message:
    number, path, parameter = a[:3]
    target = target_of(path)
    message = pb.OneWayCallCommandMessage(
        service_name=target.service,
        handler_name=target.handler,
        key=target.key or "",
        parameter=parameter.encode(),
        invoke_time=int(o.get("at", 0)),
        invocation_id_notification_idx=int(number),
    )
    if "key" in o:
        message.idempotency_key = o["key"]
    return message


def _signal(a: Arguments, o: Options, names: Names) -> Message:
    message = pb.SendSignalCommandMessage(target_invocation_id=names(a[0]))
    if a[1].isdigit():
        message.idx = int(a[1])
    else:
        message.name = a[1]
    if len(a) > 2:
        message.value.content = a[2].encode()
    else:
        message.void.SetInParent()
    return message


def _resolve(a: Arguments, o: Options, names: Names) -> Message:
    return pb.CompletePromiseCommandMessage(key=a[0], completion_value=_value(a[1]), result_completion_id=int(a[2]))


def _reject(a: Arguments, o: Options, names: Names) -> Message:
    failure = pb.Failure(code=500, message=a[1])
    return pb.CompletePromiseCommandMessage(key=a[0], completion_failure=failure, result_completion_id=int(a[2]))


def _suspend(a: Arguments, o: Options, names: Names) -> Message:
    """Build a Suspension: numbers are completions, ``s17`` is a signal, and ``nNAME`` is a named signal."""
    return pb.SuspensionMessage(
        waiting_completions=[int(word) for word in a if word.isdigit()],
        waiting_signals=[int(word[1:]) for word in a if word[0] == "s"],
        waiting_named_signals=[word[1:] for word in a if word[0] == "n"],
    )


def _attach(a: Arguments, o: Options, names: Names) -> Message:
    message = pb.AttachInvocationCommandMessage(result_completion_id=int(a[1]))
    _attach_target(message, a[0], o, names)
    return message


def _get_output(a: Arguments, o: Options, names: Names) -> Message:
    message = pb.GetInvocationOutputCommandMessage(result_completion_id=int(a[1]))
    _attach_target(message, a[0], o, names)
    return message


def _attach_target(
    message: pb.AttachInvocationCommandMessage | pb.GetInvocationOutputCommandMessage,
    who: str,
    o: Options,
    names: Names,
) -> None:
    """Set the target from an invocation's name, ``workflow/KEY``, or a path with an idempotency key in ``key=``."""
    if "key" in o:
        target = target_of(who)
        request = message.idempotent_request_target
        request.service_name, request.handler_name, request.idempotency_key = target.service, target.handler, o["key"]
        if target.key is not None:
            request.service_key = target.key
    elif "/" in who:
        message.workflow_target.workflow_name, message.workflow_target.workflow_key = who.split("/")
    else:
        message.invocation_id = names(who)


def _attributes(a: Arguments, o: Options, names: Names) -> Message:
    """Build SetAttributes from ``customer=c-7 amount=12``. A name without a value is removed."""
    return pb.SetAttributesCommandMessage(attributes=to_attributes({**dict.fromkeys(a), **o}))


def _use_scratch(a: Arguments, o: Options, names: Names) -> Message:
    """Build UseScratch for the folder that the named invocation would derive."""
    folder = folder_name(cluster_id=1, history=0, namespace=o.get("namespace", ""), invocation_id=names(a[0]), run="")
    return pb.UseScratchCommandMessage(folder=folder)


def _log(a: Arguments, o: Options, names: Names) -> Message:
    return ep.LogLines(lines=[ep.LogLine(level=20, logger="shop", text=text * int(o.get("times", 1))) for text in a])


Build = Callable[[Arguments, Options, Names], Message]
FRAMES: Mapping[str, tuple[int, Build]] = {
    "output": (M.OUTPUT, _output),
    "fail": (M.OUTPUT, _fail),
    "get": (
        M.GET_LAZY_STATE,
        lambda a, o, n: pb.GetLazyStateCommandMessage(key=a[0].encode(), result_completion_id=int(a[1])),
    ),
    "keys": (M.GET_LAZY_STATE_KEYS, lambda a, o, n: pb.GetLazyStateKeysCommandMessage(result_completion_id=int(a[0]))),
    "set": (M.SET_STATE, lambda a, o, n: pb.SetStateCommandMessage(key=a[0].encode(), value=_value(a[1]))),
    "clear": (M.CLEAR_STATE, lambda a, o, n: pb.ClearStateCommandMessage(key=a[0].encode())),
    "clear-all": (M.CLEAR_ALL_STATE, lambda a, o, n: pb.ClearAllStateCommandMessage()),
    "append": (
        M.APPEND_LIST,
        lambda a, o, n: pb.AppendListCommandMessage(key=a[0].encode(), items=[word.encode() for word in a[1:]]),
    ),
    "trim": (
        M.TRIM_LIST,
        lambda a, o, n: pb.TrimListCommandMessage(key=a[0].encode(), **{name: int(o[name]) for name in o}),
    ),
    "read-list": (
        M.READ_LIST,
        lambda a, o, n: pb.ReadListCommandMessage(
            key=a[0].encode(), result_completion_id=int(a[1]), **{name: int(o[name]) for name in o}
        ),
    ),
    "step-limit": (M.STEP_LIMIT, lambda a, o, n: ep.StepLimit(limit=a[0], step=int(a[1]))),
    "thread": (
        M.STEP_LIMIT,
        lambda a, o, n: ep.StepLimit(step=int(a[0]), thread_runs=True, has_outlasted_wait="outlasted" in a),
    ),
    "acquire": (
        M.ACQUIRE_PERMIT,
        lambda a, o, n: pb.AcquirePermitCommandMessage(
            name=a[0], result_completion_id=int(a[1]), timeout_ms=int(o["timeout"]) if "timeout" in o else None
        ),
    ),
    "release": (
        M.RELEASE_PERMIT,
        lambda a, o, n: pb.ReleasePermitCommandMessage(acquisition=int(a[0]), calls=map(int, a[1:])),
    ),
    "publish-event": (
        M.PUBLISH_EVENT,
        lambda a, o, n: pb.PublishEventCommandMessage(
            event=a[0], key=a[1], value=_value(a[2]), result_completion_id=int(a[3])
        ),
    ),
    "await-event": (
        M.AWAIT_EVENT,
        lambda a, o, n: pb.AwaitEventCommandMessage(
            event=a[0],
            key=a[1],
            result_completion_id=int(a[2]),
            cancels="cancels" in a,
            **{name: int(o[name]) for name in o},
        ),
    ),
    "withdraw-wait": (
        M.WITHDRAW_EVENT_WAIT,
        lambda a, o, n: pb.WithdrawEventWaitCommandMessage(event=a[0], key=a[1], wait=int(a[2])),
    ),
    "set-aside": (
        M.SET_ASIDE,
        lambda a, o, n: pb.SetAsideCommandMessage(name="".join(a), problem="?", **{name: int(o[name]) for name in o}),
    ),
    "eager": (M.GET_EAGER_STATE, _eager),
    "eager-keys": (
        M.GET_EAGER_STATE_KEYS,
        lambda a, o, n: pb.GetEagerStateKeysCommandMessage(value=pb.StateKeys(keys=[word.encode() for word in a])),
    ),
    "promise": (M.GET_PROMISE, lambda a, o, n: pb.GetPromiseCommandMessage(key=a[0], result_completion_id=int(a[1]))),
    "peek": (M.PEEK_PROMISE, lambda a, o, n: pb.PeekPromiseCommandMessage(key=a[0], result_completion_id=int(a[1]))),
    "resolve": (M.COMPLETE_PROMISE, _resolve),
    "reject": (M.COMPLETE_PROMISE, _reject),
    "sleep": (M.SLEEP, lambda a, o, n: pb.SleepCommandMessage(wake_up_time=int(a[0]), result_completion_id=int(a[1]))),
    "call": (M.CALL, _call),
    "send": (M.ONE_WAY_CALL, _send),
    "signal": (M.SEND_SIGNAL, _signal),
    "run": (M.RUN, lambda a, o, n: pb.RunCommandMessage(result_completion_id=int(a[0]), name=a[1] if a[1:] else "")),
    "propose": (
        M.PROPOSE_RUN_COMPLETION,
        lambda a, o, n: pb.ProposeRunCompletionMessage(result_completion_id=int(a[0]), value=a[1].encode()),
    ),
    "propose-failure": (
        M.PROPOSE_RUN_COMPLETION,
        lambda a, o, n: pb.ProposeRunCompletionMessage(
            result_completion_id=int(a[0]), failure=pb.Failure(code=int(a[1]), message=a[2])
        ),
    ),
    "attach": (M.ATTACH_INVOCATION, _attach),
    "get-output": (M.GET_INVOCATION_OUTPUT, _get_output),
    "complete": (
        M.COMPLETE_AWAKEABLE,
        lambda a, o, n: pb.CompleteAwakeableCommandMessage(awakeable_id=n(a[0]), value=_value(a[1])),
    ),
    "answer": (
        M.ANSWER_UPDATE,
        lambda a, o, n: pb.AnswerUpdateCommandMessage(update_id=decode_invocation_id(n(a[0])), value=_value(a[1])),
    ),
    "signal-workflow": (
        M.SIGNAL_WORKFLOW,
        lambda a, o, n: pb.SignalWorkflowCommandMessage(
            service_name=a[0], key=a[1], name=a[2], value=_value(a[3]), result_completion_id=int(a[4])
        ),
    ),
    "attributes": (M.SET_ATTRIBUTES, _attributes),
    "use-scratch": (M.USE_SCRATCH, _use_scratch),
    "log": (M.LOG, _log),
    "start": (M.STEP_START, lambda a, o, n: ep.StepStart(step=int(a[0]), token=int(a[1]))),
    "progress": (M.STEP_PROGRESS, lambda a, o, n: ep.StepProgress(step=int(a[0]), value=a[1].encode())),
    "suspend": (M.SUSPENSION, _suspend),
    "end": (M.END, lambda a, o, n: pb.EndMessage()),
}


def show_frame(raw: bytes) -> str:
    code, _, _ = HEADER.unpack_from(raw)
    kind = pb.Notification if is_notification(code) else COMMAND_MESSAGES[code]
    message = kind.FromString(raw[HEADER_BYTES:])
    if code == M.ANSWER_UPDATE:
        message.update_id = encode_invocation_id(message.update_id).encode()
    elif code == M.SIGNAL and message.HasField("update"):
        message.update.id = encode_invocation_id(message.update.id).encode()
    text = text_format.MessageToString(message, as_one_line=True)
    return f"{M(code).name} {text}".rstrip()
