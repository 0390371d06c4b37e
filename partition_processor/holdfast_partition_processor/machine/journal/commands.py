"""Applies the journal commands that a handler sends: state, promises, sleeps, calls, signals and its output.

A command is appended to the journal unmodified, and then carried out. If its result is known, it is completed
immediately. The results of calls, sleeps and pending promises arrive later as notifications.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, TypeAlias

from google.protobuf.message import Message
from msgspec.structs import replace

from holdfast_partition_processor.catalog.catalog import SHOWN_CHARACTERS_MAX
from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.machine.ending import cleanup
from holdfast_partition_processor.machine.events import waits
from holdfast_partition_processor.machine.invocation import (
    access,
    dropped_calls,
    owners,
    references,
    set_aside,
    step_failures,
    workflow_updates,
)
from holdfast_partition_processor.machine.invocation.queries import callee_notification
from holdfast_partition_processor.machine.invocation.update import InvocationUpdate
from holdfast_partition_processor.machine.journal import invalid_commands, large_reads, list_reads, step_records
from holdfast_partition_processor.machine.journal.marks import Mark
from holdfast_partition_processor.machine.journal.notification import completion, failure_of
from holdfast_partition_processor.machine.journal.plain_commands import Output, StateWrite
from holdfast_partition_processor.machine.journal.step_results import StepResult
from holdfast_partition_processor.machine.journal.validation import (
    CallMessage,
    attached_id,
    awakeable,
    check_start,
    invocation_id,
)
from holdfast_partition_processor.machine.limits import hold_release, holds, step_permits
from holdfast_partition_processor.machine.objects import lists, promises
from holdfast_partition_processor.machine.objects.state_expiry import store_with_ttl
from holdfast_partition_processor.machine.retention import key_expiry, scratch
from holdfast_partition_processor.machine.stand_ins import messages as stand_ins
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.cluster.release import (
    COMPARED_CALLS_FORMAT,
    DECLARATIONS_FORMAT,
    NAMESPACES_FORMAT,
    OVERSIZED_RESULTS_FORMAT,
    READINGS_FORMAT,
    SHARED_WORK_FORMAT,
    SPREAD_CALLS_FORMAT,
    STAND_INS_FORMAT,
)
from holdfast_partition_processor.model.command import (
    Attach,
    Cancel,
    CancelReason,
    Failure,
    HandlerType,
    Invoke,
    InvokedBy,
    NotifySignal,
    RefuseCall,
    ResolvedCall,
    ResponseSink,
    StoredFrame,
    Target,
)
from holdfast_partition_processor.model.features.scope import within
from holdfast_partition_processor.model.features.stand_in import MessageKind, Phase, StandIn
from holdfast_partition_processor.model.frame_body import InvalidFrame
from holdfast_partition_processor.model.ids import (
    NO_CALLEE,
    colocate_with_limit,
    idempotency_key_from,
    invocation_id_of,
    workflow_id,
)
from holdfast_partition_processor.model.limits.flow import Flow
from holdfast_partition_processor.model.operations.failed_work import DEFAULT_RETENTION_MS
from holdfast_partition_processor.model.tables import Promise, TimerKind
from holdfast_partition_processor.model.telemetry.trace import TRACEPARENT, TRACESTATE
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.features.events import SEAL_CHARACTERS_MAX
from holdfast_proto.features.workflow_messages import split_start
from holdfast_proto.journal.framing import FRAME_BYTES_MAX, SIGNAL_CANCEL, completion_of, value_prefix
from holdfast_proto.journal.framing import MessageType as M
from holdfast_proto.names.namespaces import SEPARATOR, qualify, reference_to, resolve_reference
from holdfast_proto.values.bodies import DIGEST_BYTES, digest_of
from holdfast_proto.values.readings import shape_field

_CALLEE_COMPLETION, _CALL_COMPLETION = int(M.CALL_INVOCATION_ID_COMPLETION), int(M.CALL_COMPLETION)
_WORKFLOW_RUN, _BY_SERVICE = HandlerType.WORKFLOW_RUN, InvokedBy.SERVICE  # Enum members are slow to read.
_IS_INHERITED = Mark(pb.IssuedAt(is_inherited=True))
_IS_DISCARDED = Mark(pb.IssuedAt(is_discarded=True))


def _complete(
    context: ApplyContext,
    update: InvocationUpdate,
    code: int,
    message: Any,
    value: bytes | None = None,
    failure: Failure | None = None,
    declaration: str = "",
) -> None:
    """Append the completion of the command ``message``, whose message type is ``code``."""
    number = message.result_completion_id
    update.complete(context, completion_of(code), number, completion(number, value, failure, declaration))


def _sink(update: InvocationUpdate, code: int, message: Any) -> ResponseSink:
    """Return the sink that delivers this command's result to the journal."""
    return ResponseSink(update.id, message.result_completion_id, completion_of(code), update.row.incarnation)


# ------------------------------------------------------------ results, sleeps


def _output(context: ApplyContext, update: InvocationUpdate, output: Output) -> None:
    """Record the result. It takes effect with the End frame; until then a later Output replaces it."""
    update.output = output
    update.output_index = update.length - 1


def apply_proposal(context: ApplyContext, update: InvocationUpdate, frame: StoredFrame, result: StepResult) -> None:
    """Store a step's proposed result as its completion, and forget what the running step has held and recorded.

    If the step ran twice, the first stored result counts."""
    number = result.step
    update.complete_with_frame(context, number, result.frame)
    if update.steps:
        step_permits.release(context, update, number)
    if update.row.extras is not None and update.row.extras.holds:
        hold_release.step_ended(context, update, number)
    if update.row.failed_steps:
        step_failures.forget(context, update, number)
    if update.row.has_step_records:
        step_records.forget(context, update, number)


def sleep(context: ApplyContext, update: InvocationUpdate, message: pb.SleepCommandMessage) -> None:
    """Set a durable timer that completes the sleep; see `timers.apply_timer_fired`."""
    number, wake_up_ms = message.result_completion_id, message.wake_up_time
    if wake_up_ms <= context.now_ms:
        update.complete(context, M.SLEEP_COMPLETION, number, completion(number, value=None, failure=None))
        return
    update.sleeps += 1
    context.set_timer(wake_up_ms, t.timer(TimerKind.SLEEP, update.id, number))


# ------------------------------------------------------------ state: writes take effect even if the handler fails


def _state(context: ApplyContext, update: InvocationUpdate, name: bytes) -> bytes | None:
    return t.state_value(context.storage.get(t.STATE, update.object, name), context.now_ms)


def _get_state(context: ApplyContext, update: InvocationUpdate, message: pb.GetLazyStateCommandMessage) -> None:
    command, size, value = update.length - 1, update.journal_bytes, _state(context, update, message.key)
    _complete(context, update, M.GET_LAZY_STATE, message, value)
    if value is not None and update.journal_bytes > size + len(value):  # The journal has got the value.
        large_reads.record(context, update, value, command)


def _get_eager_state(context: ApplyContext, update: InvocationUpdate, value: bytes) -> None:
    large_reads.record(context, update, value, update.length - 1)


def _get_state_keys(
    context: ApplyContext, update: InvocationUpdate, message: pb.GetLazyStateKeysCommandMessage
) -> None:
    number = message.result_completion_id
    names, size = list[bytes](), 0
    for name, row in context.storage.scan(t.STATE, update.object):
        if t.state_value(row, context.now_ms) is not None:
            names.append(name)
            size += len(name)
            if size > FRAME_BYTES_MAX and context.format >= OVERSIZED_RESULTS_FORMAT:
                break  # These suffice for the completion to become a failure.
    found = pb.Notification(completion_id=number, state_keys=pb.StateKeys(keys=names)).SerializeToString()
    update.complete(context, M.GET_LAZY_STATE_KEYS_COMPLETION, number, found)


def _set_state(context: ApplyContext, update: InvocationUpdate, write: StateWrite) -> None:
    if write.kept_ms:
        store_with_ttl(context, update.object, write.key, write.value, write.kept_ms)
    else:
        context.storage.put(t.STATE, update.object, write.key, write.value)


def _clear_state(context: ApplyContext, update: InvocationUpdate, message: pb.ClearStateCommandMessage) -> None:
    context.storage.delete(t.STATE, update.object, message.key)


def _clear_all_state(context: ApplyContext, update: InvocationUpdate, message: Message) -> None:
    context.storage.delete_group(t.STATE, update.object)
    lists.clear_all(context.storage, update.object)


def _append_list(context: ApplyContext, update: InvocationUpdate, message: pb.AppendListCommandMessage) -> None:
    lists.append(context.storage, update.object, message.key, message.items[:], context.index)


def _trim_list(context: ApplyContext, update: InvocationUpdate, message: pb.TrimListCommandMessage) -> None:
    keep = message.keep if message.HasField("keep") else None
    lists.trim(context.storage, update.object, message.key, drop=message.drop, keep=keep)


# ------------------------------------------------------------ promises of a workflow key: each is completed once


def _get_promise(context: ApplyContext, update: InvocationUpdate, message: pb.GetPromiseCommandMessage) -> None:
    set_aside.note_promise_read(context, update, message.result_completion_id)
    promise = promises.read(context, update, message.key)
    if promises.is_completed(promise):
        promises.note_waiter(context, update, message.key, promise)
        _complete(context, update, M.GET_PROMISE, message, promise.value, promise.failure, promise.declaration)
    else:
        promises.subscribe(context, update, message.key, promise, _sink(update, M.GET_PROMISE, message))


def _peek_promise(context: ApplyContext, update: InvocationUpdate, message: pb.PeekPromiseCommandMessage) -> None:
    set_aside.note_promise_read(context, update, message.result_completion_id)
    promise = promises.read(context, update, message.key)
    _complete(context, update, M.PEEK_PROMISE, message, promise.value, promise.failure, promise.declaration)


def complete_promise(
    context: ApplyContext, update: InvocationUpdate, frame: StoredFrame, message: pb.CompletePromiseCommandMessage
) -> None:
    """Append a CompletePromise command to the journal, and carry it out."""
    update.append_command(context, frame.type, frame.body)
    if message.WhichOneof("completion") == "completion_failure":
        result = Promise(failure=failure_of(message.completion_failure))
    else:
        value = message.completion_value
        result = Promise(value=value.content, declaration=context.declaration_to_store(value.declaration))
    retention_ms = None if frame.resolved is None else frame.resolved.completion_retention_ms
    refusal = promises.complete(context, update, message.key, result, retention_ms)
    _complete(context, update, M.COMPLETE_PROMISE, message, failure=refusal)


# ------------------------------------------------------------ calls: the caller receives the callee's id immediately


def apply_call(context: ApplyContext, update: InvocationUpdate, frame: StoredFrame, message: CallMessage) -> None:
    """Append a call and its callee's id to the journal, and send the call. On InvalidFrame, nothing is stored."""
    number, resolved = message.invocation_id_notification_idx, frame.resolved
    if update.is_completed(context, number):
        raise _invalid_call(message, f"completion id {number} belongs to an earlier command")
    if resolved is None:
        raise _invalid_call(message, f"{message.service_name}/{message.handler_name} was not resolved")
    target = resolved.target
    if resolved.refusal is None and (SEPARATOR in target.service or SEPARATOR in update.row.target.service):
        kind = MessageKind.CALL if isinstance(message, pb.CallCommandMessage) else MessageKind.SEND
        stand_in = StandIn(kind, shape=resolved.shape, is_restate=not update.row.uses_own_sdk)
        resolved = _if_exported(context, update, resolved, stand_in)
        target = resolved.target
    if resolved.start is not None:
        check_start("Call", message.headers)
    has_needless_key = target.type is _WORKFLOW_RUN and message.HasField("idempotency_key")
    if has_needless_key and update.row.uses_own_sdk:  # Restate's SDKs may send one, which is ignored.
        raise _invalid_call(message, "a workflow runs once per key, a call to it takes no idempotency key")
    if resolved.flow is not None and resolved.flow.held and not holds.has_permits(update.row, resolved.flow.held):
        raise _invalid_call(message, "it is made under a permit that the invocation does not hold")
    update.append_command(context, frame.type, frame.body)
    fresh = references.next_fresh_id(context, update, target, number, message.task)
    refusal = resolved.refusal
    if resolved.flow is not None and resolved.stand_in is None and refusal is None:
        fresh = colocate_with_limit(fresh, resolved.flow, only_tight=context.format >= SPREAD_CALLS_FORMAT)
        refusal = holds.refusal_of_call(target, resolved.flow) if resolved.flow.held else None
    if refusal is not None and isinstance(message, pb.CallCommandMessage):
        update.complete(context, _CALLEE_COMPLETION, number, callee_notification(number, NO_CALLEE))
        _complete(context, update, M.CALL, message, failure=refusal)
        return
    if resolved.refusal is not None:
        failed = _invalid_send(context, update, message, fresh)
        update.complete(context, _CALLEE_COMPLETION, number, callee_notification(number, failed.id))
        context.send(RefuseCall(failed.id, failed, resolved.refusal))
        return
    callee = invocation_id_of(target, _idempotency_key(update, message, resolved), fresh)
    update.complete(context, _CALLEE_COMPLETION, number, callee_notification(number, callee))
    if cleanup.is_cleanup(context, update.row, frame.body):
        resolved = cleanup.as_cleanup(resolved, message.headers)
    call(context, update, callee, message, resolved)


def _if_exported(
    context: ApplyContext, caller: InvocationUpdate, call: ResolvedCall, stand_in: StandIn
) -> ResolvedCall:
    """Return the call if the caller's namespace may use its handler, and the run that it starts; else a stand-in's."""
    namespace, target = caller.row.target.namespace, call.target
    used = (each.target for each in (call, call.start) if each is not None)
    if call.stand_in is not None or all(access.may_call(context, namespace, each) for each in used):
        return call
    if context.format < STAND_INS_FORMAT:
        raise InvalidFrame(f"{reference_to(namespace, target.service)} is not exported to this namespace")
    provisional = Target.provisional(target.service, target.handler, target.key)
    return replace(call, target=provisional, start=None, shape="", stand_in=stand_in)


def _invalid_send(context: ApplyContext, caller: InvocationUpdate, message: CallMessage, fresh: bytes) -> Invoke:
    """Return the call under which a send is listed as failed. Its names may have any length, so they are truncated."""
    service, handler = message.service_name[:SHOWN_CHARACTERS_MAX], message.handler_name[:SHOWN_CHARACTERS_MAX]
    key = message.key[:SHOWN_CHARACTERS_MAX] or None
    target = Target.provisional(qualify(caller.row.target.namespace, service), handler, key)
    entry = pb.InputCommandMessage(headers=message.headers, value=pb.Value(content=message.parameter))
    return Invoke(
        id=invocation_id_of(target, None, fresh),
        target=target,
        input=entry.SerializeToString(),
        by=_BY_SERVICE,
        by_id=caller.id,
        journal_retention_ms=DEFAULT_RETENTION_MS,
        caller=caller.row.target.service,
        started_for=owners.passed_on(context, caller.row),
        stand_in=StandIn(MessageKind.SEND, Phase.INVALID),
    )


def _invalid_call(message: CallMessage, problem: str) -> InvalidFrame:
    return InvalidFrame(f"{'Call' if isinstance(message, pb.CallCommandMessage) else 'OneWayCall'}: {problem}")


def call(
    context: ApplyContext,
    update: InvocationUpdate,
    callee: bytes,
    message: CallMessage,
    resolved: ResolvedCall,
    is_repeated: bool = False,
) -> None:
    """Send the `Invoke` for a call. ``callee`` is the id that the caller's journal has for it."""
    value, headers = message.parameter, message.headers[:]
    if resolved.trace:  # The node's trace context replaces the one from the SDK.
        headers = [header for header in headers if header.key not in (TRACEPARENT, TRACESTATE)]
    encoded_headers = pb.InputCommandMessage(headers=headers).SerializeToString() if headers else b""
    description, key = _description(context, resolved), _idempotency_key(update, message, resolved)
    if key is not None and context.format >= COMPARED_CALLS_FORMAT:
        # Restate's SDKs send no digest. Their JSON counts as it is written, like that of an HTTP request.
        digest = message.sorted_digest[:DIGEST_BYTES] if update.row.uses_own_sdk else digest_of(value)
        description += pb.InputCommandMessage(sorted_digest=digest).SerializeToString()
    if isinstance(message, pb.CallCommandMessage):
        sink = ResponseSink(update.id, message.result_completion_id, _CALL_COMPLETION, update.row.incarnation)
        execute_at_ms = 0
    else:
        sink, execute_at_ms = None, message.invoke_time
    command = Invoke(
        id=callee,
        target=resolved.target,
        input=resolved.trace + encoded_headers + description + value_prefix(len(value)) + value,
        by=_BY_SERVICE,
        by_id=update.id,
        sink=sink,
        idempotency_key=key,
        execute_at_ms=execute_at_ms,
        completion_retention_ms=resolved.completion_retention_ms,
        journal_retention_ms=resolved.journal_retention_ms,
        flow=resolved.flow,
        is_repeated=is_repeated,
        deployment=resolved.deployment,
        reruns_failed=resolved.reruns_failed,
        caller=update.row.target.service if context.format >= NAMESPACES_FORMAT else "",
        started_for=owners.passed_on(context, update.row),
        scratch=scratch.passed_on(update.row, resolved.target),
    )
    if command.idempotency_key is not None or resolved.target.type is _WORKFLOW_RUN:
        key_expiry.note_call(context, update, callee, resolved.completion_retention_ms)
    if update.row.resets:
        command = dropped_calls.take(context, update, command)
    if resolved.start is not None:
        command = replace(command, start=_start(context, update, resolved, headers))
    if resolved.stand_in is not None:
        stand_in = replace(resolved.stand_in, stamp=context.stamp())
        command = stand_ins.for_call(update.row.target.namespace, command, stand_in)
    context.send(command)


def _start(
    context: ApplyContext, caller: InvocationUpdate, resolved: ResolvedCall, headers: Sequence[pb.Header]
) -> Invoke:
    """Return the call of the run that an update or a signal with these headers starts."""
    run = resolved.start
    assert run is not None, "the message starts a run"
    if context.format < READINGS_FORMAT:
        run = replace(run, shape="")
    if context.format < DECLARATIONS_FORMAT:
        run = replace(run, declared=b"")
    origin = _from_handler(context, caller, Invoke(b"", run.target, b""), run.target)
    return start_of(origin, run, resolved.trace, headers)


def _from_handler(context: ApplyContext, caller: InvocationUpdate, call: Invoke, target: Target) -> Invoke:
    """Return ``call`` with the fields that describe its sender."""
    return replace(
        call,
        by=_BY_SERVICE,
        by_id=caller.id,
        caller=caller.row.target.service,
        started_for=owners.passed_on(context, caller.row),
        scratch=scratch.passed_on(caller.row, target),
    )


def start_of(origin: Invoke, run: ResolvedCall, trace: bytes, headers: Sequence[pb.Header]) -> Invoke:
    """Return the call of ``run`` with the input in ``headers``, from the sender of ``origin``."""
    passed, body = split_start(headers)  # They have passed `check_start`.
    entry = pb.InputCommandMessage(headers=passed, value=pb.Value(content=body)).SerializeToString()
    return Invoke(
        id=invocation_id_of(run.target, None, b""),
        target=run.target,
        input=trace + entry + shape_field(run.shape) + run.declared,
        by=origin.by,
        by_id=origin.by_id,
        completion_retention_ms=run.completion_retention_ms,
        journal_retention_ms=run.journal_retention_ms,
        flow=run.flow,
        caller=origin.caller,
        started_for=origin.started_for,
        scratch=origin.scratch,
    )


def _description(context: ApplyContext, resolved: ResolvedCall) -> bytes:
    """Return the encoded fields that say what the callee's input was written for."""
    if context.format >= DECLARATIONS_FORMAT:
        return shape_field(resolved.shape) + resolved.declared
    return shape_field(resolved.shape) if context.format >= READINGS_FORMAT else b""


def _idempotency_key(caller: InvocationUpdate, message: CallMessage, resolved: ResolvedCall) -> str | None:
    if resolved.target.type is _WORKFLOW_RUN or not message.HasField("idempotency_key"):
        return None
    key = idempotency_key_from(caller.row.target.namespace, resolved.target.service, message.idempotency_key)
    return within(message.scope, key)


def attach(
    context: ApplyContext,
    update: InvocationUpdate,
    message: pb.AttachInvocationCommandMessage,
    follows_reset: bool = False,
) -> None:
    """Request the result of another invocation, which is delivered to the journal when that one completes."""
    try:
        target = attached_id("AttachInvocation", message, update.row.target.namespace)
    except InvalidFrame as error:  # A reset has taken back the failure of an invalid command.
        _complete(context, update, M.ATTACH_INVOCATION, message, failure=Failure(invalid_commands.CODE, str(error)))
        return
    sink = _sink(update, M.ATTACH_INVOCATION, message)
    if message.seal and context.format >= COMPARED_CALLS_FORMAT:
        sink = replace(sink, seals=(message.seal[:SEAL_CHARACTERS_MAX],))
    namespace = access.sender_namespace(context, update.row)
    run = None
    if message.HasField("workflow_target") and context.format >= STAND_INS_FORMAT:
        named = message.workflow_target
        service = resolve_reference(update.row.target.namespace, named.workflow_name)
        run = Target(service, "", within(named.scope, named.workflow_key), _WORKFLOW_RUN)
    context.send(Attach(target, sink, wait=True, namespace=namespace, follows_reset=follows_reset, run=run))


def _get_output(context: ApplyContext, update: InvocationUpdate, message: pb.GetInvocationOutputCommandMessage) -> None:
    """Request another invocation's result; void if it has none yet. Restate's SDKs expect an unknown id to fail."""
    target = attached_id("GetInvocationOutput", message, update.row.target.namespace)
    sink = _sink(update, M.GET_INVOCATION_OUTPUT, message)
    namespace = access.sender_namespace(context, update.row)
    context.send(Attach(target, sink, wait=False, must_exist=not update.row.uses_own_sdk, namespace=namespace))


# ------------------------------------------------------------ signals


def _send_signal(context: ApplyContext, update: InvocationUpdate, message: pb.SendSignalCommandMessage) -> None:
    target = invocation_id("SendSignal", message.target_invocation_id)
    notification = pb.Notification()
    if message.WhichOneof("signal_id") == "name":
        notification.signal_name = message.name
    elif message.idx == SIGNAL_CANCEL:
        context.send(_cancel(context, update, target, message))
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
    _notify(context, update, target, notification)


def _notify(context: ApplyContext, update: InvocationUpdate, target: bytes, notification: pb.Notification) -> None:
    namespace = access.sender_namespace(context, update.row)
    sender = (update.id, update.row.target.service) if context.format >= STAND_INS_FORMAT else None
    context.send(NotifySignal(target, notification.SerializeToString(), namespace=namespace, sender=sender))


def _cancel(
    context: ApplyContext, update: InvocationUpdate, target: bytes, message: pb.SendSignalCommandMessage
) -> Cancel:
    """Return the message for a handler's cancellation of ``target``; see `sharing`."""
    cancel = Cancel(target, namespace=access.sender_namespace(context, update.row))
    if context.format < SHARED_WORK_FORMAT:
        return cancel
    if (marks := _IS_INHERITED.read(message.SerializeToString())) is not None:
        return replace(cancel, caller=update.id) if marks.is_inherited else cancel
    return replace(cancel, caller=update.id, reason=CancelReason.UNKNOWN) if update.row.cancelled_ms else cancel


def signal_workflow(
    context: ApplyContext, update: InvocationUpdate, frame: StoredFrame, message: pb.SignalWorkflowCommandMessage
) -> None:
    """Append a SignalWorkflow command to the journal, and send its signal."""
    resolved, namespace = frame.resolved, update.row.target.namespace
    if resolved is not None and resolved.refusal is not None:
        update.append_command(context, frame.type, frame.body)
        _complete(context, update, M.SIGNAL_WORKFLOW, message, failure=resolved.refusal)
        return
    if resolved is not None:
        resolved = _if_exported(context, update, resolved, StandIn(MessageKind.SIGNAL))
        if cleanup.is_cleanup(context, update.row, frame.body):
            resolved = cleanup.as_cleanup(resolved, ())
    start = None if resolved is None or resolved.start is None else _start(context, update, resolved, message.headers)
    update.append_command(context, frame.type, frame.body)
    if message.HasField("failure"):
        signal = pb.Notification(signal_name=message.name, failure=message.failure)
    else:
        signal = pb.Notification(signal_name=message.name, value=message.value)
    run = workflow_id(resolve_reference(namespace, message.service_name), message.key)
    sink = _sink(update, M.SIGNAL_WORKFLOW, message)
    target = resolved.target if resolved is not None and context.format >= STAND_INS_FORMAT else None
    notify = NotifySignal(run, signal.SerializeToString(), sink=sink, start=start, namespace=namespace, run=target)
    if resolved is None or resolved.stand_in is None:
        if context.format >= STAND_INS_FORMAT and _IS_DISCARDED.read(frame.body) is not None:
            notify = replace(notify, sender=(update.id, update.row.target.service))
        context.send(notify)
        return
    waiting = stand_ins.for_signal(notify, resolved.stand_in, resolved.trace, message.headers)
    flow = Flow(is_cleanup=True) if resolved.flow is not None and resolved.flow.is_cleanup else None
    context.send(_from_handler(context, update, replace(waiting, flow=flow), resolved.target))


def take_signal_as_sent(context: ApplyContext, new: InvocationUpdate, message: pb.SignalWorkflowCommandMessage) -> None:
    """Complete a copied SignalWorkflow whose result came too late for the earlier run. It must not be sent twice."""
    _complete(context, new, M.SIGNAL_WORKFLOW, message)


def _complete_awakeable(
    context: ApplyContext, update: InvocationUpdate, message: pb.CompleteAwakeableCommandMessage
) -> None:
    target, signal = awakeable("CompleteAwakeable", message.awakeable_id)
    if message.WhichOneof("result") == "failure":
        notification = pb.Notification(signal_id=signal, failure=message.failure)
    else:
        notification = pb.Notification(signal_id=signal, value=message.value)
    _notify(context, update, target, notification)


Effect: TypeAlias = Callable[[ApplyContext, InvocationUpdate, Any], None]

COMMAND_EFFECTS: Mapping[int, Effect | None] = {
    M.OUTPUT: _output,
    M.GET_LAZY_STATE: _get_state,
    M.GET_EAGER_STATE: _get_eager_state,
    M.SET_STATE: _set_state,
    M.CLEAR_STATE: _clear_state,
    M.CLEAR_ALL_STATE: _clear_all_state,
    M.GET_LAZY_STATE_KEYS: _get_state_keys,
    M.APPEND_LIST: _append_list,
    M.TRIM_LIST: _trim_list,
    M.READ_LIST: list_reads.read,
    M.RELEASE_PERMIT: holds.release,
    M.GET_PROMISE: _get_promise,
    M.PEEK_PROMISE: _peek_promise,
    M.SLEEP: sleep,
    M.SEND_SIGNAL: _send_signal,
    M.ATTACH_INVOCATION: attach,
    M.GET_INVOCATION_OUTPUT: _get_output,
    M.COMPLETE_AWAKEABLE: _complete_awakeable,
    M.WITHDRAW_EVENT_WAIT: waits.withdraw,
    M.ANSWER_UPDATE: workflow_updates.answer,
    M.SET_ASIDE: set_aside.apply_set_aside,
    M.GET_EAGER_STATE_KEYS: None,
    M.RUN: None,
}
"""The effect of each command that needs no lookup by the leader, once it is appended. None if it is only recorded."""
