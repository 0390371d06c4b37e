"""Keeps a message for deployed code from overtaking the stand-ins of its key.

A call of an object in its own namespace queues behind them by itself, since they share the key's lock. Updates, signals
and calls from another namespace don't take that lock, so each becomes a stand-in too while the lock is held.
"""

from __future__ import annotations

from msgspec.structs import replace

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.machine.invocation import lifecycle
from holdfast_partition_processor.machine.invocation.update import InvocationUpdate, load
from holdfast_partition_processor.machine.objects import locks
from holdfast_partition_processor.machine.stand_ins import messages, rows
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model.action import Outcome
from holdfast_partition_processor.model.cluster.release import STAND_INS_FORMAT
from holdfast_partition_processor.model.features.stand_in import MessageKind, Phase, StandIn, service_meant
from holdfast_partition_processor.model.ids import workflow_id
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.names.namespaces import namespace_of


def takes_turns(namespace: str, target: c.Target) -> bool:
    """Return whether a call from ``namespace`` must wait for the stand-ins of its key before it is delivered."""
    if target.type is c.HandlerType.EXCLUSIVE:
        return target.namespace != namespace
    return target.type is c.HandlerType.WORKFLOW_UPDATE


def queue_call(context: ApplyContext, call: c.Invoke) -> bool:
    """Queue a new call behind the stand-ins of its key, if it must wait for any. Return whether it must."""
    namespace = namespace_of(call.caller if call.by is c.InvokedBy.SERVICE and call.caller else call.target.service)
    if not takes_turns(namespace, call.target) or call.execute_at_ms > context.now_ms:
        return False
    if not _has_stand_ins(context, namespace, call.target):
        return False
    kind = MessageKind.SEND if call.sink is None else MessageKind.CALL
    _queue(context, messages.for_call(namespace, call, StandIn(kind, Phase.QUEUED, stamp=call.stamp)), call)
    return True


def queue_for_run(context: ApplyContext, message: c.NotifySignal | c.Attach) -> bool:
    """Do the same for a handler's signal to a workflow, or its wait for a run that one of those may start."""
    if message.run is None or message.sink is None or not _has_stand_ins(context, message.namespace or "", message.run):
        return False
    if isinstance(message, c.Attach):
        call = messages.for_attach(message)
    else:
        call = messages.for_signal(message, StandIn(MessageKind.SIGNAL, Phase.QUEUED))
    if load(context, call.id) is None:  # A recovery may repeat a message.
        _queue(context, call, message)
    return True


def queue_signal_by_id(context: ApplyContext, recipient: InvocationUpdate, signal: c.NotifySignal) -> bool:
    """Do the same for a signal that names a stand-in's id, if signals that name its key are waiting.

    Without those, the key may be an object's, and its holder may wait for this very signal.
    """
    row = recipient.row
    if row.stand_in is None or row.target.key is None or not locks.has_signals(context, recipient.object):
        return False
    context.reply(signal.request, Outcome.IN_PROGRESS)
    run = replace(row.target, service=service_meant(row.target.service))
    signal = replace(signal, request=0, namespace=row.target.namespace, run=run)
    # Only a signal by key has a sink, from which a stand-in gets its id and its sender.
    identity = c.ResponseSink(row.id, context.stamp().number % (1 << 32), 0, context.index)
    call = messages.for_signal(replace(signal, sink=identity), StandIn(MessageKind.SIGNAL, Phase.QUEUED))
    _queue(context, replace(call, sink=None), signal)
    return True


def signal_waiting_run(context: ApplyContext, call: c.Invoke) -> bool:
    """Deliver a signal at once if its run is a stand-in, as one that names the run's id is. Return whether it is."""
    stand_in, target = call.stand_in, call.target
    if stand_in is None or stand_in.kind is not MessageKind.SIGNAL or locks.is_held(context, target):
        return False
    run = load(context, workflow_id(target.service, target.key or ""))
    if run is None or not run.row.awaits_code:
        return False
    signal = messages.notification_of(stand_in, pb.InputCommandMessage.FromString(call.input))
    context.queue.appendleft(c.NotifySignal(run.id, signal, sink=call.sink))
    return True


def _has_stand_ins(context: ApplyContext, namespace: str, target: c.Target) -> bool:
    is_held = locks.is_held(context, messages.target_in(namespace, target))
    return is_held and context.format >= STAND_INS_FORMAT


def _queue(context: ApplyContext, call: c.Invoke, message: c.Invoke | c.NotifySignal | c.Attach) -> None:
    lifecycle.create(context, call)
    update = load(context, call.id)
    assert update is not None, "its row was just stored"
    context.storage.put_invocation(update.sub, rows.queue(context, update.row, message))
