"""Keeps namespaces apart where an invocation is named by its id, which does not reveal its namespace.

A signal, a cancellation or an attach carries the namespace of the handler or client that has sent it. To that sender,
an invocation that it may not reach looks like one that does not exist. Messages of operators, whose access the admin
operations check, and those that the state machine sends to an invocation's own callees carry None.
"""

from __future__ import annotations

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.machine.invocation.update import InvocationUpdate, load
from holdfast_partition_processor.machine.retention import retention
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model.cluster.release import NAMESPACES_FORMAT
from holdfast_partition_processor.model.invocation import Invocation
from holdfast_proto.names.namespaces import namespace_of


def sender_namespace(context: ApplyContext, sender: Invocation) -> str | None:
    """Return the ``namespace`` for a message of this invocation's handler."""
    return sender.target.namespace if context.format >= NAMESPACES_FORMAT else None


def may_call(context: ApplyContext, namespace: str, target: c.Target) -> bool:
    """Return whether a handler is in ``namespace``, or exported to it."""
    rules = context.limit_rules
    return target.namespace == namespace or (
        rules is not None and rules.is_exported(target.service, target.handler, namespace)
    )


def load_for(context: ApplyContext, message: c.NotifySignal | c.Cancel | c.Attach) -> InvocationUpdate | None:
    """Load the invocation that a message names, unless it is hidden from the sender, or only kept for operators."""
    update = load_even_if_kept(context, message)
    if update is None or message.namespace is None:
        return update
    return None if retention.is_gone_for_callers(update.row, context.now_ms) else update


def load_even_if_kept(context: ApplyContext, message: c.NotifySignal | c.Cancel | c.Attach) -> InvocationUpdate | None:
    """Load the invocation that a message names, unless it is hidden from the sender."""
    update, namespace = load(context, message.id), message.namespace
    if update is None or namespace is None or namespace_of(update.row.target.service) == namespace:
        return update
    if not isinstance(message, c.Attach) and message.request:
        return None  # Services are exported to handlers, not to clients.
    row = update.row
    # A call that was made before its export ended can still be awaited and cancelled.
    is_own_call = row.by is c.InvokedBy.SERVICE and bool(row.caller) and namespace_of(row.caller) == namespace
    return update if is_own_call or may_call(context, namespace, row.target) else None
