"""Applies `DeliverCall`, which turns a stand-in into the call or the signal that it stands for."""

from __future__ import annotations

from msgspec.structs import replace

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.machine.ending import cleanup, stopping
from holdfast_partition_processor.machine.invocation import access, lifecycle, signals, workflow_updates
from holdfast_partition_processor.machine.invocation.attributes import add_to_index
from holdfast_partition_processor.machine.invocation.calls import apply_attach, waits_for_itself
from holdfast_partition_processor.machine.invocation.update import InvocationUpdate, load
from holdfast_partition_processor.machine.limits import holds
from holdfast_partition_processor.machine.namespaces import contents
from holdfast_partition_processor.machine.objects import locks
from holdfast_partition_processor.machine.retention import retention
from holdfast_partition_processor.machine.stand_ins import forwarding, messages, rows, turns
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.action import CodeAwaited, StallChanged
from holdfast_partition_processor.model.features.stand_in import Phase, StandIn
from holdfast_partition_processor.model.invocation import Invocation, Status
from holdfast_partition_processor.model.limits.flow import Flow
from holdfast_partition_processor.model.limits.gathering import Stamp
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import MessageType, pack_header
from holdfast_proto.names.identifiers import INVOCATION_ID_BYTES

_INDEX_0 = t.number_key(0)


def apply_deliver(context: ApplyContext, command: c.DeliverCall) -> None:
    update = load(context, command.id)
    if update is None or update.row.status is Status.COMPLETED or update.row.incarnation != command.incarnation:
        return
    row, message = update.row, command.message
    phase = None if row.stand_in is None else row.stand_in.phase
    if phase is Phase.QUEUED and row.status is Status.BACKING_OFF:
        queued = context.storage.get(t.QUEUED_MESSAGES, b"", update.sub)
        assert queued is not None, "a queued stand-in has its message"
        if isinstance(queued, c.Attach):
            apply_attach(context, replace(queued, run=None))
            update.row = rows.remove(context, row)
            _discard(context, update)
        else:
            _deliver(context, update, queued)
    elif phase is not Phase.MISSING:
        return
    elif command.failure is not None:
        lifecycle.finish(context, update, value=None, failure=command.failure)
    elif message is None or (target := _target_of(message)) is None or len(message.id) != INVOCATION_ID_BYTES:
        return  # A log may hold any command.
    elif not access.may_call(context, row.target.namespace, target):
        context.actions.append(CodeAwaited(is_retry=True))  # The leader's catalog and this partition's rules differ.
    elif row.status is Status.INBOXED and (
        isinstance(message, c.NotifySignal) or turns.takes_turns(row.target.namespace, target)
    ):
        update.row = rows.queue(context, row, message)
        update.save(context, Status.INBOXED)
    else:
        _deliver(context, update, message)


def _target_of(message: c.Invoke | c.NotifySignal) -> c.Target | None:
    return message.target if isinstance(message, c.Invoke) else message.run


def _deliver(context: ApplyContext, update: InvocationUpdate, message: c.Invoke | c.NotifySignal) -> None:
    if (failure := _refusal(context, update.row, message)) is not None:
        lifecycle.finish(context, update, value=None, failure=failure)
        return
    if isinstance(message, c.NotifySignal):
        _deliver_signal(context, update, message)
    elif not _end_if_overdue(context, update, message):
        _deliver_call(context, update, message)


def _deliver_signal(context: ApplyContext, update: InvocationUpdate, signal: c.NotifySignal) -> None:
    """If the key has no run, the stand-in stays as failed work, because its sender may have stopped waiting."""
    row = update.row
    if (start := _start_of(row, signal)) is not None:
        workflow_updates.start_if_absent(context, start, is_answered=False)
    if (failure := signals.undeliverable(access.load_for(context, signal))) is not None:
        lifecycle.finish(context, update, value=None, failure=failure)
        return
    signal = replace(signal, sink=row.sinks[0] if row.sinks else None, start=None)
    signals.notify_by_name(context, signal, pb.Notification.FromString(signal.notification))
    update.row = rows.remove(context, row)
    _discard(context, update)


def _deliver_call(context: ApplyContext, update: InvocationUpdate, message: c.Invoke) -> None:
    update.row = row = replace(rows.remove(context, update.row), last_failure=None)
    stand_in = row.stand_in
    assert stand_in is not None, "only a stand-in is delivered"
    if message.id == row.id:
        _become(context, update, stand_in, message)
    elif row.by is c.InvokedBy.INGRESS and not row.sinks:  # Nobody has been told its id.
        context.send(_with_time_left(context, row, message))
        _discard(context, update)
    else:
        forwarding.send(context, update, stand_in, _with_time_left(context, row, message))
        _leave(context, update)  # Only now, because the next message for the key may need the run.
        forwarding.await_result(context, update, stand_in, message)


def _refusal(context: ApplyContext, row: Invocation, message: c.Invoke | c.NotifySignal) -> c.Failure | None:
    """Return the failure that the call would have got at once if its handler had been known."""
    target = _target_of(message)
    assert target is not None, "it was checked when it was resolved"
    if target.namespace in context.closed:
        return contents.DELETED
    if isinstance(message, c.NotifySignal):
        return None
    if any(sink.caller == row.by_id for sink in row.sinks) and waits_for_itself(context, target, row.by_id):
        return locks.self_deadlock(target)
    return None if message.flow is None else holds.refusal_of_call(target, message.flow)


def _end_if_overdue(context: ApplyContext, update: InvocationUpdate, call: c.Invoke) -> bool:
    """End a stand-in that has outlasted a time limit which its handler declares, and return whether it has."""
    row = replace(update.row, flow=messages.provisional_flow(_flow_of(update.row, call)))
    if row.flow is None or call.flow is None or call.target.type is c.HandlerType.WORKFLOW_UPDATE:
        return False
    has_expired = row.may_expire and row.expiry_ms <= context.now_ms
    if not (has_expired or 0 < row.deadline_at_ms <= context.now_ms):
        return False
    lifecycle.drop_time_limits(context, update.row)
    update.row = replace(row, flow=replace(row.flow, on_failure=call.flow.on_failure))
    failure = lifecycle.EXPIRED if has_expired else stopping.deadline_failure(row)
    lifecycle.finish(context, update, value=None, failure=failure)
    return True


def _become(context: ApplyContext, update: InvocationUpdate, stand_in: StandIn, call: c.Invoke) -> None:
    """Turn the stand-in into an ordinary invocation. Its callers, its signals and its age carry over."""
    before, is_update = update.row, call.target.type is c.HandlerType.WORKFLOW_UPDATE
    flow = None if is_update else _flow_of(before, call)
    is_gathered = flow is not None and flow.gather is not None
    keeps_place = call.target == before.target and call.target.key is not None and not is_gathered
    if before.status is Status.SCHEDULED or keeps_place:
        lifecycle.drop_time_limits(context, before)
    else:
        _leave(context, update)
    _replace_input(context, update, call.input)
    update.deployment = "" if is_update else call.deployment
    update.row = row = replace(
        update.row,
        target=call.target,
        status=Status.SCHEDULED if update.row.status is Status.BACKING_OFF else update.row.status,
        completion_retention_ms=call.completion_retention_ms,
        journal_retention_ms=call.journal_retention_ms,
        flow=flow,
        deployment=update.deployment,
        attributes=before.attributes or call.attributes,
    ).with_extras(stand_in=None)
    if not before.attributes:
        add_to_index(context, row)
    update.save(context, row.status)
    lifecycle.set_time_limits(context, row)
    if is_update and (start := _start_of(before, call)) is not None:
        workflow_updates.start_if_absent(context, start, is_answered=bool(before.sinks))
    if before.status is Status.SCHEDULED or row.status is Status.INBOXED:
        return  # It still waits for its time or its turn.
    if is_update:
        workflow_updates.deliver(context, update)
    elif keeps_place:
        lifecycle.start_attempt(context, update)
    else:
        lifecycle.admit(context, update, _stamp_of(row, stand_in))


def _flow_of(row: Invocation, call: c.Invoke) -> Flow | None:
    """Return the flow of a stand-in's call. Declared time limits are void for cleanup, and an expiry for a new run."""
    flow, provisional = call.flow, row.flow
    if provisional is not None and provisional.is_cleanup:
        limits = {"expires_ms": provisional.expires_ms, "deadline_ms": provisional.deadline_ms}
        return replace(flow or Flow(), is_cleanup=True, **limits)
    is_new_run = row.by is c.InvokedBy.RESTART or row.resets
    return replace(flow, expires_ms=0) if flow is not None and is_new_run else flow


def _start_of(row: Invocation, message: c.Invoke | c.NotifySignal) -> c.Invoke | None:
    """Return the call of the run that a stand-in's update or signal starts, if it does."""
    start = message.start
    if start is None or row.flow is None or not row.flow.is_cleanup:
        return start
    return replace(start, flow=cleanup.without_time_limits(start.flow))


def _with_time_left(context: ApplyContext, row: Invocation, call: c.Invoke) -> c.Invoke:
    """Return a call for a new invocation whose deadline and expiry count from the time when the stand-in was due."""
    flow = _flow_of(row, call)
    if flow is None:
        return call
    waited_ms = max(context.now_ms - max(row.created_ms, row.execute_at_ms), 0)
    expires_ms, deadline_ms = (each and max(each - waited_ms, 1) for each in (flow.expires_ms, flow.deadline_ms))
    return replace(call, flow=replace(flow, expires_ms=expires_ms, deadline_ms=deadline_ms))


def _stamp_of(row: Invocation, stand_in: StandIn) -> Stamp | None:
    """A delayed call counts as made when it was due."""
    stamp = stand_in.stamp
    return None if stamp is None else replace(stamp, at_ms=max(stamp.at_ms, row.execute_at_ms))


def _replace_input(context: ApplyContext, update: InvocationUpdate, entry: bytes) -> None:
    old = context.storage.get(t.JOURNAL, update.sub, _INDEX_0)
    assert old is not None, "an invocation that has not ended has its input"
    raw = pack_header(MessageType.INPUT, 0, len(entry)) + entry
    context.storage.put(t.JOURNAL, update.sub, _INDEX_0, replace(old, raw=raw))
    update.journal_bytes += len(raw) - len(old.raw)


def _leave(context: ApplyContext, update: InvocationUpdate) -> None:
    """Give up the stand-in's timers and its place at its key. It is then SCHEDULED, and not stored yet."""
    row = update.row
    lifecycle.drop_time_limits(context, row)
    lifecycle.drop_pending(context, update)
    if row.status is Status.BACKING_OFF and row.target.type is c.HandlerType.EXCLUSIVE:
        lifecycle.release_object(context, update.object, update.id)
    update.row = replace(row, status=Status.SCHEDULED, inbox_sequence=0)
    update.forget_object()
    context.actions.append(StallChanged(replace(row, status=Status.COMPLETED)))


def _discard(context: ApplyContext, update: InvocationUpdate) -> None:
    _leave(context, update)
    retention.remove(context, update)
