"""Builds the message that a stand-in would have been if its handler had been deployed when it was sent."""

from __future__ import annotations

from collections.abc import Callable

from msgspec.structs import replace

from holdfast_partition_processor.catalog import handler_calls
from holdfast_partition_processor.catalog.catalog import Catalog, CatalogError
from holdfast_partition_processor.catalog.flow_rules import LIMIT_KEY_HEADER, SCOPE_HEADER
from holdfast_partition_processor.machine.journal.commands import start_of
from holdfast_partition_processor.machine.stand_ins.messages import notification_of
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model.failures import BAD_CALL
from holdfast_partition_processor.model.features.stand_in import SIGNAL_HANDLER, MessageKind, StandIn, service_meant
from holdfast_partition_processor.model.ids import invocation_id_of
from holdfast_partition_processor.model.invocation import Invocation
from holdfast_partition_processor.model.limits.flow import Flow
from holdfast_partition_processor.model.telemetry.trace import trace_headers_in
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.names.namespaces import local_name, without_prefixes
from holdfast_proto.values.declarations import Written, declaration_in
from holdfast_proto.values.readings import shape_field

RecordResolver = Callable[[Invocation, StandIn, bytes], c.Invoke | c.Failure]
"""Applies the ingress's rules to a stand-in for a record, given its input. The catalog has its handler."""


def may_be_deployed(catalog: Catalog, service: str, handler: str) -> bool:
    """Return whether the catalog has the code that a stand-in names. It may still not be exported to the sender."""
    service = service_meant(service)
    return service in catalog.services if handler == SIGNAL_HANDLER else catalog.found(service, handler) is not None


def delivery_of(
    catalog: Catalog, row: Invocation, entry: bytes, resolve_record: RecordResolver | None
) -> c.DeliverCall | None:
    """Return the command that delivers or fails a stand-in with the input ``entry``; None if it still has to wait."""
    stand_in = row.stand_in
    assert stand_in is not None, "only a stand-in is delivered"
    resolve = _signal_of if stand_in.kind is MessageKind.SIGNAL else _call_of
    try:
        if stand_in.kind is MessageKind.RECORD:
            # The ingress would answer a wrong key with 503 while some partition has no leader.
            catalog.call(row.target.service, row.target.handler, row.target.key, row.idempotency_key)
            return None if resolve_record is None else _delivery(row, resolve_record(row, stand_in, entry))
        return _delivery(row, resolve(catalog, row, stand_in, entry))
    except handler_calls.NOT_DEPLOYED:
        return None
    except CatalogError as error:
        return _delivery(row, c.Failure(BAD_CALL, without_prefixes(error.message)))


def _delivery(row: Invocation, outcome: c.Invoke | c.NotifySignal | c.Failure) -> c.DeliverCall:
    if isinstance(outcome, c.Failure):
        return c.DeliverCall(row.id, row.incarnation, failure=outcome)
    return c.DeliverCall(row.id, row.incarnation, outcome)


def _call_of(catalog: Catalog, row: Invocation, stand_in: StandIn, entry: bytes) -> c.Invoke:
    namespace, sent, provisional = row.target.namespace, pb.InputCommandMessage.FromString(entry), row.flow or Flow()
    service = catalog.service_for(namespace, local_name(row.target.service), row.target.handler)
    headers, value = sent.headers[:], sent.value.content
    if provisional.scope or provisional.limit_key:
        headers.append(pb.Header(key=SCOPE_HEADER, value=provisional.scope))
        headers.append(pb.Header(key=LIMIT_KEY_HEADER, value=provisional.limit_key))
    call = handler_calls.accepted_call(catalog, stand_in, service, row.target, row.idempotency_key)
    call = catalog.within_limits(call, value, headers)
    sender = catalog.deployments.get(stand_in.deployment)
    call = handler_calls.for_sender(
        catalog,
        call,
        namespace,
        sender,
        sent.headers,
        Written(stand_in.shape, start_declaration=stand_in.start_declaration),
    )
    if provisional.held:
        call = replace(call, flow=replace(call.flow or Flow(), held=provisional.held))
    if not sent.shape:
        entry += shape_field(call.shape)
    return _invoke(row, call, sent, entry if declaration_in(sent) else entry + call.declared)


def _signal_of(catalog: Catalog, row: Invocation, stand_in: StandIn, entry: bytes) -> c.NotifySignal:
    namespace, sent = row.target.namespace, pb.InputCommandMessage.FromString(entry)
    sender, reference = catalog.deployments.get(stand_in.deployment), local_name(row.target.service)
    run = handler_calls.signal_of(
        catalog, namespace, sender, reference, row.target.key or "", sent.headers, stand_in.start_declaration
    )
    call, signal = _invoke(row, run, sent, entry=b""), notification_of(stand_in, sent)
    return c.NotifySignal(call.id, signal, start=call.start, namespace=namespace, run=run.target)


def _invoke(row: Invocation, call: c.ResolvedCall, sent: pb.InputCommandMessage, entry: bytes) -> c.Invoke:
    idempotency_key = None if call.target.type is c.HandlerType.WORKFLOW_RUN else row.idempotency_key
    command = c.Invoke(
        id=invocation_id_of(call.target, idempotency_key, row.id),
        target=call.target,
        input=entry,
        by=row.by,
        by_id=row.by_id,
        idempotency_key=idempotency_key,
        execute_at_ms=row.execute_at_ms,
        completion_retention_ms=call.completion_retention_ms,
        journal_retention_ms=call.journal_retention_ms,
        flow=call.flow,
        deployment=call.deployment,
        reruns_failed=call.reruns_failed,
        caller=row.caller,
        started_for=row.callers_owner,
        scratch=row.scratch,
    )
    if call.start is None:
        return command
    return replace(command, start=start_of(command, call.start, trace_headers_in(sent.headers), sent.headers))
