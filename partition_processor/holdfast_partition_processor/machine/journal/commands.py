"""What each command of a handler does when it is appended to its journal.

The journal gets the command unmodified, then its effect is carried out. What is known at once completes it in the same
step, all else comes later as a notification: the result of a call, of a sleep, of a promise.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, TypeAlias

from google.protobuf.message import Message

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.machine.invocation.queries import callee_notification
from holdfast_partition_processor.machine.invocation.update import InvocationUpdate
from holdfast_partition_processor.machine.journal import large_reads as large_reads
from holdfast_partition_processor.machine.journal.notification import completion, completion_key, failure_of
from holdfast_partition_processor.machine.journal.validation import CallMessage, attached_id, awakeable, invocation_id
from holdfast_partition_processor.machine.objects.state_expiry import store_for
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.command import (
    FIRST_FORMAT,
    Attach,
    Cancel,
    Failure,
    HandlerType,
    Invoke,
    InvokedBy,
    NotifySignal,
    ResolvedCall,
    ResponseSink,
    StoredFrame,
)
from holdfast_partition_processor.model.frame_body import InvalidFrame
from holdfast_partition_processor.model.ids import (
    PARTITION_KEY_BYTES,
    colocate_with_limit,
    derived_fresh_id,
    invocation_id_of,
)
from holdfast_partition_processor.model.scope import within
from holdfast_partition_processor.model.tables import Promise, TimerKind
from holdfast_partition_processor.model.trace import TRACEPARENT, TRACESTATE
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.framing import SIGNAL_CANCEL, completion_of, value_prefix
from holdfast_proto.framing import MessageType as M

NEAR_MAX = 16
"""The first services that a handler calls run in its own partition, which costs least. One that calls many may want
them to run at the same time: the others are spread over all."""
CALLS = frozenset({int(M.CALL), int(M.ONE_WAY_CALL)})
PROMISE_COMPLETED = Failure(409, "the promise was already completed")
_PENDING = Promise()
_RUN_COMPLETION = int(M.RUN_COMPLETION)


def apply_command(context: ApplyContext, update: InvocationUpdate, frame: StoredFrame, message: Any) -> None:
    """``message`` is what ``frame`` says, valid. Raises InvalidFrame, and then nothing of it is stored."""
    if frame.type in CALLS:
        resolved = _check_call(context, update, message, frame.resolved)
        update.append_command(context, frame.type, frame.body)
        _call(context, update, message, resolved)
        return
    update.append_command(context, frame.type, frame.body)
    effect = _EFFECTS.get(frame.type)
    if effect is not None:
        effect(context, update, message)


def _complete(
    context: ApplyContext,
    update: InvocationUpdate,
    code: int,
    message: Any,
    value: bytes | None = None,
    failure: Failure | None = None,
) -> None:
    number = message.result_completion_id
    update.complete(context, completion_of(code), number, completion(number, value, failure))


def _sink(update: InvocationUpdate, code: int, message: Any) -> ResponseSink:
    """Where the result of this command goes."""
    return ResponseSink(update.id, message.result_completion_id, completion_of(code), update.row.incarnation)


# ------------------------------------------------------------ results, sleeps


def _output(context: ApplyContext, update: InvocationUpdate, message: pb.OutputCommandMessage) -> None:
    """It counts once the attempt ends with End; until then a later Output replaces it."""
    update.output = message
    update.output_index = update.length - 1


def apply_proposal(context: ApplyContext, update: InvocationUpdate, proposal: pb.ProposeRunCompletionMessage) -> None:
    """The outcome of a durable step. The proposal itself is not stored, it becomes the step's completion; when a step
    ran twice, the first outcome that is stored counts."""
    number = proposal.result_completion_id
    if proposal.HasField("failure"):
        outcome = pb.Notification(completion_id=number, failure=proposal.failure).SerializeToString()
    else:
        outcome = completion(number, proposal.value, None)
    update.complete(context, _RUN_COMPLETION, number, outcome)


def sleep(context: ApplyContext, update: InvocationUpdate, message: pb.SleepCommandMessage) -> None:
    """A timer that outlives every process completes it, see `lifecycle.apply_timer_fired`."""
    number = message.result_completion_id
    if message.wake_up_time <= context.now_ms:
        update.complete(context, M.SLEEP_COMPLETION, number, completion(number, None, None))
        return
    update.sleeps += 1
    context.set_timer(message.wake_up_time, t.timer(TimerKind.SLEEP, update.id, number))


# ------------------------------------------------------------ state: in force at once, whatever becomes of the handler


def _state(context: ApplyContext, update: InvocationUpdate, name: bytes) -> bytes | None:
    return t.state_value(context.storage.get(t.STATE, update.object, name), context.now_ms)


def _get_state(context: ApplyContext, update: InvocationUpdate, message: pb.GetLazyStateCommandMessage) -> None:
    command, value = update.length - 1, _state(context, update, message.key)
    _complete(context, update, M.GET_LAZY_STATE, message, value)
    if value is not None and update.length > command + 1:
        large_reads.note(context, update, value, command)


def _have_state(context: ApplyContext, update: InvocationUpdate, message: pb.GetEagerStateCommandMessage) -> None:
    large_reads.note(context, update, message.value.content, update.length - 1)


def _get_state_keys(
    context: ApplyContext, update: InvocationUpdate, message: pb.GetLazyStateKeysCommandMessage
) -> None:
    number = message.result_completion_id
    rows = context.storage.scan(t.STATE, update.object)
    names = pb.StateKeys(keys=[name for name, row in rows if t.state_value(row, context.now_ms) is not None])
    found = pb.Notification(completion_id=number, state_keys=names).SerializeToString()
    update.complete(context, M.GET_LAZY_STATE_KEYS_COMPLETION, number, found)


def _set_state(context: ApplyContext, update: InvocationUpdate, message: pb.SetStateCommandMessage) -> None:
    if message.kept_ms:
        store_for(context, update.object, message.key, message.value.content, message.kept_ms)
    else:
        context.storage.put(t.STATE, update.object, message.key, message.value.content)


def _clear_state(context: ApplyContext, update: InvocationUpdate, message: pb.ClearStateCommandMessage) -> None:
    context.storage.delete(t.STATE, update.object, message.key)


def _clear_all_state(context: ApplyContext, update: InvocationUpdate, message: Message) -> None:
    context.storage.delete_group(t.STATE, update.object)


# ------------------------------------------------------------ promises of a workflow key: pending until completed, once


def _promise(context: ApplyContext, update: InvocationUpdate, name: str) -> tuple[Promise, bool]:
    """The row, and whether it is completed."""
    promise = context.storage.get(t.PROMISES, update.object, name.encode()) or _PENDING
    return promise, promise.value is not None or promise.failure is not None


def _get_promise(context: ApplyContext, update: InvocationUpdate, message: pb.GetPromiseCommandMessage) -> None:
    promise, is_completed = _promise(context, update, message.key)
    if is_completed:
        _complete(context, update, M.GET_PROMISE, message, promise.value, promise.failure)
    else:
        waiting = Promise(waiting=(*promise.waiting, _sink(update, M.GET_PROMISE, message)))
        context.storage.put(t.PROMISES, update.object, message.key.encode(), waiting)


def _peek_promise(context: ApplyContext, update: InvocationUpdate, message: pb.PeekPromiseCommandMessage) -> None:
    promise, _ = _promise(context, update, message.key)
    _complete(context, update, M.PEEK_PROMISE, message, promise.value, promise.failure)


def _complete_promise(
    context: ApplyContext, update: InvocationUpdate, message: pb.CompletePromiseCommandMessage
) -> None:
    promise, is_completed = _promise(context, update, message.key)
    if is_completed:
        _complete(context, update, M.COMPLETE_PROMISE, message, failure=PROMISE_COMPLETED)
        return
    if message.WhichOneof("completion") == "completion_failure":
        completed = Promise(failure=failure_of(message.completion_failure))
    else:
        completed = Promise(value=message.completion_value.content)
    context.storage.put(t.PROMISES, update.object, message.key.encode(), completed)
    for sink in promise.waiting:
        context.respond(sink, completed.value, completed.failure)
    _complete(context, update, M.COMPLETE_PROMISE, message)


# ------------------------------------------------------------ calls: the callee's id is made here, and told at once


def _check_call(
    context: ApplyContext, update: InvocationUpdate, message: CallMessage, resolved: ResolvedCall | None
) -> ResolvedCall:
    """What the leader looked up. Raises InvalidFrame when it did not, or when the call can't be made."""
    name = "Call" if isinstance(message, pb.CallCommandMessage) else "OneWayCall"
    number = message.invocation_id_notification_idx
    if update.is_completed(context, number):
        raise InvalidFrame(f"{name}: completion id {number} belongs to an earlier command")
    if resolved is None:
        raise InvalidFrame(f"{name}: {message.service_name}/{message.handler_name} was not resolved")
    needless = resolved.target.type is HandlerType.WORKFLOW_RUN and message.HasField("idempotency_key")
    if needless and not update.row.protocol:  # SDKs of Restate may send one, which says nothing
        raise InvalidFrame(f"{name}: a workflow runs once per key, a call to it takes no idempotency key")
    return resolved


def _call(context: ApplyContext, update: InvocationUpdate, message: CallMessage, resolved: ResolvedCall) -> None:
    number = message.invocation_id_notification_idx
    fresh = derived_fresh_id(update.id, number, update.row.incarnation)
    if context.format > FIRST_FORMAT and number <= NEAR_MAX:
        fresh = update.id[:PARTITION_KEY_BYTES] + fresh[PARTITION_KEY_BYTES:]
    fresh = colocate_with_limit(fresh, resolved.flow)
    callee = invocation_id_of(resolved.target, _idempotency_key(message, resolved), fresh)
    told = callee_notification(number, callee)
    update.notify(context, completion_key(number), M.CALL_INVOCATION_ID_COMPLETION, told)
    call(context, update, callee, message, resolved)


def call(
    context: ApplyContext, update: InvocationUpdate, callee: bytes, message: CallMessage, resolved: ResolvedCall
) -> None:
    """``callee`` is the id by which the caller knows it."""
    value, headers = message.parameter, message.headers[:]
    if resolved.trace:  # whatever its SDK says of it: the node has the whole trace
        headers = [header for header in headers if header.key not in (TRACEPARENT, TRACESTATE)]
    said = pb.InputCommandMessage(headers=headers).SerializeToString() if headers else b""
    context.send(
        Invoke(
            id=callee,
            target=resolved.target,
            input=resolved.trace + said + value_prefix(len(value)) + value,
            by=InvokedBy.SERVICE,
            by_id=update.id,
            sink=_sink(update, M.CALL, message) if isinstance(message, pb.CallCommandMessage) else None,
            idempotency_key=_idempotency_key(message, resolved),
            execute_at_ms=message.invoke_time if isinstance(message, pb.OneWayCallCommandMessage) else 0,
            completion_retention_ms=resolved.completion_retention_ms,
            journal_retention_ms=resolved.journal_retention_ms,
            flow=resolved.flow,
        )
    )


def _idempotency_key(message: CallMessage, resolved: ResolvedCall) -> str | None:
    if resolved.target.type is HandlerType.WORKFLOW_RUN or not message.HasField("idempotency_key"):
        return None
    return within(message.scope, message.idempotency_key)


def attach(context: ApplyContext, update: InvocationUpdate, message: pb.AttachInvocationCommandMessage) -> None:
    target = attached_id("AttachInvocation", message)
    context.send(Attach(target, _sink(update, M.ATTACH_INVOCATION, message), wait=True))


def _get_output(context: ApplyContext, update: InvocationUpdate, message: pb.GetInvocationOutputCommandMessage) -> None:
    """Void if there is none yet. SDKs of Restate want to hear when there is no such invocation."""
    target = attached_id("GetInvocationOutput", message)
    sink = _sink(update, M.GET_INVOCATION_OUTPUT, message)
    context.send(Attach(target, sink, wait=False, must_exist=update.row.protocol > 0))


# ------------------------------------------------------------ signals


def _send_signal(context: ApplyContext, update: InvocationUpdate, message: pb.SendSignalCommandMessage) -> None:
    target = invocation_id("SendSignal", message.target_invocation_id)
    notification = pb.Notification()
    if message.WhichOneof("signal_id") == "name":
        notification.signal_name = message.name
    elif message.idx == SIGNAL_CANCEL:
        context.send(Cancel(target))
        return
    else:
        notification.signal_id = message.idx
    match message.WhichOneof("result"):
        case "value":
            notification.value.CopyFrom(message.value)
        case "failure":
            notification.failure.CopyFrom(message.failure)
        case _:
            notification.void.SetInParent()
    context.send(NotifySignal(target, notification.SerializeToString()))


def _complete_awakeable(
    context: ApplyContext, update: InvocationUpdate, message: pb.CompleteAwakeableCommandMessage
) -> None:
    target, signal = awakeable("CompleteAwakeable", message.awakeable_id)
    if message.WhichOneof("result") == "failure":
        notification = pb.Notification(signal_id=signal, failure=message.failure)
    else:
        notification = pb.Notification(signal_id=signal, value=message.value)
    context.send(NotifySignal(target, notification.SerializeToString()))


Effect: TypeAlias = Callable[[ApplyContext, InvocationUpdate, Any], None]

_EFFECTS: Mapping[int, Effect] = {
    M.OUTPUT: _output,
    M.GET_LAZY_STATE: _get_state,
    M.GET_EAGER_STATE: _have_state,
    M.SET_STATE: _set_state,
    M.CLEAR_STATE: _clear_state,
    M.CLEAR_ALL_STATE: _clear_all_state,
    M.GET_LAZY_STATE_KEYS: _get_state_keys,
    M.GET_PROMISE: _get_promise,
    M.PEEK_PROMISE: _peek_promise,
    M.COMPLETE_PROMISE: _complete_promise,
    M.SLEEP: sleep,
    M.SEND_SIGNAL: _send_signal,
    M.ATTACH_INVOCATION: attach,
    M.GET_INVOCATION_OUTPUT: _get_output,
    M.COMPLETE_AWAKEABLE: _complete_awakeable,
}
"""Those that are not here are calls, or kept for replay only, as a step that begins."""
